"""Opening drafts in the REPL, and typing commands."""

import shutil
from pathlib import Path

from raftoral_repl.commands import execute
from raftoral_repl.opening import Cluster, Sources
from raftoral_repl.session import Session

ROOT = Path(__file__).parents[2]
PATTERNS = ROOT / "workflows" / "patterns"


def edit(file, old, new):
    """Change a file as an editor does."""
    assert old in Path(file).read_text()
    Path(file).write_text(Path(file).read_text().replace(old, new))
    # Python takes cached bytecode for current if the file has the same size and second as before.
    shutil.rmtree(Path(file).parent / "__pycache__", ignore_errors=True)


def opened(file, *lines):
    """Return a session on a file, after some commands."""
    session = Session(Sources(Cluster("")))
    session.open(file)
    typed(session, *lines)
    return session


def typed(session, *lines):
    """Return the output of the last command."""
    return ["\n".join(each.text for each in execute(session, line)) for line in ["#", *lines]][-1]
