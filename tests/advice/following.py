"""Takes a command out of a real message, and runs it.

An *entry* is a file of the product and the form of a command in it, such as ``cli/root.py: demo``. Any test may
follow one. The inventory finds these calls in the tests' source, so write the entry as a literal.
"""

import ast
import asyncio
import io
import os
import re
import shlex
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from functools import cache
from queue import SimpleQueue
from unittest.mock import patch

import httpx2
import pytest

from raftoral.api.app import application
from raftoral.cli import main
from raftoral.client.unix_wire import UnixWire
from tests.cli.advice import ROOT, VALUE, strings

CONTEXT = 24
"""How many characters on each side of a command must be those of the entry's file."""


def cli(line, code=0, stdin="y\n"):
    """Run a command in this process, check its exit code unless that is None, and return all that it prints."""
    with (
        redirect_stdout(io.StringIO()) as text,
        redirect_stderr(text),
        patch("sys.stdin", io.StringIO(stdin)),
    ):
        actual = main(shlex.split(line))
    assert code in (None, actual), f"{line}: {actual}: {text.getvalue()}"
    return text.getvalue()


async def cli_on(node, line, code=0, stdin="y\n"):
    """Like `cli`, for an async node, which needs no socket and may run in virtual time.

    The command runs in a thread. The loop stands still meanwhile, except while it serves one of the command's requests.
    """
    requests, seen = SimpleQueue(), set()
    server = httpx2.ASGITransport(application(node, None, trust="all"))

    def send(request):
        requests.put((request, response := Future()))
        return response.result()

    async def serve(request):
        if (key := (request.method, request.url)) in seen:
            await asyncio.sleep(0.2)  # The command may be polling.
        seen.add(key)
        response = await server.handle_async_request(request)
        content = await response.aread()
        return httpx2.Response(response.status_code, headers=response.headers, content=content)

    transport = httpx2.MockTransport(send)
    with (
        patch("raftoral.client.clients.UnixWire", lambda nodes, _: UnixWire(nodes, transport)),
        patch.dict(os.environ, RAFTORAL_NODE="http://localhost"),
        ThreadPoolExecutor(1) as thread,
    ):
        output = thread.submit(cli, line, code, stdin)
        output.add_done_callback(lambda _: requests.put(None))
        for request, response in iter(requests.get, None):
            try:
                response.set_result(await serve(request))
            except Exception as error:
                response.set_exception(error)
    return output.result()


def refusal(call, *args, **options):
    """Return the message of the error that a call raises."""
    with pytest.raises(Exception, match="raftoral ") as caught:
        call(*args, **options)
    return str(caught.value)


@contextmanager
def stopping(node):
    """Stop a running node after a block."""
    try:
        yield node
    finally:
        node.stop()


def _escape(text):
    return re.escape(text).replace(r"\ ", r"\s+")


@cache
def _patterns(entry):
    """Return a pattern for each place where the entry's file has its command."""
    file, form = entry.split(": ", 1)
    path = ROOT / file if file.startswith("repl/") else ROOT / "raftoral" / file
    patterns = []
    for source, _ in strings(ast.parse(path.read_text())):
        text = " ".join(source.split())
        for found in re.finditer(re.escape(f"raftoral {form}") + "(?=[`)<]|$)", text):
            before = re.split(f"{VALUE}|%", text[: found.start()])[-1][-CONTEXT:]
            after = re.split(f"{VALUE}|%", text[found.end() :])[0][:CONTEXT]
            command = re.sub(rf"{VALUE}|%s|%\\\(\w+\\\)s", "[^`\n]+?", _escape(found[0]))
            patterns.append(f"{_escape(before)}({command}){_escape(after) or '(?=`|$)'}")
    return patterns


def _command(message, entry, add, placeholders):
    matches = (re.search(each, message, re.MULTILINE) for each in _patterns(entry))
    found = next(filter(None, matches), None)
    assert found, f"{entry} is not in: {message}"
    words = [str(placeholders.get(each, each)) for each in shlex.split(found[1])[1:]]
    return f"{shlex.join(words)} {add}"


def follow(message, entry, add="", *, node=None, code=0, stdin="y\n", **placeholders):
    """Run the entry's command as a message prints it, and return its output.

    ``add`` is what the reader has to append, if the message only names the command. ``node`` is a
    `BlockingNode` that the command would not find.
    """
    line = _command(message, entry, add, placeholders)
    return asyncio.run(cli_on(node.node, line, code, stdin)) if node else cli(line, code, stdin)


async def follow_on(message, entry, add="", *, node, code=0, stdin="y\n", **placeholders):
    """Like `follow`, for a node of `cli_on`."""
    return await cli_on(node, _command(message, entry, add, placeholders), code, stdin)


@contextmanager
def follow_in_process(message, entry, add="", **placeholders):
    """Like `follow`, for a command that runs until it is stopped. Yield its first line."""
    words = shlex.split(_command(message, entry, add, placeholders))
    ports = {"RAFTORAL_LISTEN": "127.0.0.1:0", "RAFTORAL_HTTP": "127.0.0.1:0"}
    with subprocess.Popen(
        [sys.executable, "-m", "raftoral", *words],
        env=os.environ | ports,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            line = process.stdout.readline()
            assert line, words
            yield line
        finally:
            process.terminate()
            process.communicate()


def followed_entries():
    """Yield the entry of each call of `follow`, `follow_on` and `follow_in_process` in the tests."""
    for path in (ROOT / "tests").rglob("*.py"):
        if "from tests.advice.following import" in (source := path.read_text()):
            for node in ast.walk(ast.parse(source)):
                match node:
                    case ast.Call(
                        ast.Name("follow" | "follow_on" | "follow_in_process"),
                        [_, ast.Constant(entry), *_],
                    ):
                        yield entry
