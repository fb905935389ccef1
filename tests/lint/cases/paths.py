"""A path is judged by its methods."""

import pathlib
from dataclasses import dataclass
from pathlib import Path

from raftoral import Compute, ReceiveSignal, activity, durable

INBOX = Path("/srv/inbox")
DONE = INBOX / "done"
HERE = Path(__file__).parent
TEXT = (INBOX / "terms.txt").read_text()


@dataclass
class Scan:
    file: Path | None
    pages: list[Path]


@activity
def fetch(sizes) -> Path: ...


@durable
def pure(name: str, scan: Scan, terms: str = Path("terms.txt").read_text()):
    target = (DONE / pathlib.Path(name).name).with_suffix(".pdf")
    yield from Compute("move", "files.move", scan.file, target, Path(name).stem.replace("-", " "))
    yield from Compute("there", target.exists)
    yield from Compute("read", lambda: Path(name).read_text())
    return name.replace("a", "b")


@durable
def allowed(name: str):
    yield from Compute("a", "read", Path(name), INBOX)
    return Path(name).read_text()  # raftoral: allow RPY12 because the file never changes


@durable
def reads(file: Path, scan: Scan):
    file.stat()  ### RPY38: `file.stat` performs I/O
    (file.parent / "a").with_suffix(".b").resolve()  ### RPY38: `(file.parent
    scan.file.open()  ### RPY38: `scan.file.open`
    sizes = [page.stat() for page in scan.pages]  ### RPY38: `page.stat`
    fetched = yield from Compute("fetch", fetch, sizes)
    fetched.unlink()  ### RPY38: `fetched.unlink`
    (yield from ReceiveSignal("file", Path)).touch()  ### RPY38: `(yield from
    INBOX.glob("*")  ### RPY38: `INBOX.glob`
    file.parents[1].is_dir()  ### RPY38: `file.parents[1].is_dir`


@durable
def not_known_to_be_paths(
    unknown, pair: tuple[Path, str], titles: dict[Path, str], scan: Scan, either: Path | str
):
    yield from Compute("a", "tell", unknown[0].exists, unknown.read_bytes(), unknown.resolve())
    yield from Compute("b", "tell", pair[1].replace("a", "b"), titles[INBOX].replace("a", "b"))
    yield from Compute("c", "tell", [x.name for x in scan.pages], [x.exists for x in unknown])
    if isinstance(either, str):
        either.replace("a", "b")
    unknown.is_dir()  # raftoral: allow RPY38 because it is an entry of an archive
    unknown.get(Path("a")).is_dir()


@durable
def refused(name: str):
    yield from Compute("a", "read", HERE)  ### RPY16: the module variable `HERE`
    yield from Compute("b", "print", TEXT)  ### RPY16: the module variable `TEXT`
    yield from Compute("c", "read", Path.cwd())  ### RPY12: `Path.cwd`
    yield from Compute("d", "a").compensate("b", Path(name).owner())  ### RPY12: `Path(name).owner`
    sorted(name, key=lambda each: Path(each).stat())  ### RPY12: `Path(each).stat`
    return (Path(name) / "a").exists()  ### RPY12: `(Path(name) / "a").exists`
