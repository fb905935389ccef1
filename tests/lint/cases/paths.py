"""A path is judged by its methods."""

import pathlib
from dataclasses import dataclass
from pathlib import Path

from raftoral import Compute, ReceiveSignal, activity, workflow

INBOX = Path("/srv/inbox")
DONE = INBOX / "done"
HERE = Path(__file__).parent
TEXT = (INBOX / "terms.txt").read_text()


@dataclass
class Scan:
    file: Path | None
    pages: list[Path]


@activity
def fetch() -> Path: ...


@workflow("pure", version=1)
def pure(name: str, scan: Scan, terms: str = Path("terms.txt").read_text()):
    target = (DONE / pathlib.Path(name).name).with_suffix(".pdf")
    yield from Compute("move", "files.move", scan.file, target, Path(name).stem.replace("-", " "))
    yield from Compute("there", target.exists)
    yield from Compute("read", lambda: Path(name).read_text())
    return name.replace("a", "b")


@workflow("with_comments_of_earlier_releases", version=1)
def with_comments_of_earlier_releases(name: str):
    yield from Compute("a", "read", Path(name))  # raftoral: allow RPY12 because it is only a name
    yield from Compute("b", "read", INBOX)  # raftoral: allow RPY16 because it is only a name
    return Path(name).read_text()  # raftoral: allow RPY12 because the file never changes


@workflow("reads", version=1)
def reads(file: Path, scan: Scan, unknown):
    file.stat()  ### RPY38: `file.stat` performs I/O
    (file.parent / "a").with_suffix(".b").resolve()  ### RPY38: `(file.parent
    scan.file.open()  ### RPY38: `scan.file.open`
    sizes = [page.stat() for page in scan.pages]  ### RPY38: `page.stat`
    fetched = yield from Compute("fetch", fetch, sizes)
    fetched.unlink()  ### RPY38: `fetched.unlink`
    (yield from ReceiveSignal("file", Path)).touch()  ### RPY38: `(yield from
    INBOX.glob("*")  ### RPY38: `INBOX.glob`
    unknown.read_bytes()  ### RPY38: `unknown.read_bytes`
    unknown.resolve()


@workflow("refused", version=1)
def refused(name: str):
    yield from Compute("a", "read", HERE)  ### RPY16: the module variable `HERE`
    yield from Compute("b", "print", TEXT)  ### RPY16: the module variable `TEXT`
    yield from Compute("c", "read", Path.cwd())  ### RPY12: `Path.cwd`
    yield from Compute("d", "a").compensate("b", Path(name).owner())  ### RPY12: `Path(name).owner`
    sorted(name, key=lambda each: Path(each).stat())  ### RPY12: `Path(each).stat`
    return (Path(name) / "a").exists()  ### RPY12: `(Path(name) / "a").exists`
