"""`# raftoral: allow CODE because ...` silences a warning of a `.rwf` file, for `check` and for `deploy`."""

import re

import pytest

from raftoral.lang.compile import compile_source
from raftoral.lang.diagnostics import DIAGNOSTICS_MAX, Diagnostics
from raftoral.lang.format import format_source
from raftoral.lang.pages import pages
from raftoral.lang.source import Source
from tests.cli.calls import APP, library  # noqa: F401 - a fixture

BODY = """activity a.b() -> int timeout 5s

workflow w version 1 () {
  compute first = a.b() retry 3 timeout 5s
  compute second = a.b()
}
"""


def allow(code):
    """Return a comment."""
    return f"# raftoral: allow {code} because it is meant"


def warnings(text):
    """Return the code and the line of each diagnostic."""
    compiled = compile_source(Source("w.rwf", text))
    return [(each.code, compiled.source.place(each.span.start)[0]) for each in compiled.diagnostics]


def test_a_comment_covers_its_statement_also_after_formatting():
    """The formatter gives each clause a line, and moves the comment to the last one."""
    assert [code for code, _ in warnings(BODY)].count("RWF0501") == 2
    others = allow("RWF0501, RWF0503")
    for text in (
        BODY.replace("retry 3 timeout 5s", f"retry 3 timeout 5s {others}"),
        BODY.replace("  compute first", f"  {others}\n\n  # More.\n  compute first"),
    ):
        for each in (text, format_source(Source("", text), Diagnostics())):
            ((code, line),) = warnings(each)
            assert (code, "second" in each.split("\n")[line - 1]) == ("RWF0501", True)
    assert warnings(BODY.replace("() {", f"() {{ {others}")) == []


def test_a_comment_changes_no_identity():
    """The text hash recognizes a version that an earlier release has compiled differently."""
    (plain,) = compile_source(Source("w.rwf", BODY)).units
    for text in (
        BODY.replace("() {", f"() {{ {allow('RWF0501')}"),
        BODY.replace("workflow w", f"{allow('RWF0501')}\nworkflow w"),
    ):
        (unit,) = compile_source(Source("w.rwf", text)).units
        assert (unit.meaning_hash, unit.text_hash) == (plain.meaning_hash, plain.text_hash)


@pytest.mark.parametrize("comment", ["RWF0501", "RWF0501 because", "0501 because it is meant"])
def test_a_malformed_comment_allows_nothing_and_the_warning_says_so(comment):
    """It draws no warning of its own."""
    text = BODY.replace("second = a.b()", f"second = a.b() # raftoral: allow {comment}")
    assert warnings(text) == warnings(BODY)
    assert "needs a code and a reason" in compile_source(Source("", text)).diagnostics[-1].help[-1]


def test_a_comment_silences_no_error_and_a_string_is_no_comment():
    """Nor do silenced warnings use up the limit."""
    assert warnings(f"workflow w version 1 () {{ log x {allow('RWF0201')}\n}}") == [("RWF0201", 1)]
    assert warnings(f'workflow w version 1 () {{ let x = "{allow("RWF0502")}" }}') == [
        ("RWF0502", 1)
    ]
    lines = "".join(f"let x{n} = 1 {allow('RWF0502')}\n" for n in range(DIAGNOSTICS_MAX))
    found = warnings(f"workflow w version 1 () {{\n{lines}let y = 1\n}}")
    assert found == [("RWF0502", DIAGNOSTICS_MAX + 2)]


@pytest.mark.long
def test_the_example_of_every_warning_can_be_silenced_at_its_line(library):  # noqa: F811
    """The examples are those of `raftoral explain`."""
    silenced = []
    for code, page in pages().items():
        text, files = page.wrong, page.examples[0].files
        app = ["--with", library.write(files["app.py"], ".py")] if "app.py" in files else []
        status, printed = library.run("check", library.write(text), *app)
        places = re.findall(rf"(?:warning|error)\[{code}\].*\n *--> .*:(\d+):\d+", printed)
        if not places or (status and f"allow {code}" not in printed):
            continue
        lines = text.split("\n")
        for number in {*map(int, places)}:
            lines[number - 1] += f"  {allow(code)}"
        status, printed = library.run("check", library.write("\n".join(lines)), *app)
        assert (status, f"[{code}]" in printed) == (0, False), printed
        silenced.append(code)
    assert {
        "RWF0402",
        "RWF0501",
        "RWF0514",
        "RWF0705",
        "RWF0707",
        "RWF0708",
    } <= {*silenced}


CONTRACT = "workflow elsewhere version 1 () -> int"
CALLER = "workflow w version 1 () -> int {\n  call n = PREFIXelsewhere() LIMIT\n  return n\n}\n"


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("place", ["contract", "import", "imported file"])
def test_a_call_of_another_service_passes_strict_checks(library, place):  # noqa: F811
    """The comment may come after the version is deployed."""

    def statuses(comment):
        caller = CALLER.replace("LIMIT", "")
        if place == "contract":
            text = f"{CONTRACT} {comment}\n{caller.replace('PREFIX', '')}"
        else:
            at_import, inside = (comment, "") if place == "import" else ("", comment)
            (library.folder / "lib.rwf").write_text(f"{CONTRACT} {inside}\n")
            text = f'import "lib.rwf" as lib {at_import}\n{caller.replace("PREFIX", "lib.")}'
        file = library.write(text)
        commands = [
            ("check", file, "--with", library.app, "--strict"),
            ("deploy", file, "--strict"),
            ("deploy", file),
        ]
        return [library.run(*each)[0] for each in commands]

    assert statuses("") == statuses(allow("RWF0708")) == [1, 1, 0]
    assert statuses(allow("RWF0707")) == [0, 0, 0]


@pytest.mark.long
def test_the_other_warnings_of_a_deploy_name_their_code_and_can_be_silenced(library):  # noqa: F811
    """These are a queue, and a deployed caller of an edited function."""

    def is_silenced(code, text, *others):
        status, printed = library.run(
            "deploy", "--strict", "--dry-run", library.write(text.replace("@", "")), *others
        )
        assert (status, f"[{code}]" in printed) == (1, True), printed
        status, printed = library.run(
            "deploy", "--strict", library.write(text.replace("@", allow(code))), *others
        )
        return status == 0 and "warning" not in printed

    fine = "workflow fine version 1 (patron: string, cents: int) -> string"
    assert is_silenced(
        "RWF0705", f'{fine}\nworkflow q version 1 () {{\n call fine("a", 1) limit "slow" @\n}}\n'
    )
    library.node.set_version("q", 1, "retiring")
    caller = f'{fine} @\nworkflow c version 1 () {{ call fine("a", 1) }}\n'
    library.node.deploy(caller.replace("@", ""))
    assert is_silenced(
        "RWF0707", caller, library.write(APP.replace("Flow[str]", "Flow[int]"), ".py")
    )
