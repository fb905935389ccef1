"""Runs the code blocks of README and `docs/`: ``python -m tests.docs.check [PAGE...]``.

A page is one session of bash in a new folder. Its Python blocks are one program, and a block with a ``title`` is
saved as that file, or applied to it if it is a diff. A saved file is also run, unless it is in a project's folder. A
command must succeed, unless it ends in ``# exits with N``, and print the lines that stand under it, where ``...`` is
anything. What follows a prompt there is typed into it. Blocks of ``text`` are output, not code. Comments before a
block say ``before: COMMAND``, ``run by TEST`` or ``not run: WHY``.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

ROOT = Path(__file__).parents[2]
PAGES = [
    ROOT / "README.md",
    *sorted(ROOT.glob("docs/*.md")),
    *sorted(page for page in ROOT.glob("docs/*/*.md") if page.parent.name != "design"),
]
_BLOCK = re.compile(r'^((?:<!--[^\n]*\n)*)```(\w*)(?: title="(.*?)")?\n(.*?)^```', re.M | re.S)
_PROMPT = re.compile(r"^[\w/:]+> (.*)", re.M)
_SERVER = re.compile(r"(\w+=\S+ )*(raftoral start|raftoral dev|uvicorn) ")
_SLIP = re.compile(r"(?m)^.*(?:\.py:\d+: |warning\[RPY).*")
_READS = re.compile(r"raftoral (show|attention|list|versions$)|curl -s localhost")


class Block(NamedTuple):
    """A code block with the comments before it."""

    comments: str
    language: str
    title: str
    text: str

    def said(self, word: str) -> list[str]:
        """Return the rest of the comments that begin with a word."""
        return re.findall(rf"<!-- {word} (.*) -->", self.comments)

    def commands(self) -> list[list[str]]:
        """Return each command, followed by the lines that it prints."""
        return [
            each.splitlines() for each in re.split(r"(?m)^\$ ", self.text.replace("\\\n", ""))[1:]
        ]

    def applied_to(self, source: str) -> str:
        """Return a text with the changes of this block, which is a diff."""
        for hunk in self.text.split("@@\n"):
            lines = hunk.splitlines(keepends=True)
            old, new = ("".join(each[1:] for each in lines if each[0] != sign) for sign in "+-")
            assert source.count(old) == 1, old
            source = source.replace(old, new)
        return source


def blocks_of(page: Path) -> list[Block]:
    """Return the blocks of a page that are code."""
    return [Block(*each) for each in _BLOCK.findall(page.read_text()) if each[1] != "text"]


class Shell:
    """One bash with its jobs."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._count = folder, 0
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.bash = subprocess.Popen(
            ["bash"],
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd=folder,
            env={**os.environ, "PATH": path},
            bufsize=0,
            process_group=0,
        )

    def _once(self, command: str, typed: list[str]) -> str:
        self._count += 1
        keys, out, code = (self._folder / f".{self._count}.{end}" for end in ("in", "out", "code"))
        keys.write_text("".join(f"{line}\n" for line in typed))
        assert self.bash.stdin is not None
        self.bash.stdin.write(f"{{ {command}\n}} <{keys} >{out} 2>&1; echo $? >{code}\n".encode())
        is_server = _SERVER.match(command)
        has_ended = _soon(
            lambda: (
                code.exists()
                and code.read_text()
                and (not is_server or re.search("serves peers|Uvicorn running", out.read_text()))
            )
        )
        if not has_ended or int(code.read_text()) != int(command.partition("# exits with")[2] or 0):
            raise AssertionError(f"$ {command}\n{out.read_text()}")
        return out.read_text()

    def run(self, command: str, *expected: str) -> str:
        """Return the output of a command. One that only looks is repeated for a while, since a reader is slower."""
        patterns = [re.escape(" ".join(line.split())).replace(r"\.\.\.", ".*") for line in expected]
        for attempt in range(10 if _READS.match(command) else 1):
            time.sleep(0.3 * attempt)
            printed = self._once(command, _PROMPT.findall("\n".join(expected)))
            if all(re.search(f"(?m)^ ?{each}$", re.sub(" +", " ", printed)) for each in patterns):
                return printed
        raise AssertionError(f"$ {command}\n{printed}\nlacks {expected}")


def _soon(holds: Callable[[], object]) -> bool:
    until = time.monotonic() + 90
    while not holds() and time.monotonic() < until:
        time.sleep(0.02)
    return bool(holds())


def run_page(blocks: list[Block], folder: Path) -> None:
    """Run the blocks of one page; `AssertionError` has the command that failed."""
    shutil.copytree(ROOT / "workflows", folder / "workflows")
    shell, program = Shell(folder), []
    try:
        for block in blocks:
            for command in block.said("before:"):
                shell.run(command)
            if block.language == "diff":
                file = Path(shell.run("pwd").strip(), block.title)
                file.write_text(block.applied_to(file.read_text()))
            elif "/" in block.title:
                Path(shell.run("pwd").strip(), block.title).write_text(block.text)
            elif block.title:
                (folder / block.title).write_text(block.text)
                shell.run(
                    f"{'python' if block.language == 'python' else 'raftoral check'} {block.title}"
                )
                if block.language == "rwf" and "\ntest " in block.text:
                    shell.run(f"raftoral test {block.title}")
            elif block.language == "python":
                program.append(block.text)
            else:
                assert block.language == "console", f"say why this is not run:\n{block.text}"
                for lines in block.commands():
                    shell.run(*lines)
        if program:
            (folder / "page.py").write_text("\n\n".join(program))
            shell.run("python page.py")
        for output in folder.glob(".*.out"):
            for line in _SLIP.findall(output.read_text(errors="replace")):
                print(f"warning: raftoral: {line}")
    finally:
        os.killpg(shell.bash.pid, signal.SIGKILL)
        shell.bash.communicate()


def first_week() -> list[Path]:
    """Return README, and the numbered pages in the manual's index."""
    index = ROOT / "docs" / "README.md"
    links = re.findall(r"(?m)^\d+\. \[.*\]\((.*)\)$", index.read_text())
    assert links, f"{index} numbers no pages"
    return [ROOT / "README.md", *(index.parent / each for each in links)]


def main() -> int:
    """Check the pages, and return the exit code."""
    count: Counter[str] = Counter()
    tests: list[str] = []
    parser = argparse.ArgumentParser()
    parser.add_argument("pages", nargs="*", type=Path)
    parser.add_argument(
        "--tested",
        action="store_true",
        help="the test suite has run: only check that the tests that pages name exist",
    )
    parser.add_argument(
        "--first-week", action="store_true", help="only README and the pages of the first week"
    )
    given = parser.parse_args()
    for page in given.pages or (first_week() if given.first_week else PAGES):
        blocks = blocks_of(page)
        tests += [test for each in blocks for test in each.said("run by")]
        for reason in (reason for each in blocks for reason in each.said("not run:")):
            count["left"] += 1
            print(f"{page.name}: not run: {reason}")
        if own := [each for each in blocks if not (each.said("run by") or each.said("not run:"))]:
            with TemporaryDirectory() as folder:
                try:
                    run_page(own, Path(folder))
                    count["ran"] += len(own)
                except AssertionError as error:
                    count["failed"] += 1
                    print(f"{page.name}: FAILED\n{error}", flush=True)
    if tests:
        options = ["--collect-only", "-qq"] if given.tested else ["-q"]
        count["failed"] += subprocess.call(
            [sys.executable, "-m", "pytest", *options, *sorted({*tests})], cwd=ROOT
        )
    print(
        f"{count['ran']} blocks ran here and {len(tests)} in tests, "
        f"{count['left']} say why not, {count['failed']} failures"
    )
    return int(count["failed"] > 0)


if __name__ == "__main__":
    sys.exit(main())
