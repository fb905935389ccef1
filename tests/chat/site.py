"""The example `workflows/chat`, unchanged, under uvicorn, with its mock model in a thread of the test."""

import os
import runpy
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import uvicorn

from raftoral import Client
from raftoral.transport.unix import socket_of
from tests.harness.bench.processes import free_port
from tests.waiting import until

EXAMPLE = Path(__file__).parents[2] / "workflows" / "chat"


@contextmanager
def mock_model(write):
    """Serve the example's model with ``write`` in place of its own; yield its URL and the messages of its requests."""
    names = runpy.run_path(str(EXAMPLE / "mock_model.py"))["chunks"].__globals__
    chunks, requests = names["chunks"], []
    names.update(write=write, chunks=lambda messages: requests.append(messages) or chunks(messages))
    config = uvicorn.Config(names["app"], ws="none", log_config=None, timeout_graceful_shutdown=1)
    server = uvicorn.Server(config)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/v1", requests
        finally:
            server.should_exit = True
            thread.join()


class Site(ExitStack):
    """Copies of the web service that form one cluster. They are the only processes."""

    def __init__(self, folder, size, model_url):
        super().__init__()
        self._folder, self._model_url, self._processes = folder, model_url, {}
        self._addresses = [f"127.0.0.1:{free_port()}" for _ in range(size)]
        self.urls = [f"http://127.0.0.1:{free_port()}" for _ in range(size)]

    def start(self, *copies):
        """Start these copies, and wait until they serve."""
        for me in copies:
            command = [sys.executable, "-m", "uvicorn", "web:app", "--app-dir", str(EXAMPLE)]
            command += ["--port", self.urls[me].rpartition(":")[2], "--no-access-log"]
            settings = {"CHAT_NODES": ",".join(self._addresses), "CHAT_ME": str(me)}
            settings |= {"CHAT_MODEL_URL": self._model_url, "CHAT_MODEL_KEY": "none"}
            with (self._folder / f"{me}.log").open("ab") as log:
                self._processes[me] = subprocess.Popen(
                    command, cwd=self._folder, env=os.environ | settings, stdout=log, stderr=log
                )
            self.callback(self.kill, me)
        until(lambda: all(map(self._serves, copies)), 100)

    def _serves(self, me):
        assert self._processes[me].poll() is None, self.logs()
        with suppress(httpx.TransportError):
            return httpx.get(self.urls[me], verify=False).is_success
        return False

    def kill(self, me):
        """Kill a copy with SIGKILL."""
        self._processes[me].kill()
        self._processes[me].wait()

    def client(self, me):
        """Return a client of a copy's node."""
        return Client(f"unix:{socket_of(self._folder / f'chat-data{me}')}")

    def owner_of(self, run_id):
        """Return the copy that owns a run."""
        alive = next(me for me, process in self._processes.items() if process.poll() is None)
        with self.client(alive) as client:
            owner = client.show(run_id).owner
            (address,) = [each.address for each in client.nodes() if each.id == owner]
        return self._addresses.index(address)

    def logs(self):
        """Return all that the copies have printed."""
        return "".join(path.read_text() for path in sorted(self._folder.glob("*.log")))
