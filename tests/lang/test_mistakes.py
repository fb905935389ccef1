"""Reports lead back to the mistake."""

from __future__ import annotations

import re
from pathlib import Path
from random import Random
from time import process_time

import pytest

from raftoral.cli import main
from raftoral.lang.fixing import apply_fixes
from raftoral.lang.read import read
from raftoral.lang.source import Source
from raftoral.system.assets import asset
from tests.lang import edits, mistakes


@pytest.mark.long
def test_the_score_of_the_corpus_does_not_fall() -> None:
    """Only the listed exceptions get a worse report than a teacher's, and none a wrong fix."""
    assert len(mistakes.FILES) >= 300
    assert mistakes.main(mistakes.FILES) == 0


@pytest.mark.parametrize("line", ["let sent = await go", "var sent = await go", "await go(sent)"])
def test_an_error_in_a_later_line_does_not_change_the_advice(line) -> None:
    """A repair with a placeholder would hide that error, but is not the better one."""
    text = f"workflow w version 1 () {{\n  signal go(n: int)\n  {line}\n  log 10 % sent\n}}"
    syntax, types = read(Source("w.rwf", text)).diagnostics.all()
    assert (syntax.fixes[0].title, types.code) == ("write `await go as sent`", "RWF0213")


@pytest.mark.long
def test_a_small_edit_is_found() -> None:
    """A little of `make fuzz`."""
    score = edits.Score()
    poor = [score.edit(Random(seed)) for seed in range(60)]
    assert score.is_good(), "".join(poor)


@pytest.mark.long
def test_the_first_program_of_the_reference(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    rewrite: bool,
) -> None:
    """Who writes what the reports say has a correct program."""
    page, file = asset("grammar") / "README.md", Path("remind.rwf")
    monkeypatch.chdir(tmp_path)
    file.write_text(page.read_text().split("$ cat remind.rwf\n")[1].partition("$ ")[0])
    codes = []

    def checked(_: object) -> str:
        codes.append(main(["check", file.name]))
        reports = read(Source(file.name, file.read_text())).diagnostics.all()
        file.write_text(apply_fixes(file.read_text(), [one.fixes[0] for one in reports])[0])
        return "".join(capsys.readouterr())

    true = re.sub(r"(?s)(?<=\$ raftoral check remind.rwf\n).+?(?=```)", checked, page.read_text())
    if rewrite:
        page.write_text(true)
    assert (page.read_text(), codes) == (true, [1, 0])


def test_the_formatter_does_not_join_an_unfinished_line_with_the_next(tmp_path: Path) -> None:
    """Together they would parse."""
    text = Path(__file__).with_name("mistakes").joinpath("forgot-field.rwf").read_text()
    (file := tmp_path / "w.rwf").write_text(text)
    assert (main(["fmt", str(file)]), file.read_text()) == (1, text)


@pytest.mark.long
@pytest.mark.parametrize("filler", [" ", "\n", " \n", "a", "1", "."])
@pytest.mark.parametrize("head", ["if ", "log a"])
def test_a_mistake_behind_much_filler_takes_no_quadratic_time(head: str, filler: str) -> None:
    """Nodes read what callers send."""
    began = process_time()
    text = f"workflow w version 1 () {{\n  {head}{filler * 100_000} @\n}}"
    assert read(Source("w.rwf", text)).diagnostics.has_errors
    assert process_time() - began < 10
