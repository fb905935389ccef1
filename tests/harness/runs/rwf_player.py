"""Plays a story whose workflow is printed as `.rwf`. It respells paths and payloads, so that the same laws apply."""

from __future__ import annotations

import json
import re
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache, wraps
from inspect import iscoroutinefunction

from raftoral import activity, current_attempt
from raftoral.lang.compile import compile_source
from raftoral.lang.render import render_all
from raftoral.lang.source import Source
from raftoral.registry.definition import rwf_definition
from raftoral.replay import history as h
from tests.harness.runs.flows import V1, V1_AMENDED
from tests.harness.runs.player import Player
from tests.harness.runs.record import History
from tests.harness.runs.rwf_printer import labelled, printed
from tests.harness.runs.services import SERVICES, Services, Token

_ARMS = {"a": 0, "t": 0, "b": 1, "u": 1, "after": 1}


def python_path(path):
    """Return a path as Python spells it: ``race1/b0/lease2_open`` is ``race1[0]/lease2-open``."""
    path = re.sub(r"(?<=\d)/b(\d)(?=/)", r"[\1]", path)
    path = re.sub(r"((?:either|tally)\d+)/(\w+)(?=/)", lambda m: f"{m[1]}[{_ARMS[m[2]]}]", path)
    return re.sub(r"(?<=\d)_(?=open|close|taken|publish)", "-", path)


def _python_event(event):
    if isinstance(event, h.MailReceived) or (isinstance(event, h.RunAsked) and event.name):
        event = event._replace(value=event.value["value"])
    if isinstance(event, h.RunEnded | h.ContinuedAsNew) and event.kept:
        event = event._replace(kept=[[python_path(path), name] for path, name in event.kept])
    return event._replace(path=python_path(event.path)) if hasattr(event, "path") else event


@lru_cache(maxsize=8)
def compiled(text):
    """Return the definition of a printed workflow."""
    result = compile_source(Source.from_bytes("story.rwf", text.encode()))
    assert not result.has_errors, render_all(result.diagnostics, result.source)
    return rwf_definition(result.units[-1])


class _Services(Services):
    """The same services, for callers that send their options as JSON text."""

    def activities(self):
        async def publish(token: str) -> None:
            attempt = current_attempt()
            path = python_path(attempt.path).removesuffix("-publish")
            self.tokens.append(Token(attempt.run_id, path, token))

        pairs = [each for service in SERVICES for each in self._activities_of(service)]
        return [*map(self._parsing, pairs), activity("service.publish")(publish)]

    @staticmethod
    def _parsing(declared):
        function = declared.function

        async def awaited(options, booking=None):
            return await function(json.loads(options), booking)

        def plain(options, booking=None):
            return function(json.loads(options), booking)

        parsing = awaited if iscoroutinefunction(function) else plain
        return activity(declared.name, retry=declared.retry)(wraps(function)(parsing))

    @contextmanager
    def calling(self, service, options):
        with super().calling(service, options) as call:
            call.path = python_path(call.path)
            yield call


class _Calls:
    """The calls of a node, with the arguments that the printed workflow takes."""

    def __init__(self, player):
        self._player, self._node = player, player.stage.node

    def __getattr__(self, name):
        return getattr(self._node, name)

    def signal(self, run, name, payload, **options):
        return self._node.signal(run, name, {"value": payload}, **options)

    def update(self, run, name, payload, **options):
        return self._node.update(run, name, {"value": payload}, **options)

    def query(self, run, name, **options):
        """A query cannot have a checkpoint's name. None can list all checkpoints, so ``cells`` is refused."""
        return self._node.query(run, "tagged" if name == "tag" else name, **options)

    def deploy(self, workflow, **options):
        return self._node.deploy(self._player.source(workflow), **options)

    async def skip(self, run, step, **options):
        paths = {python_path(each.path): each.path for each in (await self.show(run)).standing}
        await self._node.skip(run, paths.get(step, step), **options)

    async def resolve(self, run, step, **options):
        view = await self.show(run)
        self._player.paths |= {
            python_path(each.path): each.path for each in (*view.standing, *view.holds)
        }
        await self._node.resolve(run, self._player.paths.get(step, step), **options)


class RwfPlayer(Player):
    """A player that deploys the printed story instead of `tests.harness.runs.flows`."""

    services_class = _Services

    def __init__(self, story, stage):
        super().__init__(story, stage)
        self.paths = {}
        """The recorded paths of the steps that an operator has seen, by Python's paths."""

    @property
    def node(self):
        """The public calls."""
        return _Calls(self)

    def source(self, workflow):
        """Return the text that stands for one of the Python workflows."""
        return printed(
            self.story, workflow.version, amended=workflow.function is V1_AMENDED.function
        )

    def definition(self, workflow):
        """Return the compiled `source`."""
        return compiled(self.source(workflow))

    code = definition

    async def amend(self):
        """Amend version 1 without checking that its live runs replay, and restart as for Python code."""
        await self.node.amend(self.definition(V1_AMENDED), self.definition(V1).meaning_hash)
        await super().amend()

    def registry(self, _workflows):
        """Return a registry without workflows."""
        return super().registry(())

    async def _start_node(self):
        is_first = self.stage.node is None
        await super()._start_node()
        if is_first:
            await self.node.deploy(V1)

    def input(self, number=0):
        """Return the input that selects the code of one of the story's runs."""
        return [labelled(self.story["runs"][number]["generations"], f"r{number}"), []]

    async def show(self, run):
        """Return the state of a run, with Python's paths."""
        if (view := await super().show(run)) is None:
            return None
        standing = [replace(each, path=python_path(each.path)) for each in view.standing]
        progress = [replace(each, path=python_path(each.path)) for each in view.progress]
        holds = [replace(each, path=python_path(each.path)) for each in view.holds]
        return replace(view, standing=standing, progress=progress, holds=holds)

    def decode(self, view):
        """Return a generation, with Python's paths and payloads."""
        events, times, _ = super().decode(view)
        return History([*map(_python_event, events)], times, events)

    async def _follow(self):
        await super()._follow()
        for events in self.record.followed.values():
            events[:] = map(_python_event, events)
