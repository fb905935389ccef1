"""From `raftoral init` to an installed package, with the wheel and outside the checkout."""

import os
import pty
import shutil
import subprocess
import sysconfig
import time
import venv
from contextlib import contextmanager, suppress
from zipfile import ZipFile

import httpx
import pytest

from raftoral.cli.shared.origin import VENDORED_WHEEL
from tests.harness.bench.processes import free_port
from tests.runtime.backup.s3 import s3_server, store_on

pytestmark = [pytest.mark.long, pytest.mark.processes]

INSTALL = "python -m pip install -q --no-index --no-deps --no-compile --ignore-installed --no-build-isolation"
SOURCES = {"python": "free_trial/workflows.py", "rwf": "free_trial/workflows/trial.rwf"}
NEW = {"python": 'new trial(customer="c-9")', "rwf": 'new trial(customer: "c-9")'}


class Shell:
    """Runs commands in a new environment, which borrows its libraries from that of the tests."""

    def __init__(self, root):
        venv.create(root, symlinks=True)
        (self.site,) = root.glob("lib/*/site-packages")
        (self.site / "libraries.pth").write_text(sysconfig.get_path("purelib"))
        self.root = self.folder = root
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("RAFTORAL_", "PYT"))}
        self.env["PATH"] = f"{root / 'bin'}:{sysconfig.get_path('scripts')}"
        self.env |= {"TERM": "xterm", "HOME": str(root), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    @contextmanager
    def start(self, command, env=None, **streams):
        """Run a command for the duration of the context."""
        env = self.env | (env or {})
        with subprocess.Popen(command.split(), cwd=self.folder, env=env, **streams) as process:
            try:
                yield process
            finally:
                process.terminate()

    def run(self, command):
        """Return the output of a command, which must succeed."""
        with self.start(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            output = process.communicate()[0].decode()
        assert process.returncode == 0, f"{command}\n{output}"
        return output

    @contextmanager
    def service(self, **env):
        """Run the project's web service, and yield a client of it."""
        port = free_port()
        with (
            self.start(f"python -m uvicorn free_trial.api:app --port {port}", env) as process,
            httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False) as http,
        ):
            until(lambda: process.poll() is not None or http.get("/docs"))
            yield http


def until(condition):
    """Wait for a condition, whose source may not be available yet."""
    deadline = time.monotonic() + 90
    while True:
        with suppress(httpx.ConnectError, BlockingIOError):
            if condition():
                return
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.fixture(scope="module")
def shell(wheel, tmp_path_factory):
    """Return a shell in which the wheel is installed."""
    shell = Shell(tmp_path_factory.mktemp("environment"))
    shell.run(f"{INSTALL} {wheel}")
    assert str(shell.site) in shell.run("python -c print(__import__('raftoral'))")
    return shell


def edit_in_the_repl(shell, language):
    """Start a run in a terminal, and save a file: the run then waits for the edited step."""
    source, screen = shell.folder / SOURCES[language], bytearray()
    original = source.read_text()
    ours, theirs = pty.openpty()
    os.set_blocking(ours, False)

    def expect(text):
        until(lambda: text in screen or screen.extend(os.read(ours, 65536)))

    try:
        with shell.start("raftoral repl --lines", stdin=theirs, stdout=theirs, stderr=theirs):
            expect(b"trial")
            os.write(ours, f"{NEW[language]}\r".encode())
            expect(b"the run waits for")
            source.write_text(original.replace('"welcome")', '"howdy")'))
            expect(b"reloaded")
            expect(b"howdy")
    finally:
        print(screen.decode(errors="replace"))
        source.write_text(original)
        os.close(ours)
        os.close(theirs)


@pytest.mark.release
@pytest.mark.parametrize("language", SOURCES)
def test_a_new_project_is_tested_developed_and_installed(shell, language, tmp_path):
    """The commands need no argument, and the installed package is the version of the checkout."""
    shutil.rmtree(shell.site / "free_trial", ignore_errors=True)
    shell.folder = tmp_path
    shell.run(f"raftoral init free-trial --language {language}")
    shell.folder = project = tmp_path / "free-trial"
    for command in (
        *("ruff check", "ruff format --check", f"python -m mypy --cache-dir {shell.root}/mypy"),
        *("python -m pytest", "raftoral replay-check"),
    ):
        shell.run(command)

    with shell.start("raftoral dev --http 127.0.0.1:0", stdout=subprocess.PIPE) as dev:
        assert b"serves peers" in dev.stdout.readline()
        with shell.service() as http:
            assert http.post("/trials/c-1").json() == {"run": "trial-c-1"}
            until(lambda: "subscribed" in shell.run("raftoral show trial-c-1 --node .raftoral"))
            shell.run("raftoral advance-clock --to trial-c-1 --node .raftoral")
            until(lambda: http.get("/trials/c-1").json()["result"] == "expired")
            assert http.post("/trials/c-1/subscribe?plan=late").status_code == 409

    edit_in_the_repl(shell, language)

    shell.run(f"{INSTALL} .")
    shell.folder, data = tmp_path, tmp_path / "data"
    with shell.service(RAFTORAL_DATA=str(data), RAFTORAL_LISTEN="127.0.0.1:0") as http:
        http.post("/trials/c-2")
        http.post("/trials/c-2/subscribe?plan=team")
        until(lambda: http.get("/trials/c-2").json()["result"] == "subscribed to team")
        shell.folder = project
        assert "already" in shell.run(f"raftoral deploy --node {data}")


@pytest.mark.release
def test_a_new_project_survives_a_lost_disk_with_a_bucket(shell, tmp_path):
    """It refuses to start empty, and its waiting run ends after a restore from the prefix."""
    shell.folder, data = tmp_path, tmp_path / "data"
    shell.run("raftoral init free-trial")
    shell.folder = tmp_path / "free-trial"
    with s3_server() as port, store_on(port) as store:
        env = {"RAFTORAL_DATA": str(data), "RAFTORAL_LISTEN": "127.0.0.1:0", **store.variables}
        env |= {"RAFTORAL_BACKUPS": store.url, "RAFTORAL_BACKUPS_EVERY": "1s"}
        with shell.service(**env) as http:
            http.post("/trials/c-1").raise_for_status()
            until(lambda: any(b"trial-c-1" in store.get(each) for each in store.names()[-1:]))
        shutil.rmtree(data)
        serve = f"python -m uvicorn free_trial.api:app --port {free_port()}"
        with shell.start(serve, env, stderr=subprocess.PIPE, text=True) as empty:
            assert f"raftoral restore {store.url}/auto-" in empty.communicate()[1]
        with shell.start(f"raftoral restore {store.url} --data {data}", store.variables) as restore:
            assert restore.wait() == 0
        with shell.service(**env) as http:
            http.get("/trials/c-1").raise_for_status()
            shell.run(f"raftoral reopen --node {data}")
            http.post("/trials/c-1/subscribe?plan=team")
            until(lambda: http.get("/trials/c-1").json()["result"] == "subscribed to team")


@pytest.mark.release
def test_the_vendored_wheel_is_the_installed_one(shell, wheel, tmp_path):
    """Pip accepts it."""
    shell.folder = tmp_path
    shell.run("python -m raftoral.cli.vendor")
    with ZipFile(wheel) as built, ZipFile(tmp_path / VENDORED_WHEEL) as packed:
        assert {*built.namelist()} == {*packed.namelist()}
        changed = [name for name in packed.namelist() if packed.read(name) != built.read(name)]
    assert [name.rpartition("/")[2] for name in changed] == ["WHEEL", "RECORD"]
    shell.run(f"{INSTALL} --target site {VENDORED_WHEEL}")
