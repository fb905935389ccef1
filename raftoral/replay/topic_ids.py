"""The names and ids that topics store.

A *topic* delivers events to runs by a business key. A carrier publishes that the container MSCU123 has moved, and each
run that has subscribed to this key gets the event as a signal. Each key has one built-in run, its *hub*, which keeps
the events and the subscribers:

    the topic, and its signal                moved
    the hubs' workflow                       topic.moved
    the hub of one key                       topic.moved:MSCU123
    an event's id in a subscriber's mailbox  topic:HUB:EVENT, with a digest of the hub and one of the event

An *outbox* is a table in the application's database, through which a transaction can publish an event.

Besides building and parsing these names, this module keeps users' own workflows and runs from taking them.

These names are not in `raftoral.replay.effects.topics`, because the checker of `.rwf`, Raftoral's own workflow
language, needs them without importing the effects.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final
from urllib.parse import quote, unquote

from raftoral.convert import to_plain
from raftoral.errors import InvalidInput, UnknownDefinition

PREFIX: Final = "topic."

EVENT: Final = "event"
"""The signal that publishes an event to a hub, and starts the hub if it does not exist."""
SUBSCRIBE, UNSUBSCRIBE = "subscribe", "unsubscribe"
"""The names of a subscriber's steps on a hub."""
EXPIRE: Final = "expire"
"""The name of the step by which a hub has its Raft group drop the old events.

The step has the form of a message to another run, with `PREFIX` in place of a run's id. Its full name also says how
long the topic keeps events (``keep``), in milliseconds: ``expire 604800000``.
"""
MUST_READ: Final = " must_read"
"""Ends that name if the topic reports events that expire unread: ``expire 604800000 must_read``."""

DELIVERED: Final = "topic:"
"""The start of an event's id in the mailbox of a subscriber."""

EVENT_BYTES_MAX: Final = 256 * 1024
KEY_LENGTH_MAX: Final = 128
"""If an escaped key is longer, the id of its hub has only the start of the key, and a digest."""
PUBLISHED_KEY_LENGTH_MAX: Final = 4_096

_NAME_LENGTH_MAX: Final = 60
_NAME: Final = r"[\w-]+(?:\.[\w-]+)*"


def check_name(name: object) -> str:
    """Return the name of a topic, or raise `InvalidInput`."""
    if not (isinstance(name, str) and len(name) <= _NAME_LENGTH_MAX and re.fullmatch(_NAME, name)):
        raise InvalidInput(
            f"{name!r:.60} cannot name a topic: use up to {_NAME_LENGTH_MAX} letters, digits, '_', '-' and inner "
            "dots, as in 'payment.settled'"
        )
    return name


def key_text(key: object) -> str:
    """Return a key as a text, or raise `InvalidInput`. The number 7 and the text "7" are one key."""
    plain = to_plain(key)  # A UUID is a text then, and a member of an enum its value.
    if isinstance(plain, bool) or not isinstance(plain, str | int) or plain == "":
        raise InvalidInput(
            f"the key of an event is a text that is not empty, an integer or a UUID, not {key!r:.60}"
        )
    return str(plain)


def published_key(key: object) -> str:
    """Like `key_text`, but also refuse a key above `PUBLISHED_KEY_LENGTH_MAX`.

    Subscribing has no such limit, since a replay must accept whatever key a stored run has used.
    """
    if len(text := key_text(key)) > PUBLISHED_KEY_LENGTH_MAX:
        raise InvalidInput(
            f"the key of an event has at most {PUBLISHED_KEY_LENGTH_MAX:,} characters, not {len(text):,}; use an "
            "id or a hash as the key"
        )
    return text


def hub_id(topic: str, key: object) -> str:
    """Return the id of a key's hub. Different keys have different ids."""
    # Escaping removes `/`, which marks the id of a child, and `#`, so that no whole key looks like a shortened one.
    text = quote(key_text(key), safe=":@+=, ", errors="surrogatepass")
    if len(text) > KEY_LENGTH_MAX:
        digest = sha256(text.encode()).hexdigest()[:32]
        text = f"{text[: KEY_LENGTH_MAX - len(digest) - 1]}#{digest}"
    return f"{PREFIX}{check_name(topic)}:{text}"


def is_hub_id(run_id: str) -> bool:
    """Return whether an id has the form that is reserved for hubs."""
    if not run_id.startswith(PREFIX):
        return False
    # A child's id has a slash, and a scheduled run's is `SCHEDULE@TIME`, whose time has colons too.
    is_child, is_scheduled = "/" in run_id, "@" in workflow_of(run_id)
    return ":" in run_id and not (is_child or is_scheduled)


def is_hub(run_id: str, workflow: str) -> bool:
    """Return whether a run is a hub. Before release 2.0, a user's run could have the id of one."""
    return is_hub_id(run_id) and workflow == workflow_of(run_id)


def is_subscription(verb: str, target: str, name: str) -> bool:
    """Return whether a message to the run ``target`` is a `Subscribe` or an `Unsubscribe`."""
    # `Subscribe` and `Unsubscribe` are the steps that a workflow yields. Each is recorded as a signal to the hub.
    # ``verb`` is the kind of the message, and ``name`` the signal's name.
    return name in (SUBSCRIBE, UNSUBSCRIBE) and verb == "signal" and is_hub_id(target)


def workflow_of(hub: str) -> str:
    """Return the workflow of a hub."""
    return hub.partition(":")[0]


def topic_of(hub: str) -> str:
    """Return the topic of a hub, which is also the name of its events' signal."""
    return workflow_of(hub).removeprefix(PREFIX)


def key_of(hub: str) -> str:
    """Return the key of a hub, for people. A long one stays shortened."""
    return unquote(hub.partition(":")[2])


def event_id(given: str) -> str:
    """Return the stored form of the id by which a publisher deduplicates an event: a digest of 32 digits.

    An outbox's row stores the same form, so an event counts once even if it is sent both directly and through an
    outbox.
    """
    return sha256(given.encode()).hexdigest()[:32]


def with_time(stored_id: str, written_at: int) -> str:
    """Return the id under which an outbox delivers an event, so that its hub learns when the row was written."""
    return f"~written:{written_at}:{stored_id}"


def split_time(signal_id: str) -> tuple[str, int]:
    """Reverse `with_time`: return the stored id and the time. Any other id is returned as it is, with the time 0."""
    found = re.fullmatch("~written:(?P<time>[0-9]{1,15}):(?P<id>.+)", signal_id)
    return (found["id"], int(found["time"])) if found else (signal_id, 0)


def delivered_id(hub: str, stored_id: str) -> str:
    """Return the id of an event in a subscriber's mailbox.

    It includes the hub, because a run may subscribe to several keys whose events have equal ids.
    """
    # `event_id` serves here only as a hash function, and likewise in `origin_of`.
    return f"{origin_of(hub)}:{event_id(f'{hub}/{stored_id}')}"


def is_delivered_id(signal_id: str) -> bool:
    """Return whether a signal's id is a `delivered_id`. A sender's own id may have the same prefix."""
    return re.fullmatch(f"{DELIVERED}[0-9a-f]{{8}}:[0-9a-f]{{32}}", signal_id) is not None


def origin_of(hub: str) -> str:
    """Return the start of each `delivered_id` of a hub, such as ``topic:1a2b3c4d``."""
    return DELIVERED + event_id(hub)[:8]


def keep_in(step: str) -> int:
    """Return the milliseconds in the name of an `EXPIRE` step; 0 for any other name."""
    # For example, "expire 604800000 must_read" gives 604800000, which is seven days.
    found = re.fullmatch(f"{EXPIRE} ([0-9]{{1,17}})(?:{MUST_READ})?", step)
    return int(found[1]) if found else 0


def check_not_reserved(run_id: str, workflow: str) -> None:
    """Raise `InvalidInput` for a user's start that has the workflow of a topic, or the id of a hub."""
    if workflow.startswith(PREFIX):
        raise InvalidInput(
            f"workflow {workflow} is a topic, whose runs start by themselves; send its events with `publish`"
        )
    if is_hub_id(run_id):
        raise InvalidInput(
            f"ids of the form {PREFIX}NAME:KEY are reserved for topics; use another id than {run_id}"
        )


def unknown_topic_error(topic: str) -> UnknownDefinition:
    """Return the error for a topic that no application has declared."""
    return UnknownDefinition(
        f'there is no topic {topic}; declare it as `Topic("{topic}", TYPE)`, and pass that or its module to '
        "`Registry.of`"
    )


def reserved_name_problem(workflow: str) -> str:
    """Return why a user's workflow cannot have this name, or ""."""
    if not workflow.startswith(PREFIX):
        return ""
    return f"workflow {workflow}: names that start with `{PREFIX}` are reserved for topics; use another name"
