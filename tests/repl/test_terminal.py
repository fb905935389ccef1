"""The debugger in a real terminal, which tmux provides."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from io import StringIO
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from rich.console import Console
from rich.text import Text

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.skipif(
        not shutil.which("tmux"), reason="install tmux to test the debugger's screen"
    ),
]

SCREENS = Path(__file__).with_name("screens")


def tmux(*words: str) -> str:
    """Talk to a server of this test's own."""
    return subprocess.check_output(
        ["tmux", "-u", "-f", "/dev/null", "-S", "tmux", *words], encoding="utf-8"
    )


@pytest.fixture(autouse=True)
def _server(_folder: None) -> Iterator[None]:
    yield
    tmux("kill-server")


def start(arguments: str, settings: str = "") -> None:
    """Start the debugger."""
    command = (
        f"env -u NO_COLOR PYTHONUTF8=1 {settings} {sys.executable} -m raftoral repl {arguments}"
    )
    tmux(
        "new-session",
        "-d",
        "-x",
        "130",
        "-y",
        "32",
        f"trap : INT; {command}; echo exit $?; sleep 60",
    )


def press(*keys: str, until: str) -> None:
    """Type, and wait until the screen has a text."""
    if keys:
        tmux("send-keys", *keys)
    deadline = time.monotonic() + 20
    while until not in (screen := tmux("capture-pane", "-p")):
        assert time.monotonic() < deadline, f"{screen}\nlacks\n{until}"
        time.sleep(0.03)


def test_the_full_screen(rewrite: bool) -> None:
    """Keys and commands move all panes; Ctrl-C and a narrow window leave the session as it is."""

    def compare(name: str) -> None:
        if rewrite:
            time.sleep(2)
            (SCREENS / f"{name}.txt").write_text(tmux("capture-pane", "-p"))
        press(until=(SCREENS / f"{name}.txt").read_text())

    start("--demo")
    press(until="test:7>")
    press("goto start", "Enter", "F11", until="16 ▶")
    press("back", "Enter", until="15 ▶")
    press("b 30", "Enter", "F5", until="● 30 ▶")
    press("frame checks/f", "Tab", until="frame checks/fraud")
    press("Enter", until="23 ▶")
    compare("branch")
    press("edit score result = (", "Enter", "0.1)", "Enter", until="fork1:6>")
    press("F7", "F11", until="24 ▶")
    compare("fork")
    if rewrite:
        console = Console(record=True, width=130, file=StringIO())
        console.print(Text.from_ansi(tmux("capture-pane", "-p", "-e")))
        picture = console.export_svg(title="raftoral repl --demo")
        without_fonts = (
            picture[: picture.index("@font-face")] + picture[picture.index(".terminal-") :]
        )
        (SCREENS.parents[2] / "repl" / "screen.svg").write_text(without_fonts)
    press("M-Left", until="23 ▶")
    press("Tab", "/card.charge(email,", "Enter", "F9", until="● 39")
    press("C-c", "fork recorded", "Enter", until="test:6>")
    tmux("resize-window", "-x", "60", "-y", "24")
    compare("narrow")
    press("q", "Enter", until="exit 0")


def test_a_small_screen_shows_a_hold_and_the_help() -> None:
    """Both fit into 80 by 24."""
    shutil.copy(SCREENS.parents[2] / "repl" / "sample" / "order.rwf", ".")
    start("order.rwf")
    tmux("resize-window", "-x", "80", "-y", "24")
    press(until="raftoral>")
    press('new ship(id: "o-1")', "Enter", 'answer fails "no printer"', "Enter", until="ship held")
    screen = " ".join(tmux("capture-pane", "-p").split())
    assert "step `label` is held after 1 attempt" in screen
    assert (
        "On a node it would wait for `raftoral resolve`, because `raises` does not list Failed"
        in screen
    )
    press("F1", until="An empty line repeats the last move.")
    press(until="> help\nload ")


NOISY = """
import logging, os, warnings
from raftoral import Compute, activity, durable

logging.basicConfig(format="logged %(message)s")

@activity
def shout() -> None:
    print("printed", end="\\x1b[2J\\n")
    logging.warning("text")
    warnings.warn("warned")
    os.system("echo spawned")

@durable
def noisy():
    yield from Compute("shout", shout)
"""


def test_the_output_of_the_application_stays_in_its_pane() -> None:
    """That is what it prints, logs or warns of, and what its subprocesses write."""
    Path("noisy.py").write_text(NOISY)
    start("noisy.py")
    press(until="raftoral>")
    press(
        "new noisy()",
        "Enter",
        "real",
        "Enter",
        "yes",
        "Enter",
        until="RunEnded completed None\nnoisy:3>",
    )
    panes, _, output = tmux("capture-pane", "-p").partition("─ output ─")
    assert "noisy@1" in panes
    lines = ["\nprinted", "\nlogged text\n", "UserWarning: warned\n", "\nspawned\n", "\nthe end"]
    positions = [*map(output.index, lines)]
    assert positions == sorted(positions)
    press("q", "Enter", until="exit 0")


@pytest.mark.parametrize("mode", ["", "--lines"])
def test_ctrl_c_ends_the_command_and_not_the_session(mode: str) -> None:
    """Also without colours; and Ctrl-R finds what was typed."""
    start(f"paid.rhx --app shop.py {mode}", "NO_COLOR=1")
    press(until="run:1>")
    press("p len(order.items) * 111", "Enter", until="222")
    assert "[35m" not in tmux("capture-pane", "-p", "-e")
    press("p any(x for x in iter(int, 1))", "Enter", until="iter")
    press(until="working; Ctrl-C interrupts")
    press("C-c", until="interrupted; `quit` or Ctrl-D exits\nrun:1>")
    press("C-r", "111", "Enter", until="run:1> p len")
    press("End", "1", "Enter", until="2222\nrun:1>")
    press("C-d", until="exit 0")


@pytest.mark.parametrize("mode", ["", "--lines"])
def test_the_sample_with_a_save_in_the_middle(mode: str) -> None:
    """A save reloads by itself, and what was being typed stays."""
    sample = SCREENS.parents[2] / "repl" / "sample"
    text = (sample / "order.rwf").read_text()
    Path("order.rwf").write_text(text)
    start(f"order.rwf {mode}")
    press(until="raftoral>")
    press("new or", "Tab", until="new order(id:")
    press('"o-1", total: 900EUR)', "Enter", until="order:2>")
    press("advance 3h", "Enter", 'signal approved(by: "ann")', "Enter", until="1170.00EUR")
    press("break with_fee", "Enter", "rc", "Enter", "contin", until="order:3> contin")
    Path("order.rwf").write_text(text.replace("1.3", "1.03"))
    press(until="all 3 events replay")
    press("ue", "Enter", until="927.00EUR")
    press('answer result = "p-1"', "Enter", "step", "Enter", until="order/parcel:1>")
    press('answer result = "L-7"', "Enter", until="the end after 3h")
    press('record-test "approved" order.rwf', "Enter", until="passes; added to order.rwf")
    press("q", "Enter", until="exit 0")
