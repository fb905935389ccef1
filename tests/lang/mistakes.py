"""The corpus of mistakes, and how many get the report of a good teacher: `make mistakes`.

Each file of `mistakes/` ends with that report: the line and the cause, in which the report must have the word
between stars; and the line to ``write`` instead, or a form that it ``shows``. There must be no second error. A fix
must give the line to write.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from raftoral.lang.fixing import apply_fixes
from raftoral.lang.read import read
from raftoral.lang.render import render_all
from raftoral.lang.source import Source

FILES = sorted(Path(__file__).with_name("mistakes").glob("*.rwf"))
EXCEPTIONS: dict[str, str] = {
    "go-err-result": "to drop `err` would hide that errors need handling, so it shows `try` and no line",
}
"""The files whose report is worse, and why. This list may only get shorter."""
HEADS = ("if ", "log a")
FILLERS = (" ", "\n", " \n", "a", "1", ".")


def after_filler(head: str, filler: str, count: int) -> str:
    """Return a source whose mistake comes after ``count`` times the filler."""
    return f"workflow w version 1 () {{\n  {head}{filler * count} @\n}}"


def _any_file(path: str) -> Source:
    return Source(path, "fn total(n: int) -> int { return n }")


def judged(path: Path) -> tuple[str, str]:
    """Return what is wrong with the report for a file, nothing if it is right; and the report."""
    text, _, wanted = path.read_text().partition("\n#> line ")
    number, word = int(wanted.partition(":")[0]), wanted.split("*")[1]
    kind, form = [*re.findall(r"#> (write|shows): (.*)", wanted), ("", "")][0]
    source = Source(path.name, text)
    errors = [one for one in read(source, _any_file).diagnostics.all() if one.severity == "error"]
    report = render_all(errors, source)
    said = re.sub(r"(?m)^ *(\d+ \||-->).*|^error\[\w+\]:|= \w+:", "", report)
    meant = text.replace(source.line(number), form).split() if kind == "write" else None
    for fix in (fix for one in errors for fix in one.fixes):
        fixed = apply_fixes(text, [fix])[0]
        if read(Source("", fixed), _any_file).diagnostics.has_errors or (
            fixed.split() != meant if meant else fix.safe
        ):
            return "a wrong fix", report
    if len(errors) != 1:
        return f"{len(errors)} errors", report
    if source.place(errors[0].span.start)[0] != number:
        return "another line", report
    if word.lower() not in re.sub(r"(?m)^ +write `.*", "", said).lower():
        return "another cause", report
    return "" if form in said else "no line to write", report


def main(files: list[Path]) -> int:
    """Print each report that is not right, and the score."""
    wrong = {path.stem: found for path in files if (found := judged(path))[0]}
    for name, (why, report) in wrong.items():
        print(f"{name}: {why}: {EXCEPTIONS.get(name) or report}")
    print(f"{len(files) - len(wrong)}/{len(files)} reports as a teacher would give them")
    return int(
        any(name not in EXCEPTIONS or why == "a wrong fix" for name, (why, _) in wrong.items())
    )


if __name__ == "__main__":
    sys.exit(main([*map(Path, sys.argv[1:])] or FILES))
