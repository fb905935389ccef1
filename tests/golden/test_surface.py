"""What the last release offered to programs is still offered, unless the changelog has an upgrade step for it."""

from __future__ import annotations

import inspect
import re
import tarfile
from dataclasses import replace

import pytest

import raftoral
from raftoral.formats import release_order
from raftoral.lang.compile import Source, compile_source
from raftoral.lang.read import parse_and_check
from raftoral.registry.definition import is_same_program, rwf_definition
from raftoral.registry.files import import_loader
from tests.archives import extract_all
from tests.golden import public, surface
from tests.golden.releases import RELEASES, ROOT, SUMS, read, sums

pytestmark = pytest.mark.xdist_group("surface")
each_release = pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)

own_records = sum(read(each, "version.json") == raftoral.__version__ for each in RELEASES)
last_release = pytest.mark.parametrize(
    "release", RELEASES[-1 - own_records :], ids=lambda release: release.name
)
"""The release before this version, and the records of this version."""

REMOVED = {
    r".*put_schedule: the default of `overlap`.*": "`put_schedule` refuses to omit",
    r".*--no-children.*": "`--no-children`",
}
"""Each break since the last release, with the words by which its upgrade step names it."""

GAINED_FIELDS = r"no longer so: .* is schema EmptyRequest"
"""A request without fields gets a schema of its own with its first optional one."""

RENAMED_FIELDS = {
    "command permits": {"turn": "renewal"},
    "command tend": {"turns": "renewals"},
    "machines.queues:Session": {"turn": "renewal"},
    "machines.queues:Queue": {"held": "granted"},
    "machines.runs:Run": {
        "refused": "refused_by",
        "warned": "warned_of_length",
        "untold": "end_message",
        "origin": "start_message",
        "source": "forked_from",
        "full": "is_full",
        "behind": "catching_up",
        "losses": "owner_losses",
        "beside": "events_beside",
        "keys": "key_generation",
        "newest": "wants_newest",
        "planned": "planned_losses",
        "turn": "awaited_grant",
    },
}
"""The fields of stored records that have a new name. A record stores only positions, which are still compared."""


def unexplained(losses):
    """Return the losses that have no upgrade step, one a line."""
    known = [*REMOVED, GAINED_FIELDS]
    return "\n".join(loss for loss in losses if not any(re.fullmatch(k, loss) for k in known))


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """Return the OpenAPI document and the metrics of today's node."""
    return surface.served(tmp_path_factory.mktemp("served"))


def test_each_release_has_its_record() -> None:
    """`make record-release` needs the release's commit, so the record is due when the next version starts."""
    released = re.findall(r"^## (\d\S*)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert released
    recorded = {read(release, "version.json") for release in RELEASES}
    assert {*released} - recorded <= {raftoral.__version__}


def test_each_break_has_its_upgrade_step() -> None:
    """The changelog's first section names it."""
    section = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    assert [words for words in REMOVED.values() if words not in section] == []


@each_release
def test_a_record_is_never_rewritten(release) -> None:
    """The files are those that the release wrote."""
    assert sums(release) == (release / SUMS).read_text()


@last_release
def test_python_names_and_signatures(release) -> None:
    """Each name and member is there, and takes every call that it took."""
    assert not (lost := unexplained(surface.python_losses(read(release, "python.json")))), lost


@last_release
def test_commands_and_options(release) -> None:
    """Each command takes the arguments, options and choices that it took."""
    losses = surface.command_losses(read(release, "commands.json"), surface.commands())
    assert not (lost := unexplained(losses)), lost


@pytest.mark.long
@last_release
def test_http_api_and_metrics(release, served) -> None:
    """Routes, operation ids, schema names and fields are there, and no request needs more than it did."""
    openapi, metrics = served
    losses = [*surface.openapi_losses(read(release, "openapi.json"), openapi)]
    losses += [f"metric {m} is gone" for m in read(release, "metrics.json") if m not in metrics]
    assert not (lost := unexplained(losses)), lost


@last_release
def test_grpc_methods_and_field_numbers(release) -> None:
    """`tests/security` compares docs/raftoral.proto with the service that a node offers."""
    old, new = (
        surface.proto_facts((folder / "raftoral.proto").read_text())
        for folder in (release, ROOT / "docs")
    )
    assert not (lost := unexplained(sorted(old - new))), lost


@each_release
def test_stored_records_only_grow_at_their_end(release) -> None:
    """This also covers the fields that no stored folder happens to use."""
    now = surface.layouts()
    recorded = {
        name: [RENAMED_FIELDS.get(name, {}).get(each, each) for each in fields]
        for name, fields in read(release, "layouts.json").items()
    }
    losses = [
        f"{name} had the fields {fields}, and has {now.get(name)}"
        for name, fields in recorded.items()
        if now.get(name, [])[: len(fields)] != fields or name not in now
    ]
    assert not (lost := unexplained(losses)), lost


@pytest.mark.long
@each_release
def test_shipped_workflows_keep_their_meaning_hashes(release, tmp_path) -> None:
    """Otherwise a cluster would refuse the same file under its deployed version."""
    with tarfile.open(release / "workflows.tar.xz") as archive:
        extract_all(archive, tmp_path)
    # That of a file which states none.
    edition = 1 if release_order(release.name) < [2] else 2
    for name, recorded in read(release, "meanings.json").items():
        path = tmp_path / "workflows" / name
        source = Source.from_bytes(name, path.read_bytes())
        stored = parse_and_check(source, import_loader(path), stored_edition=edition).units
        hashes = [f"{each.name}@{each.version} {each.meaning_hash()}" for each in stored]
        assert hashes == [each for each in recorded if re.fullmatch(r"\S+@\d+ \w+", each)], name
        made = compile_source(source, import_loader(path))
        errors = {each.code for each in made.diagnostics if each.severity == "error"}
        assert not stored or errors <= {"RWF0220", "RWF0350", "RWF0351"}, name
        for old, new in zip(stored, made.units, strict=False):
            deployed = replace(rwf_definition(new), ir=old.encode(), text_hash="")
            assert old.meaning_hash() == new.meaning_hash or is_same_program(
                deployed, rwf_definition(new)
            ), name


@pytest.mark.parametrize(
    ("before", "now", "is_refused"),
    [
        ("a, b=1", "a, b=1, c=2, *, d=3", False),
        ("a, *, b=1", "a, b=1", False),
        ("a, /", "renamed, /", False),
        ("a, b=1", "a", True),
        ("a, b=1", "a, b", True),
        ("a, b=1", "a, b=2", True),
        ("a, b=1", "a, *, b=1", True),
        ("a, b=1", "a, c=1, b=1", True),
        ("a", "renamed", True),
        ("a", "a, *, new", True),
        ("*args", "a=1", True),
        ("a, *args", "a", True),
        ("a, **options", "a", True),
    ],
)
def test_the_comparison_of_signatures(before, now, is_refused) -> None:
    """It accepts additions, and nothing else."""
    assert bool([*surface._refusals("f", before.split(", "), now.split(", "))]) == is_refused


def test_the_page_on_stability_lists_every_public_import() -> None:
    """That includes each path that the manual imports."""
    assert f"\n{public.table(public.MODULES)}\n\n" in (ROOT / "docs/stability.md").read_text()
    paths = set()
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")):
        for module, names in re.findall(r"from (raftoral\S*) import ([\w, ]+)", page.read_text()):
            paths |= {f"{module}:{name.split()[0]}" for name in names.split(", ")}
    assert paths - {*public.paths()} == set()


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_each_type_in_a_public_signature_has_a_public_name() -> None:
    """Export a new one from `raftoral.types`, or say in `public.UNNAMED` why no user must name it."""
    source = "".join(file.read_text() for file in ROOT.glob("raftoral/**/*.py"))
    defined = re.findall(r"(?m)^(?:class (\w+)|(\w+)(?:: TypeAlias| = NewType))", source)
    internal = {"".join(each) for each in defined} - {*" ".join(public.UNNAMED.values()).split()}
    internal -= {name for module in public.MODULES for name in public.names_of(module)}
    used = {}
    for path, described in surface.python_names().items():
        thing, name = public.found(path), path.partition(":")[2]
        members = {*described.get("members", ())} - {*public.PLUMBING.get(name, "").split()}
        parts = [inspect.getattr_static(thing, each, None) for each in members]
        if not inspect.isclass(thing) or name.endswith("View"):
            parts.append(thing)
        elif described["parameters"] is not None:
            parts.append(thing.__init__)
        for part in parts:
            hints = getattr(getattr(part, "fget", part), "__annotations__", {})
            used |= dict.fromkeys(internal & {*re.findall(r"\w+", str([*hints.values()]))}, path)
    assert used == {}
