"""Deploying a text: what happens before the registry hears of it."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast
from unittest.mock import Mock

import pytest

from raftoral import lang
from raftoral.errors import DefinitionRefused
from raftoral.registry import catalog, catalog_changes
from raftoral.runtime.definitions import deploying
from tests.lang.amounts import definition_of

if TYPE_CHECKING:
    from raftoral.lang.compile import Compiled
    from raftoral.lang.source import Source


def test_a_text_is_compiled_in_another_thread_than_the_loops(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The loop, which sends heartbeats, goes on turning while a text is compiled."""
    turned = threading.Event()
    compiling = lang.compile.compile_source

    def compile_once_the_loop_has_turned(source: Source) -> Compiled:
        assert turned.wait(10), "the loop stood still"
        return compiling(source)

    monkeypatch.setattr(lang.compile, "compile_source", compile_once_the_loop_has_turned)

    async def deploy() -> None:
        asyncio.get_running_loop().call_soon(turned.set)
        definitions = deploying.DefinitionService(
            cast("Any", SimpleNamespace(check_room=lambda _group: None, serve_plain=Mock()))
        )
        with pytest.raises(DefinitionRefused, match="contains no workflow"):
            await definitions.deploy_text("empty.rwf", "const A = 1")

    asyncio.run(deploy())


def test_listing_reads_each_version_a_fixed_number_of_times():
    """Although the share of one version depends on all others."""
    stored = {}
    state = SimpleNamespace(
        get=Mock(side_effect=stored.get),
        put=stored.__setitem__,
        scan=lambda prefix, reverse=False: sorted(
            (each for each in stored.items() if each[0].startswith(prefix)), reverse=reverse
        ),
    )
    first = definition_of("workflow w version 1 () -> int { return 1 }")
    for name in "ab":
        for version in range(1, 31):
            standing = catalog.Standing(at=1, percent=10 if (name, version) == ("b", 30) else 100)
            catalog_changes.add(state, replace(first, name=name, version=version), standing)
    state.get.reset_mock()
    views = deploying.DefinitionService(
        SimpleNamespace(topology=state, serve_plain=Mock())
    ).definitions()
    shares = {(each.name, each.version): each.share for each in views if each.share}
    assert shares == {("a", 30): 100, ("b", 29): 90, ("b", 30): 10}
    assert state.get.call_count <= 2 * len(views) == 120
