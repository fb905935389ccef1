"""The language server follows imports."""

import pytest

from raftoral.cli import main
from tests.lsp.session import Editor, at

pytestmark = pytest.mark.long

FILES = {
    "lib.rwf": """record Cart { total: int }
enum State { Open(since: int) Shut }
error Denied { why: string }
const LIMIT = 3
policy gentle = 3 backoff 1s
## Sends one mail.
activity mail.post(to: string) raises Denied timeout 5s idempotent
fn twice(amount: int) -> int { return 2 * amount }
workflow gate version 1 (width: int) { signal go(speed: int) callback done: int await go await done }
""",
    "make.rwf": 'import "lib.rwf" as l\nfn make() -> l.Cart { return l.Cart(total: l.LIMIT) }\n',
    "sub/indirect.rwf": 'import "../make.rwf" as m\r\nfn f() -> string { return "{m.make().total}" }\r\n',
    "match.rwf": """import "./lib.rwf" as lib
fn f(c: lib.Cart) -> int { match c { case lib.Cart(total) { return total } } }
fn g(s: lib.State) -> bool { return s is lib.State.Open(since: 1) or s == lib.State.Shut }
""",
    "main.rwf": """import "lib.rwf" as lib
workflow main version 1 (cart: lib.Cart? = none) raises lib.Denied {
  try {
    compute lib.mail.post(to: "a") retry lib.gentle
  } catch lib.Denied as e { fail lib.Denied(why: e.why) }
  start child = lib.gate(width: lib.twice(amount: cart?.total ?? 0))
  send lib.gate(child).go(speed: 1)
}
test "t" for main {
  mock lib.gate real
  at 1s signal lib.gate.go(speed: 2)
  at 2s callback lib.gate(width: 0).done returns 1
  expect calls(lib.mail.post(to: "a")) + calls(lib.gate.go) == 2
}
""",
    "unrelated.rwf": "record Cart { total: int }\n",
}


class Project:
    """A folder with those files, of which the library and the main file are open."""

    def __init__(self, root):
        self.root, self.editor = root, Editor()
        (root / "sub").mkdir()
        self.editor.answer(
            "initialize", {"processId": None, "rootUri": root.as_uri(), "capabilities": {}}
        )

    def reset(self):
        """Restore the files."""
        for name, text in FILES.items():
            (self.root / name).write_bytes(text.encode())
        for name in ("lib.rwf", "main.rwf"):
            self.show(name, FILES[name])

    def show(self, name, text):
        """Give the editor a text, without saving it."""
        document = {
            "uri": (self.root / name).as_uri(),
            "version": 1,
            "languageId": "rwf",
            "text": text,
        }
        self.editor.tell("textDocument/didOpen", {"textDocument": document})

    def ask(self, method, name, place, **params):
        """Send a request with the cursor at the `|` of ``place``. Return its result, or else its error."""
        params["position"] = at(FILES[name], place.replace("|", ""), place.index("|"))
        params["textDocument"] = {"uri": (self.root / name).as_uri()}
        response = self.editor.answer(f"textDocument/{method}", params)
        return response.get("result", response.get("error"))

    def save(self, changes):
        """Apply edits to the files."""
        for file in self.root.rglob("*.rwf"):
            lines = file.read_text().split("\n")
            for edit in reversed(changes.get(file.as_uri(), [])):
                start, end = edit["range"]["start"], edit["range"]["end"]
                line = lines[start["line"]]
                lines[start["line"]] = (
                    line[: start["character"]] + edit["newText"] + line[end["character"] :]
                )
            file.write_text("\n".join(lines))


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """One session for all tests."""
    project = Project(tmp_path_factory.mktemp("a project"))
    yield project
    assert project.editor.close() == 0


@pytest.fixture(autouse=True)
def _reset(project):
    project.reset()


@pytest.mark.parametrize(
    ("name", "files"),
    [
        ("total", 5),
        ("Cart", 4),
        *(
            (name, 2)
            for name in ("State", "Open", "since", "Denied", "why", "LIMIT", "gentle", "mail.post")
        ),
        *(
            (name, 2)
            for name in ("to:", "twice", "amount", "gate", "width", "go(", "speed", "done")
        ),
    ],
)
def test_a_rename_covers_the_workspace(project, name, files):
    """Afterwards `check` passes."""
    result = project.ask("rename", "lib.rwf", f"|{name}", newName=f"{name[0]}_renamed")
    assert len(result.get("changes", ())) == files, result
    project.save(result["changes"])
    assert main(["check", str(project.root)]) == 0


@pytest.mark.parametrize(
    ("line", "name"), [("fn f( { lib.Cart", "Basket"), ("record Basket {}", "Basket")]
)
def test_a_rename_that_would_break_a_file_is_refused(project, line, name):
    """That file has errors, or the new name."""
    (project.root / "match.rwf").write_text(f'import "lib.rwf" as lib\n{line}\n')
    assert "match.rwf" in project.ask("rename", "main.rwf", "lib.Ca|rt", newName=name)["message"]


def test_navigation_uses_unsaved_text(project):
    """Definition, hover, signatures and references reach the library."""
    project.show("lib.rwf", "\n" + FILES["lib.rwf"].replace("one mail", "a letter"))
    found = project.ask("definition", "main.rwf", "mail.po|st")
    assert (found["uri"][-8:], found["range"]["start"]["line"]) == ("/lib.rwf", 7)
    assert "a letter" in str(project.ask("hover", "main.rwf", "mail.po|st"))
    assert "to: string" in str(project.ask("signatureHelp", "main.rwf", "mail.post(|"))
    context = {"includeDeclaration": False}
    assert len(project.ask("references", "main.rwf", "?.to|tal", context=context)) == 4


@pytest.mark.parametrize(
    ("place", "names"),
    [
        ("compute lib.|", ["mail.post"]),
        ("compute lib.mail.|", ["post"]),
        ("retry lib.|", ["gentle"]),
        ("child = lib.|", ["gate"]),
        ("catch lib.|", ["Denied"]),
        ("width: lib.|", ["Cart", "State", "Denied", "LIMIT", "twice"]),
    ],
)
def test_completion_offers_what_can_stand_there(project, place, names):
    """The rest of the line is not typed yet."""
    text, typed = FILES["main.rwf"], place[:-1]
    end = text.index(typed) + len(typed)
    project.show("main.rwf", text[:end] + text[text.index("\n", end) :])
    assert [each["label"] for each in project.ask("completion", "main.rwf", place)] == names


def test_a_syntax_error_leaves_the_other_lines_navigable(project):
    """A name that the broken line may use is not renamed."""
    broken = FILES["main.rwf"].replace("  start child =", "  let x += cart\n  start child =")
    project.show("main.rwf", broken)
    assert "mail.post" in project.ask("hover", "main.rwf", "lib.mail.p|ost")["contents"]["value"]
    assert project.ask("definition", "main.rwf", "lib.Ca|rt")["uri"].endswith("lib.rwf")
    edits = project.ask("rename", "main.rwf", "as |e {", newName="denied")["changes"]
    assert [each["range"]["start"]["line"] for each in edits.popitem()[1]] == [4, 4]
    assert "line 6" in project.ask("rename", "main.rwf", "(c|art:", newName="basket")["message"]


@pytest.mark.release
def test_a_contract_is_compared_with_the_files_of_the_application(project):
    """Without a pyproject.toml, a workflow of that name may belong to another application."""
    text = "workflow gate version 1 (height: int)\nworkflow w version 1 () { call gate(1) }\n"

    def codes():
        project.show("unrelated.rwf", text)
        project.ask("hover", "lib.rwf", "|Cart")
        published = [each["params"] for each in project.editor.told if "params" in each]
        own = [each for each in published if each.get("uri", "").endswith("unrelated.rwf")]
        return [each["code"] for each in own[-1]["diagnostics"]]

    assert codes() == []
    (project.root / "pyproject.toml").write_text('[tool.raftoral]\nworkflows = "."\n')
    assert codes() == ["RWF0707", "RWF0707"]
    plain, text = text, f"# raftoral: allow RWF0707 because another service has it\n{text}"
    assert codes() == []
    text = plain
    (project.root / "pyproject.toml").unlink()
