"""The pages that are written from the code, and are kept in docs/ so that the wheel has them; see `make rewrite`."""

from raftoral import codec, ids
from raftoral.interface.operations import arguments, start_batches
from raftoral.lang import parse
from raftoral.lint.codes import explanations
from raftoral.machines.cluster import management
from raftoral.machines.runs import mail
from raftoral.machines.schedules import schedules
from raftoral.machines.starts import starting
from raftoral.machines.topics import hubs
from raftoral.replay import history, keys, topic_ids
from raftoral.replay.effects import queues
from raftoral.runtime.config import GROUPS
from raftoral.runtime.execution.activities import processes
from raftoral.runtime.settings import SETTINGS
from raftoral.values import limits

_NOTICE = "<!-- Written by tests/docs/generated.py; run `make rewrite`. -->"


def _size(count):
    return f"{count >> 20} MiB" if count >= 1 << 20 else f"{count >> 10} KiB"


def _table(header, rows):
    lines = (header, ("---",) * len(header), *rows)
    cells = ((f"{each:,}" if isinstance(each, int) else each for each in line) for line in lines)
    return "\n".join(f"| {' | '.join(line)} |" for line in cells)


def limits_page():
    """Yield the paragraphs about limits and defaults."""
    yield "# Limits and defaults"
    yield _NOTICE
    yield "Each limit links to its exact rule, which says what happens above it."
    values, full = "[values](values.md)", "[continue as new](generations.md)"
    header = "limit", "maximum", "rule"
    yield "## Payload size limits"
    yield _table(header, [
        ("an input, a result, a message, or all arguments of a step", _size(limits.LARGE_BYTES_MAX), values),
        ("levels of nesting in a value", codec.VALUE_DEPTH_MAX, values),
        ("items in one list or map", codec.ITEMS_MAX, values),
        (f"items in a value above {_size(limits.VALUE_BYTES_MAX)}", limits.LARGE_ITEMS_MAX, values),
        ("items in a step's arguments of that size", limits.ARGUMENT_ITEMS_MAX, values),
    ])  # fmt: skip
    yield "## History size and other limits of a run"
    yield _table(header, [
        ("events in a history", history.HISTORY_EVENTS_MAX, full),
        ("bytes in a history", _size(history.LARGE_HISTORY_BYTES_MAX), full),
        ("branches that run at once", history.BRANCHES_MAX, "[parallel work](../write/parallel.md)"),
        ("unread signals, or updates, of one name", mail.MAILBOX_MAX, "[messages](messages.md)"),
        ("labels", arguments.LABELS_MAX, "[filters](filters.md)"),
        ("characters in a run's id", ids.ID_LENGTH_MAX, "[runs](runs.md)"),
        ("characters in a step's name", keys.KEY_LENGTH_MAX, "[workflows](workflows.md)"),
        ("characters in your own idempotency key", keys.IDEMPOTENCY_KEY_LENGTH_MAX, "[retry](retry.md)"),
    ])  # fmt: skip
    yield "## Limits of a topic"
    topics = "[topics](topics.md#limits)"
    yield _table(header, [
        ("characters of a key", topic_ids.PUBLISHED_KEY_LENGTH_MAX, topics),
        ("an event", _size(topic_ids.EVENT_BYTES_MAX), topics),
        ("events that a key keeps for later subscribers", hubs.KEPT_EVENTS_MAX, topics),
        ("bytes of those events", _size(hubs.KEPT_BYTES_MAX), topics),
        ("subscribers of a key", hubs.SUBSCRIBERS_MAX, topics),
    ])  # fmt: skip
    yield "## Limits of a cluster"
    yield _table(header, [
        ("live runs in one execution group", starting.LIVE_RUNS_MAX, "[clusters](cluster.md)"),
        (f"execution groups, of which a new cluster has {GROUPS}", management.GROUPS_MAX, "[clusters](cluster.md)"),
        ("starts in one request to `/v1/starts`", start_batches.STARTS_MAX, "[many starts](runs.md#start-many-runs)"),
        ("schedules in one group", schedules.SCHEDULES_MAX, "[schedules](schedules.md)"),
        ("missed runs that a schedule catches up", schedules.MISSED_MAX, "[schedules](schedules.md)"),
        ("the `rate` of a queue", queues.RATE_MAX, "[queues](queues.md)"),
        ("tokens in a `.rwf` program, with its imports", parse.TOKENS_MAX, "[the language](../../grammar/README.md)"),
        ("its text", _size(parse.TEXT_BYTES_MAX), "[the language](../../grammar/README.md)"),
    ])  # fmt: skip
    yield "## Default timeouts, retention and other settings"
    yield (
        "A step has no timeout by default, and a run has no time limit. "
        "[Retries](failures.md#default-retry-policy) have their own defaults. "
        f"An idle activity process is kept for {processes.IDLE_S:g} s. In this table, a bare duration is in seconds."
    )
    rows = [
        (f"`{each.option}`", f"`{each.default}`", each.help.replace("|", "/"))
        for each in SETTINGS
        if each.default
    ]
    yield _table(("setting", "default", "meaning"), rows)


def lint_codes_page():
    """Yield the paragraphs about the codes of `raftoral lint`."""
    yield "# Lint codes"
    yield _NOTICE
    yield (
        "`raftoral lint` and a starting node check that Python workflows are deterministic. "
        "`raftoral explain CODE` prints these texts, and also those of the `.rwf` codes. "
        "To accept a finding, write `# raftoral: allow CODE because ...` at its line."
    )
    severities = {
        "error": "An error.",
        "warning": "A warning.",
        "run": "Raised while the code runs.",
    }
    for each in explanations().values():
        yield f"## {each.code}: {each.title}"
        yield f"{severities[each.severity]} {each.why}"
        for word, code in (("Wrong", each.wrong), ("Right", each.right)):
            yield f"{word}:\n\n<!-- not run: the tests of the lint check it -->\n```python\n{code}\n```"


PAGES = {"docs/reference/limits.md": limits_page, "docs/reference/lint-codes.md": lint_codes_page}


def text_of(page):
    """Return the text that a page must have."""
    return "\n\n".join(PAGES[page]()) + "\n"
