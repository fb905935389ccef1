"""Streams: a run's stream has what its own attempts emitted, once, and all of it for each step that has a result."""

from __future__ import annotations

from raftoral.replay import history as h
from tests.harness.runs.reading import split_item_id
from tests.harness.runs.services import Word


def _by_source(items):
    """Return the words of each step or part, as a reader has them that resets a source at its first item."""
    texts = {}
    for item in items:
        if item.first:
            texts[item.source] = []
        texts.setdefault(item.source, []).append(Word.parse(item.value))
    return texts


def items_say_where_they_come_from(record):
    """Each item was emitted in its run, by the step, part and attempt that it names. A retry keeps a step's source."""
    for run, items in record.streams.items():
        sources = {}
        may_restart = any(each.completed or not each.events for each in record.histories[run][:-1])
        for item in record.tally.judged(items):
            word = Word.parse(item.value)
            call, step = record.services.calls[word.call], item.source.partition("/")[2]
            actual = run, step, item.attempt, item.first
            if actual != (call.run, word.step, call.attempt, word.moment != "end"):
                yield "agreement/an item differs from what was emitted", f"{run} {item} {call}"
            if sources.setdefault(step, item.source) != item.source and not may_restart:
                yield "agreement/a step has two sources", f"{run} {item} {sources[step]}"


def items_arrive_once(record):
    """No story reaches a limit, so the ids count the items and none is missed."""
    for run, items in record.tally.judged(record.streams.items()):
        numbers = [split_item_id(item.id)[1] - item.missed for item in items]
        if numbers != [*range(1, len({item.value for item in items}) + 1)]:
            yield "accounting/a stream repeats or misses an item", f"{run} {items}"


def attempts_do_not_mix(record):
    """An attempt that is over emits nothing, so no item follows the first one of a later attempt."""
    for run, items in record.streams.items():
        for source, words in record.tally.judged(_by_source(items).items()):
            if len({word.call for word in words}) > 1:
                yield "accounting/an attempt emits after its successor", f"{run} {source} {words}"


def results_follow_their_items(record):
    """A step or a part that has a result has all items of its last attempt."""
    calls = record.services.calls
    for run, items in record.streams.items():
        emitting = {call.path for call in calls if call.run == run and "emits" in call.options}
        texts = {}
        for source, words in _by_source(items).items():
            part = source.rpartition("/")[2] if words[0].moment == "part" else ""
            texts[calls[words[0].call].path, part] = [word.moment for word in words]
        history = record.histories[run][-1]
        wanted = {
            (each.path, ""): ["start", "end"] for each in history.of(h.ActivityEnded) if each.ok
        }
        wanted |= {(each.path, each.part): ["part"] for each in history.of(h.Remembered)}
        for (path, part), moments in wanted.items():
            # A fork may hold a part of a step that it finishes itself.
            is_judged = path in emitting and record.tally.judges(
                part_in_fork=part and run.startswith("f"),
                stated_result=not part
                and any(
                    (e.path, e.verdict) == (path, "done")
                    for each in record.histories[run]
                    for e in each.of(h.StepResolved)
                ),
            )
            if is_judged and texts.get((path, part)) != moments:
                yield "accounting/a result lacks its items", f"{run} {path} {part} {items}"


def readers_agree(record):
    """A reader that reconnects after each item gets the stored items, up to the run's first end."""
    if not (stored := record.streams.get("r0")):
        return
    record.tally.judges()
    mark = split_item_id(stored[0].id)[0]
    read = [item for item in record.streamed if item.id.startswith(mark)]
    is_done = any(each.outcome == "ok" for each in record.accepted("r0", "stream"))
    ends_once = all(each.continued for each in record.histories["r0"][:-1])
    if read != stored[: len(stored) if is_done and ends_once else len(read)]:
        yield "agreement/a live reader differs from the stream", f"{read} {stored}"


LAWS = (
    items_say_where_they_come_from,
    items_arrive_once,
    attempts_do_not_mix,
    results_follow_their_items,
    readers_agree,
)
