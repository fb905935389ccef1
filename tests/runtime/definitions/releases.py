"""Releases of one workflow ``flow``, written as text, and nodes in virtual time that restart on them."""

import asyncio
import itertools
from textwrap import dedent, indent

import pytest

from raftoral import DefinitionRefused, Registry, WorkflowFailed, activity, current_attempt
from raftoral.registry.apps import load_file
from raftoral.testing.histories import find_divergence
from tests.harness.runs.player import _key_ring
from tests.harness.runs.virtual_stage import VirtualStage

MARK = ".allow_changed_arguments()"
_HEAD = (
    "from raftoral import (RESULT, CallWorkflow, Checkpoint, Compute, ContinueAsNew, ForEach, Parallel, Race,\n"
    "    ReceiveSignal, Saga, Sleep, Update, WorkflowFailed, run_version, durable)\n"
)
_numbers = itertools.count()


class Project:
    """An application, its nodes, and what its activities ``send``, ``book`` and ``undo`` have seen."""

    def __init__(self, folder, stage=None, *, encrypted=False):
        self.folder, self.stage = folder, stage or VirtualStage()
        self.settings = {"encryption": _key_ring()} if encrypted else {}
        self.calls, self.keys = [], []
        self.errors = {}
        """What an activity raises, by its first argument."""
        self.results = {}
        """What it returns instead of that argument."""
        self.running = None

    @property
    def node(self):
        """The public calls."""
        return self.stage.node

    def play(self, story):
        """Run an async function, which this decorates."""
        assert self.stage.run(story()) == []

    def write(self, body, options="version=1, since=1", parameters="", more=""):
        """Return a module whose workflow runs ``body`` as a saga. ``more`` follows it."""
        file = self.folder / f"release_{next(_numbers)}.py"
        allow = "  # raftoral: allow RPY29 because every body is a saga" * ("ContinueAsNew" in body)
        file.write_text(
            f"{_HEAD}@durable({options})\ndef flow({parameters}):\n    def body():\n"
            f"{indent(dedent(body), ' ' * 8)}\n    return (yield from Saga(body())){allow}\n{dedent(more)}"
        )
        return load_file(file)

    def registry(self, module):
        """Return the registry of a release."""

        def service(name):
            async def call(value, *more):
                self.calls.append(" ".join(map(str, (name, value, *more))))
                self.keys.append(current_attempt().idempotency_key)
                if str(value) in self.errors:
                    raise self.errors[str(value)]("Refused")
                return self.results.get(str(value), value)

            return activity(name)(call)

        workflows = [getattr(module, name) for name in ("flow", "parent") if hasattr(module, name)]
        return Registry(workflows=workflows, activities=map(service, ("send", "book", "undo")))

    def fail(self, *values, error=WorkflowFailed):
        """Let the activities fail for these first arguments, and for no others."""
        self.errors = dict.fromkeys(values, error)

    async def release(self, code, *how, **more):
        """Restart the node on a module, or on the arguments of `write`. Return that module."""
        module = self.write(code, *how, **more) if isinstance(code, str) else code
        if self.running:
            self.running = None
            await self.stage.stop(crash=False)
        await self.stage.start(self.registry(module), **self.settings)
        self.running = module
        await asyncio.sleep(2)
        return module

    async def refusal(self, body):
        """Assert that the node refuses an edit because of run ``r``, and return why its history diverges."""
        previous, edited = self.running, self.write(body)
        divergence = find_divergence(await self.node.history("r"), edited.flow)
        with pytest.raises(DefinitionRefused, match="run r would not continue"):
            await self.release(edited)
        await self.release(previous)
        return str(divergence)

    async def start(self, workflow="flow", *args, id="r"):
        """Start a run, and return its view when it has reached its first wait."""
        await self.node.start(workflow, *args, id=id)
        return await self.view(id)

    async def go(self, run="r"):
        """Send the signal ``go``, and return the run's view afterwards."""
        await self.node.signal(run, "go")
        return await self.view(run)

    async def view(self, run="r", after=1):
        """Return a run's view after some seconds."""
        await asyncio.sleep(after)
        return await self.node.show(run)
