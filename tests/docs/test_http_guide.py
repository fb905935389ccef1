"""The activity and the workflow of the guide on HTTP APIs outlast a provider's temporary failures."""

import io
from decimal import Decimal
from email.message import Message
from urllib.error import HTTPError

import pytest

from raftoral import Registry
from raftoral.registry.apps import load_app
from raftoral.testing import run, rwf
from tests.docs.check import ROOT, blocks_of


@pytest.mark.parametrize("first", [408, 429, 503, b"<html>Back soon</html>"])
def test_a_temporary_failure_is_retried_with_the_same_key(tmp_path, first):
    """A maintenance page with the status 200 is one."""
    for block in blocks_of(ROOT / "docs/write/rwf-http.md"):
        if block.title:
            (tmp_path / block.title).write_text(block.text)
    post = load_app(str(tmp_path / "web.py")).activities["http.post"]
    responses, keys = [b'{"Quotes": [{"City": "Oslo", "Price": 2}]}', first], []

    def urlopen(request, **_):
        keys.append(request.get_header("Idempotency-key"))
        if isinstance(response := responses.pop(), int):
            raise HTTPError(request.full_url, response, "no", Message(), io.BytesIO())
        return io.BytesIO(response)

    post.function.__globals__["urlopen"] = urlopen
    flow, registry = rwf(tmp_path / "quote.rwf"), Registry(activities=[post])
    tested = run(flow, "http://127.0.0.1", "Oslo", Decimal(1), registry=registry, real=True)
    assert (tested.result["City"], len(keys), len({*keys})) == ("Oslo", 2, 1)
