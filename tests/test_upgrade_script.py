"""`tools/upgrade_to_2.py` rewrites what 2.0 removes, and changes nothing else."""

import runpy
from pathlib import Path
from textwrap import dedent

import pytest

main = runpy.run_path(str(Path(__file__).parents[1] / "tools/upgrade_to_2.py"))["main"]

BODY = "def pay():\n    yield\n"
CASES = {
    "the first version": (
        f'from raftoral import Compute, workflow\n@workflow("pay", version=1)\n{BODY}',
        f'from raftoral import Compute, durable\n@durable("pay", version=1)\n{BODY}',
    ),
    "a later one serves only itself": (
        f'from raftoral import durable, workflow\n@workflow("pay", version=3, edition=2)\n{BODY}',
        f'from raftoral import durable\n@durable("pay", version=3, since=3)\n{BODY}',
    ),
    "since and comments stay": (
        f'import raftoral as r\n@r.workflow(\n  "pé",  # why\n  edition=1,\n  version=V,\n  since=1,\n)\n{BODY}',
        f'import raftoral as r\n@r.durable(\n  "pé",  # why\n  version=V,\n  since=1,\n)\n{BODY}',
    ),
    "an alias, and the name as a keyword": (
        f'from raftoral import workflow as wf\n@wf(name="pay", version=2, since=None)\n{BODY}',
        f'from raftoral import durable as wf\n@wf("pay", version=2, since=2)\n{BODY}',
    ),
    "a project's own durable": (
        f'from raftoral import workflow\ndurable = 1\n@workflow("pay", version=1)\n{BODY}',
        f'from raftoral import durable as workflow\ndurable = 1\n@workflow("pay", version=1)\n{BODY}',
    ),
    "a registry's method": (
        f'from raftoral import Registry\nregistry = Registry()\n@registry.workflow("pay", version=1)\n{BODY}',
        "from raftoral import Registry\nfrom raftoral import durable\nregistry = Registry()\n"
        f'@durable("pay", version=1)\n{BODY}'
        "\n\nregistry.add_workflow(pay)\n",
    ),
    "a call, of an older version": (
        'from raftoral import *\na = workflow("pay", version=1)(f)\nb = durable("pay", version=2, since=2)(g)\n',
        'from raftoral import *\na = durable("pay", version=1)(f).at(1)\nb = durable("pay", version=2, since=2)(g)\n',
    ),
    "a name that is no literal": (
        'from raftoral import *\na = workflow(PAY, version=1)(f)\nb = durable("pay", version=2, since=2)(g)\n',
        'from raftoral import *\na = durable(PAY, version=1)(f).at(1)\nb = durable("pay", version=2, since=2)(g)\n',
    ),
    "a child's stub in a recorded test": (
        "from raftoral import *\n@workflow('kid', version=1)\n"
        "def mocked_kid():\n    return (yield from Compute('result', 'kid'))\n",
        "from raftoral import *\n@durable('kid', version=1)\n"
        "def mocked_kid():\n    return (yield from Compute('result', 'kid').best_effort())\n",
    ),
    "another library's decorator": (f"from dbos import DBOS\n@DBOS.workflow()\n{BODY}",) * 2,
}


@pytest.mark.parametrize(("before", "after"), CASES.values(), ids=CASES)
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n")])
def test_a_file_is_rewritten_once_and_as_it_was_saved(tmp_path, before, after, encoding, newline):
    """Without --write, nothing changes."""
    file = tmp_path / "app.py"
    old, new = (each.replace("\n", newline).encode(encoding) for each in (before, after))
    file.write_bytes(old)
    for arguments, expected in ([], old), (["--write"], new), (["--write"], new):
        assert main([*arguments, str(tmp_path)]) == 0
        assert file.read_bytes() == expected


def test_an_older_function_is_pinned_also_if_the_newer_is_in_another_file(tmp_path):
    """Its callers would otherwise be refused. Installed packages are left alone."""
    (tmp_path / ".venv").mkdir()
    head = 'from raftoral import workflow\n@workflow("pay", version={})\n'
    for name, version in ("old.py", 1), ("new.py", 2), (".venv/other.py", 3):
        (tmp_path / name).write_text(head.format(version) + BODY.rstrip())
    (tmp_path / "a.rwf").write_text(
        "workflow a version 1 edition 1 () { }\nworkflow b version 1 edition 2 () { }"
    )
    assert main(["--write", str(tmp_path)]) == 0
    assert (tmp_path / "old.py").read_text().endswith("    yield\n\n\npay = pay.at(1)\n")
    assert ".at(" not in (tmp_path / "new.py").read_text()
    assert "@workflow" in (tmp_path / ".venv/other.py").read_text()
    assert (
        tmp_path / "a.rwf"
    ).read_text() == "workflow a version 1 () { }\nworkflow b version 1 edition 2 () { }"


def test_what_a_person_must_decide_is_listed(tmp_path, capsys):
    """A compensation whose list changes later, options that the source does not show, and an indirect use."""
    text = """\
        from raftoral import workflow
        @workflow("pay", **OPTIONS)
        def pay(order):
            yield from Compute("hold", hold).compensate(free, order.seats, order_id)
            order.seats.append(1)
        short = partial(workflow, version=2)
        def describe(workflow):
            return workflow
    """
    (tmp_path / "app.py").write_text(dedent(text))
    assert main([str(tmp_path / "app.py")]) == 1
    lines = [each.split(":")[1] for each in capsys.readouterr().out.splitlines()[1:]]
    assert lines == ["2", "4", "6"]


def test_one_unreadable_file_leaves_all_unchanged(tmp_path, capsys):
    """The message names it."""
    before = CASES["the first version"][0]
    (tmp_path / "app.py").write_text(before)
    (tmp_path / "broken.py").write_text("def (")
    with pytest.raises(SystemExit, match="2"):
        main(["--write", str(tmp_path)])
    assert "broken.py cannot be read" in capsys.readouterr().err
    assert (tmp_path / "app.py").read_text() == before


def test_a_method_of_an_unknown_object_is_only_asked_about(tmp_path, capsys):
    """Other libraries have a `workflow` with a version too. A registry may be defined in another file."""
    text = f'from app import ci\n@ci.workflow(name="build", version=1)\n{BODY}'
    (file := tmp_path / "build.py").write_text(text)
    assert (main(["--write", str(tmp_path)]), file.read_text()) == (1, text)
    assert "if `ci` is a `Registry`" in capsys.readouterr().out
    (tmp_path / "app.py").write_text("import raftoral\nci = raftoral.Registry()\n")
    assert main(["--write", str(tmp_path)]) == 0
    assert "ci.add_workflow(pay)" in file.read_text()


def test_a_function_under_another_decorator_gets_a_question_instead_of_a_pin(tmp_path, capsys):
    """That decorator may return something else."""
    older = f'import raftoral.testing\n@other\n@raftoral.workflow("pay", version=1)\n{BODY}'
    (file := tmp_path / "app.py").write_text(f'{older}@raftoral.durable("pay", version=2)\n{BODY}')
    assert main(["--write", str(tmp_path)]) == 1
    assert "pin its workflow with `.at(1)`" in capsys.readouterr().out
    assert file.read_text().startswith(older.replace(".workflow", ".durable") + "@")


def test_a_registry_under_another_decorator_gets_a_question(tmp_path, capsys):
    """The function's name may not be the workflow."""
    head = "from raftoral import Registry\nregistry = Registry()\n@other\n"
    (file := tmp_path / "app.py").write_text(f'{head}@registry.workflow("pay", version=1)\n{BODY}')
    assert main(["--write", str(tmp_path)]) == 1
    assert "pass this workflow to `registry.add_workflow`" in capsys.readouterr().out
    assert "add_workflow" not in file.read_text()
