"""The session that the README shows."""

import re
from pathlib import Path

README = Path(__file__).parents[2] / "README.md"


def test_the_session_of_the_readme_prints_what_it_shows(raftoral):
    """It needs no node and no activities."""
    page = README.read_text()
    (source,) = re.findall(r'```rwf title="welcome.rwf"\n(.*?)```', page, re.DOTALL)
    (session,) = re.findall(r"```text\n(test:1> .*?)```", page, re.DOTALL)
    Path("welcome.rwf").write_text(source)
    typed = re.findall(r"^\w+:\d+> (.*\n)", session, re.MULTILINE)
    assert session in raftoral("repl welcome.rwf", "".join(typed))


def test_the_same_lines_work_on_the_python_workflow(raftoral):
    """A colon inside a value stays."""
    page = README.read_text()
    (source,) = re.findall(r'```python title="app.py"\n(.*?)```', page, re.DOTALL)
    Path("welcome_app.py").write_text(source)
    typed = "".join(re.findall(r"^\w+:\d+> (.*\n)", page, re.MULTILINE))
    output = raftoral("repl welcome_app.py", typed + 'new welcome(name: {1: "a: (b"}[1][0:])\n')
    assert "error" not in output
    assert all(each in output for each in ("Hello, Ann", "Some tips", "Hello, a: (b"))
