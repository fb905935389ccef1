"""The helpers of `test_session.py` that other tests use too."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

URI = "file:///home/ann/order.rwf"


class Editor:
    """A client of the protocol: sends requests, reads answers, keeps what it is told meanwhile."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "raftoral", "lsp"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        self._count = 0
        self._version = 0
        self.told: list[dict[str, Any]] = []
        self.legend: dict[str, Any] = {}

    def _send(self, message: dict[str, Any]) -> None:
        body = json.dumps({"jsonrpc": "2.0", **message}).encode()
        assert self._process.stdin is not None
        self._process.stdin.write(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))
        self._process.stdin.flush()

    def _read(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        length = 0
        while line := self._process.stdout.readline().strip():
            name, _, value = line.partition(b":")
            if name.lower() == b"content-length":
                length = int(value)
        assert length, "the server has gone"
        found: dict[str, Any] = json.loads(self._process.stdout.read(length))
        return found

    def tell(self, method: str, params: Any) -> None:
        """Send a notification."""
        self._send({"method": method, "params": params})

    def answer(self, method: str, params: Any) -> dict[str, Any]:
        """Send a request; return the whole answer."""
        self._count += 1
        self._send({"id": self._count, "method": method, "params": params})
        while True:
            message = self._read()
            if message.get("id") == self._count and "method" not in message:
                return message
            self.told.append(message)

    def ask(self, method: str, **params: Any) -> Any:
        """Send a request about the open text; return its result."""
        return self.answer(method, {"textDocument": {"uri": URI}, **params})["result"]

    def show(self, text: str) -> list[dict[str, Any]]:
        """Open a text or change it; return the reports that come."""
        self._version += 1
        document = {"uri": URI, "version": self._version}
        if self._version == 1:
            whole = {**document, "languageId": "rwf", "text": text}
            self.tell("textDocument/didOpen", {"textDocument": whole})
        else:
            changes = [{"text": text}]
            self.tell(
                "textDocument/didChange", {"textDocument": document, "contentChanges": changes}
            )
        self.told.clear()
        while True:
            message = self._read()
            if message.get("method") == "textDocument/publishDiagnostics":
                found: list[dict[str, Any]] = message["params"]["diagnostics"]
                return found

    def close(self) -> int:
        """End the session as the protocol says; return the exit code."""
        self.answer("shutdown", None)
        self.tell("exit", None)
        assert self._process.stdin is not None
        self._process.stdin.close()
        code = self._process.wait(20)
        assert self._process.stdout is not None
        self._process.stdout.close()
        return code


def at(text: str, words: str, skip: int = 0) -> dict[str, int]:
    """Return the position of the first occurrence of some words."""
    start = text.index(words) + skip
    line = text.count("\n", 0, start)
    return {"line": line, "character": start - (text.rfind("\n", 0, start) + 1)}
