"""Plays a story on a function that is edited or rolled back whenever a node restarts.

The first release marks nothing. Each later one passes its own ``wording`` to the steps without a compensation, and to
the compensations that `undone_by` builds, and marks them. The third also raises the limits of groups.
Version 2 stays a function of its own. It has a new parameter with a default, which no edit of a version may add.
"""

from __future__ import annotations

from random import Random
from typing import Any

from raftoral import Workflow, run_version
from tests.harness.runs.cluster_stage import ClusterPlayer
from tests.harness.runs.flows import FLOW, QUERIES, V1, V2, _generation
from tests.harness.runs.player import Player
from tests.harness.runs.story import dumps


def _reworded(tree, wording):
    kind, name, options, *parts = tree
    if kind in ("call", "start", "ask"):
        return tree  # The input of a child cannot be marked.
    # The laws expect a retry to repeat a step whose input it has booked again. A mark would prevent that.
    if kind in ("work", "lease") and not options.get("booked"):
        options = {**options, "wording": wording}
    elif "undo" in options:
        options = {**options, "undo_edit": {"wording": wording}}
    elif "limit" in options and wording == "third":
        options = {**options, "limit": options["limit"] + 1}
    return [kind, name, options, *(_reworded(part, wording) for part in parts)]


def _edited(generations, kept, wording):
    first, *later = generations
    return (yield from _generation([_reworded(first, wording), *later], kept, run_version()))


def _second_release(generations: Any, kept: Any):
    return (yield from _edited(generations, kept, "second"))


def _third_release(generations: Any, kept: Any):
    return (yield from _edited(generations, kept, "third"))


def _with_new_parameter(generations: Any, kept: Any, version: int = 2):
    return (yield from _generation(generations, kept, version))


SECOND_VERSION = Workflow(FLOW, 2, _with_new_parameter, since=2, queries=QUERIES, search=V2.search)
RELEASES = [
    Workflow(FLOW, 1, function, queries=QUERIES)
    for function in (V1.function, _second_release, _third_release)
]


def with_releases(story):
    """Return a story with restarts in place of its amendments, and with a few more."""
    random = Random(dumps(story))
    actions = [
        {**each, "do": "restart"} if each["do"] == "amend" else each
        for each in story.get("actions", ())
    ]
    for _ in range(3):
        restart = {"do": random.choice(("restart", "crash")), "gap": random.choice((0.1, 0.5, 1))}
        actions.insert(random.randint(0, len(actions)), restart)
    return {**story, "actions": actions}


class EditingPlayer(Player):
    """Starts on the first release, and restarts on any other than the last."""

    def __init__(self, story, stage):
        super().__init__(story, stage)
        self._releases = Random(dumps(story))
        self.workflows[1] = self._started = RELEASES[0]
        self.second_version = SECOND_VERSION

    def definition(self, workflow):
        """Return what is deployed for a workflow. The catalog keeps the first code of a version."""
        return super().definition(RELEASES[0] if workflow in RELEASES else workflow)

    async def _start_node(self):
        if self.node is not None:
            others = [each for each in RELEASES if each is not self.workflows[1]]
            self.workflows[1] = self._releases.choice(others)
        await super()._start_node()

    def rolls_back(self, error):
        """Return whether a start was refused for a reason that these edits allow, or for a hidden one.

        If no owner has the earlier code, nothing shows that a run was about to fail on that too.
        """
        reasons = [line for line in str(error).splitlines() if "would not continue" in line]
        is_hidden = self.story.get("encrypted")
        return bool(reasons) and all(is_hidden or "would fail at once" in each for each in reasons)


class DeclaringPlayer(Player):
    """Restarts on a release whose bare activities have begun to send their keys, and are declared idempotent."""

    async def _start_node(self):
        self.services.bare_release = "keyless" if self.node is None else "idempotent"
        await super()._start_node()


class EditingClusterPlayer(EditingPlayer, ClusterPlayer):
    """Only the nodes that restart get the other release."""
