"""Real `raftoral worker` processes for benchmarks and tests."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.waiting import until


class Fleet:
    """Worker processes of one application; leaves nothing running."""

    def __init__(self, folder, app, urls, **environment):
        self.processes = []
        self._folder, self._environment = folder, environment
        self._arguments = ["worker", "--app", app, "--node", ",".join(urls)]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes:
            process.kill()
            process.wait()

    def start(self, *arguments):
        """Start another worker, and return its process."""
        name = f"worker-{len(self.processes)}"
        with (self._folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "raftoral", *self._arguments, "--name", name, *arguments],
                stdout=log,
                stderr=subprocess.STDOUT,
                env={**os.environ, **self._environment},
            )
        self.processes.append(process)
        return process

    def log(self, process):
        """Return what a worker has printed."""
        return (self._folder / f"worker-{self.processes.index(process)}.log").read_text()

    def wait_for(self, process, text="takes steps"):
        """Return once a worker has printed a text; by default, that it has started."""
        until(lambda: process.poll() is not None or text in self.log(process), 60)
        assert text in self.log(process), self.log(process)
