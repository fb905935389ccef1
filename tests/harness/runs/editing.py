"""Plays a story on a function with ``since``, which is edited or rolled back whenever a node restarts.

The first release marks nothing. Each later one passes its own ``wording`` to the steps without a compensation, and to
the compensations that `undone_by` builds, and marks them. The third also raises the limits of groups.
Version 2 stays a function of its own. It has a new parameter with a default, which no edit of a version may add.
"""

from __future__ import annotations

from random import Random
from typing import Any

from raftoral import DefinitionRefused, Workflow, run_version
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


SECOND_VERSION = Workflow(FLOW, 2, _with_new_parameter, queries=QUERIES, search=V2.search)
RELEASES = [
    Workflow(FLOW, 1, function, since=1, queries=QUERIES)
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
        self._code = [*map(self.in_edition, RELEASES)]
        self.workflows[1] = self._code[0]
        self.second_version = self.in_edition(SECOND_VERSION)
        self.record.is_editable = True

    def definition(self, workflow):
        """Return what is deployed for a workflow. The catalog keeps the first code of a version."""
        return super().definition(RELEASES[0] if workflow in self._code else workflow)

    async def _start_node(self):
        previous = self.workflows[1]
        if self.node is not None:
            others = [each for each in self._code if each is not previous]
            self.workflows[1] = self._releases.choice(others)
        try:
            await super()._start_node()
        except DefinitionRefused as error:
            if not self.rolls_back(error):
                raise
            self.workflows[1] = previous
            await super()._start_node()

    def rolls_back(self, error):
        """Return whether a start was refused for a reason that these edits allow, or for a hidden one.

        If no owner has the earlier code, nothing shows that a run was about to fail on that too. Version 2 has no
        ``since``, so a run that has moved from it has recorded no compensations.
        """
        reasons = [line for line in str(error).splitlines() if "would not continue" in line]
        is_hidden = self.story.get("encrypted")
        allowed = ["would fail at once"]
        moves = self.record.accepted(None, "migrate", "retry", "fork")
        if any(each.action.get("version") == 1 for each in moves):
            allowed.append("has recorded no compensation")
        return bool(reasons) and all(
            is_hidden or any(text in each for text in allowed) for each in reasons
        )


class EditingClusterPlayer(EditingPlayer, ClusterPlayer):
    """Only the nodes that restart get the other release."""

    def __init__(self, story, stage):
        super().__init__(story, stage)
        stage.rolls_back = self.rolls_back
