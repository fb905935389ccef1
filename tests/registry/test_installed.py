"""A project of several packages is the same code in a checkout and in site-packages."""

import asyncio
import importlib
import sys

import pytest

from raftoral import Node, Registry
from raftoral.errors import DefinitionRefused
from raftoral.registry.definition import Definition, describe_changes, python_definition
from raftoral.replay.errors.frames import own_frames

RATES = """
from dataclasses import dataclass

@dataclass
class Item:
    grams: int

    def __bool__(self):
        return self.grams > 0

def postage(grams):
    return 1000 // grams
"""
FLOWS = """
from raftoral import Now, durable
from tariffs.rates import Item, postage{allow}

class Letter(Item):
    pass

class Parcel(Item):
    pass

@durable
def post(grams: int, letter: Letter | None = None):
    yield from Now()
    return postage(Parcel(grams).grams)
"""
ALLOW = "  # raftoral: allow RPY14 because it is ours"


@pytest.fixture
def place(tmp_path_factory, monkeypatch):
    """Return a function that writes the project into a new folder, and imports its workflow."""

    def forget():
        for name in [each for each in sys.modules if each.startswith(("mailroom", "tariffs"))]:
            del sys.modules[name]

    def place(folder, *, allow="", rates=RATES, sibling_of="mailroom", tool=""):
        root = tmp_path_factory.mktemp("project") / folder
        files = {
            "mailroom/__init__.py": "",
            "mailroom/flows.py": FLOWS.format(allow=allow),
            "tariffs/__init__.py": "",
            "tariffs/rates.py": rates,
        }
        for name, text in files.items():
            info = root / f"{sibling_of if 'tariffs' in name else 'mailroom'}-1.dist-info"
            for each in (info, (root / name).parent):
                each.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
            with (info / "RECORD").open("a") as record:
                record.write(f"{name},,\r\n")
        if tool:
            (root.parent / "pyproject.toml").write_text(f"[tool]\n{tool}")
            (root.parent / "libs").mkdir()
            monkeypatch.syspath_prepend(
                (root / "tariffs").rename(root.parent / "libs/tariffs").parent
            )
        forget()
        monkeypatch.syspath_prepend(root)
        return importlib.import_module("mailroom.flows").post

    yield place
    forget()


def stored(workflow):
    """Return a workflow's definition as a cluster has it."""
    Registry(workflows=[workflow])
    return Definition.decode(python_definition(workflow).encode())


@pytest.mark.parametrize("folder", ["site-packages", "dist-packages"])
def test_the_same_files_are_the_same_definition(place, folder):
    """And an edit of the sibling package is a change."""
    deployed = stored(place("src"))
    assert stored(place(folder)) == deployed
    edited = place(folder, rates=RATES.replace("1000", "2000"))
    assert describe_changes(deployed, python_definition(edited)) == "`tariffs.rates.postage`"


def test_a_package_of_another_distribution_is_a_library(place):
    """Lying in the same folder is not enough."""
    with pytest.raises(DefinitionRefused, match="RPY14"):
        stored(place("site-packages", sibling_of="other"))


@pytest.mark.parametrize("allow", [ALLOW, ""])
def test_a_sibling_is_refused_for_what_it_contains(place, allow):
    """An allow comment at its import does not hide that."""
    rates = RATES.replace("    return 1000", "    import time\n    time.time()\n    return 1000")
    with pytest.raises(DefinitionRefused, match="RPY10"):
        stored(place("site-packages", allow=allow, rates=rates))


def test_a_version_that_was_deployed_without_its_sibling_still_matches(place):
    """Its classes have other digests once their bases are known."""
    deployed = stored(place("site-packages", allow=ALLOW, sibling_of="other"))
    post = place("site-packages", allow=ALLOW)
    assert describe_changes(deployed, stored(post))

    async def run():
        registry = Registry()
        async with Node(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
            await node.deploy_all([deployed])
            registry.add_workflow(post)
            assert (await node.deploy(post))[0].meaning_hash == deployed.meaning_hash
            return await node.run(post, 20, timeout=30)

    assert asyncio.run(run()) == 50


@pytest.mark.parametrize(("owner", "is_shown"), [("mailroom", True), ("other", False)])
def test_a_traceback_has_the_frames_of_a_sibling(place, owner, is_shown):
    """Those of libraries are omitted."""
    place("site-packages", sibling_of=owner)
    with pytest.raises(ZeroDivisionError) as raised:
        sys.modules["tariffs.rates"].postage(0)
    assert (own_frames(raised.value, "mailroom")[-1].function == "postage") == is_shown


# ------------------------------------------------------------------ several source folders
POETRY = 'poetry.packages = [{include = "mailroom", from = "apps"}, {include = "tariffs", from = "libs"}]'


@pytest.mark.sampled
@pytest.mark.parametrize(
    "tool",
    [
        POETRY,
        'hatch.build.targets.wheel.packages = ["apps/mailroom", "libs/tariffs"]',
        'hatch.build.sources = ["apps", "libs"]',
        'hatch.build.sources = {"libs/" = ""}',
        'hatch.build.dev-mode-dirs = ["libs"]',
        'hatch.build.force-include = {"libs/tariffs" = "tariffs"}',
        'polylith.bricks = {"libs/tariffs" = "tariffs"}',
        'setuptools.packages.find.where = ["apps", "libs"]',
        'setuptools.package-dir = {"" = "apps", tariffs = "libs/tariffs"}',
    ],
)
def test_declared_source_folders_are_the_project_of_the_wheel(place, tool):
    """Each build tool has its own keys."""
    assert stored(place("apps", tool=tool)) == stored(place("site-packages"))


@pytest.mark.parametrize("tool", ["other = 1", "poetry = 1", "poetry.packages = [{from = 1}]", "["])
def test_an_undeclared_folder_is_a_library(place, tool):
    """An invalid file declares none."""
    with pytest.raises(DefinitionRefused, match="RPY14"):
        stored(place("apps", tool=tool))


def test_a_version_that_was_deployed_without_its_source_folder_still_matches(place):
    """Release 0.6 did not read that folder, and so accepted what now needs an allow comment."""
    clock = "    import time\n    time.time()  # raftoral: allow RPY10 because it is unused\n"
    rates = RATES.replace("    return 1000", f"{clock}    return 1000")
    deployed = stored(place("apps", allow=ALLOW, rates=rates, tool="other = 1"))
    post = place("apps", allow=ALLOW, rates=rates, tool=POETRY)
    assert stored(post) != deployed
    assert python_definition(post).comparable_to(deployed).encode() == deployed.encode()
    assert deployed.meaning_hash in python_definition(post).known_hashes()
