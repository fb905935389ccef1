"""A file server and the system's Chromium, which can reach only loopback."""

import shutil
import threading
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from playwright.sync_api import sync_playwright

BUILD = Path(__file__).parents[2] / "build"
FLAGS = [
    "--disable-gpu",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


class _Files(SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


@contextmanager
def browsing(folder=BUILD):
    """Yield the browser, and the origin that serves a folder."""
    program = shutil.which("chromium")
    assert program, "this needs Chromium: apt install chromium"
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), partial(_Files, directory=folder)) as server,
        sync_playwright() as driver,
        driver.chromium.launch(executable_path=program, args=FLAGS) as browser,
    ):
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield browser, f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
