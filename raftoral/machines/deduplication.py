"""Deduplicate user requests by id, so that each takes effect once even if a duplicate arrives late.

Setting a state is idempotent only until the next change:

    10:00:00   A client pauses order-7. The response is lost, so the client sends the request again.
    10:00:01   An operator resumes order-7.
    10:00:02   The second copy of the pause arrives. Applying it would undo the operator's request.

So each request carries an id chosen by the caller, and its result is stored with the run, schedule or queue that it
changed. A duplicate gets the stored result and changes nothing. A different request with a used id is refused, since a
success would claim an effect that it does not have.

An object's last 64 results are kept as ``[digest of the id, result, digest of the operation and its arguments]``. Old
records lack the last item.

The start of a run is deduplicated differently, by a digest in the run's own record. The last three functions build and
compare that digest.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol

from raftoral.codec import normalize_packed, pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.machines import commands
from raftoral.machines.base import is_refused, refused_result, value_of
from raftoral.machines.context import Refused
from raftoral.machines.records.runs import START_DIGEST_LENGTH
from raftoral.replay import sealed_texts

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.values import Value

REQUESTS_KEPT: Final = 64
"""How many results are kept per run or schedule. A duplicate of an older request counts as new."""

REQUEST_LENGTH_MAX: Final = 200

_RESULTS: Final = {
    "cancel": ("asked", "cancelling"),
    "terminate": ("terminated",),
    "skip": ("skipped",),
    "pause": ("paused",),
    "resume": ("running", "paused", "parked"),
    "pauseschedule": ("paused",),
    "resumeschedule": ("resumed",),
}
"""The possible results of each command. They tell commands apart in old records, which have no digest."""


class Request(Protocol):
    """A command that `apply_once` deduplicates. ``tag`` is the name of its kind, such as ``pause``."""

    tag: ClassVar[str]

    @property
    def request(self) -> str:
        """The caller's id; empty if there is none."""
        ...

    @property
    def compared(self) -> bool:
        """Whether to store a digest of the operation and its arguments. Commands of old releases lack this flag."""
        ...


def check_request(request: str) -> str:
    """Return ``request``, or raise `UsageError` if it is too long. An empty string means no id."""
    if len(request) > REQUEST_LENGTH_MAX:
        raise UsageError(f"the id of a request has at most {REQUEST_LENGTH_MAX} characters")
    return request


def apply_once(
    context: CommandContext,
    key: bytes,
    command: Request,
    arguments: Sequence[Value],
    change: Callable[[], Result],
) -> Result:
    """Call ``change`` and return its result, or return the stored result if the command's id was seen before.

    ``arguments`` are those that the caller chose. If the id was used for another operation or other arguments,
    the command is refused.

    Results are stored under ``key``. Refusals are stored too, so that the duplicate of a refused request cannot
    succeed later. Without an id, as in old logs, ``change`` is called every time.
    """
    request = command.request
    if not check_request(request):
        return change()
    digest, results = _digest_of(request), _records(context.txn, key)
    # `digest` stands for the request's id, and `content` for what it asks.
    content = _content(command, arguments)
    for seen_digest, seen_result, *seen_content in results:
        if seen_digest == digest:
            earlier: Result = seen_result
            # ``seen_content`` is empty in an old record, and then only the kind of result can be compared.
            may_be_same = not seen_content and _is_possible_result(command, earlier)
            if seen_content == [content] or may_be_same:
                return earlier
            raise Refused("run_conflict", reused_id_message(request))
    try:
        result = change()
    except Refused as refused:  # Raised before anything is changed.
        result = refused_result(refused.kind, str(refused))
    # An entry from an old release must store what it stored then, or the replicas would differ.
    record = [digest, result, content] if command.compared else [digest, result]
    context.txn.put(key, pack_record([*results, record][-REQUESTS_KEPT:]))
    return result


def arguments_of(command: Request) -> list[Value]:
    """Return the ``arguments`` for `apply_once`: the fields that the caller chose, such as a step and a reason."""
    # An encrypted reason has other bytes each time. `comparable` gives a form that two copies share.
    reason = sealed_texts.comparable(getattr(command, "reason", ""))
    match command:
        # An operator's decision (``verdict``) on a step. ``digest`` stands for the result that comes with it.
        case commands.ResolveStep():
            return [command.step, command.verdict, command.digest, reason]
        case commands.PauseSchedule():
            return [reason]
        case _:
            return [getattr(command, "step", ""), reason]


def content_of(command: Request) -> bytes:
    """Return the digest that `apply_once` stores of a command with its `arguments_of`."""
    return _content(command, arguments_of(command))


def result_of(reader: Reader, key: bytes, request: str, content: bytes) -> Result | None:
    """Return the stored result of the request with this id and this `content_of`, or None. It changes nothing."""
    # An old record has no content, and so never matches.
    wanted = [_digest_of(request), content]
    records = _records(reader, key)
    return next((result for seen, result, *rest in records if [seen, *rest] == wanted), None)


def _digest_of(request: str) -> bytes:
    return blake2b(request.encode(), digest_size=16).digest()


def _content(command: Request, arguments: Sequence[Value]) -> bytes:
    """Return the digest of an operation and its arguments."""
    return blake2b(pack_record([command.tag, *arguments]), digest_size=8).digest()


def _records(reader: Reader, key: bytes) -> list[Any]:
    stored = reader.get(key)
    return [] if stored is None else unpack_record(stored)


def _is_possible_result(command: Request, result: Result) -> bool:
    """Return whether a stored result can be that of this kind of command."""
    # Any command can be refused, and nothing is known of a kind that is not listed.
    if is_refused(result) or command.tag not in _RESULTS:
        return True
    return value_of(result) in _RESULTS[command.tag]


def reused_id_message(request: str) -> str:
    """Return the message that refuses a request whose id belongs to a different one."""
    return (
        f"the request id {request} was already used for another operation or other arguments; "
        "use a new id for a new request"
    )


# ------------------------------------------------------------------ starts
# A start is not deduplicated by `apply_once`. Its id and this digest are stored in the record of the run itself.
def start_digest(options: Sequence[Value], given: bytes) -> str:
    """Return `StartRun.sent`: a digest of the caller's ``options``, then one of the packed input ``given``."""
    # The result has 32 hexadecimal digits: two halves of eight bytes each.
    size = START_DIGEST_LENGTH // 4
    # `normalize_packed` gives the form of a packed value in which it is compared.
    halves = pack_record(options), normalize_packed(given)
    return "".join([blake2b(each, digest_size=size).hexdigest() for each in halves])


def input_digest(sent: str) -> str:
    """Return the part of a `start_digest` that covers the input."""
    return sent[START_DIGEST_LENGTH // 2 :]


def is_same_start(stored: str, sent: str, *, same_input: bool) -> bool:
    """Return whether two `start_digest` results describe one request. ``same_input``: the validated inputs match.

    The input may match as sent or as validated: validation can add a random default, and two clients can spell one
    value differently.
    """
    # A start of an older release has no digest.
    if not (stored and sent):
        return same_input
    half = START_DIGEST_LENGTH // 2
    return stored[:half] == sent[:half] and (same_input or stored == sent)
