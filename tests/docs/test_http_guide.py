"""The activity and the workflow of the guide on HTTP APIs outlast a provider's temporary failures."""

from decimal import Decimal
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from raftoral import Registry, RunHeld, WorkflowFailed
from raftoral.registry.apps import load_app
from raftoral.testing import run, rwf
from tests.docs.check import ROOT, blocks_of

QUOTES = b'{"Quotes": [{"City": "Oslo", "Price": 2}]}'


def quote(folder, *responses):
    """Return the workflow's result and the keys of its requests. A response is a failing status, or a body."""
    for block in blocks_of(ROOT / "docs/write/rwf-http.md"):
        if block.title:
            (folder / block.title).write_text(block.text)
    registry = Registry(activities=[load_app(str(folder / "web.py")).activities["http.post"]])
    remaining, keys = iter(responses), []

    class Carrier(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            keys.append(self.headers["Idempotency-Key"])
            response = next(remaining)
            self.send_response(response if isinstance(response, int) else 200)
            self.send_header("Location", "/moved")
            self.end_headers()
            self.wfile.write(b"" if isinstance(response, int) else response)

    with HTTPServer(("127.0.0.1", 0), Carrier) as server:
        Thread(target=server.serve_forever, args=[0.01]).start()
        flow, api = rwf(folder / "quote.rwf"), f"http://127.0.0.1:{server.server_port}"
        try:
            return run(flow, api, "Oslo", Decimal(1), registry=registry, real=True).result, keys
        finally:
            server.shutdown()


@pytest.mark.sampled
@pytest.mark.parametrize("first", [408, 409, 429, 503, b"<html>Back soon</html>", b"<p>\xfc</p>"])
def test_a_temporary_failure_is_retried_with_the_same_key(tmp_path, first):
    """A maintenance page with the status 200 is one."""
    result, keys = quote(tmp_path, first, QUOTES)
    assert (result["City"], len(keys), len({*keys})) == ("Oslo", 2, 1)


def test_a_byte_order_mark_is_ignored(tmp_path):
    """As `parse_json` does."""
    assert quote(tmp_path, b"\xef\xbb\xbf" + QUOTES)[0]["City"] == "Oslo"


def test_a_redirect_is_an_error(tmp_path):
    """The request is not repeated as a GET. After a 301, the service may have done the work."""
    with pytest.raises(RunHeld, match="Moved Permanently"):
        quote(tmp_path, 301)
    with pytest.raises(WorkflowFailed, match="Permanent Redirect"):
        quote(tmp_path, 308)
