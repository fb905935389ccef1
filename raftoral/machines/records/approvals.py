"""The records of approvals, and a Raft group's index of the open ones.

order-7 waits for a manager to approve a refund. That `Approval` is a *callback*: a step that ends when its result comes
from outside (`raftoral.machines.runs.callbacks`). But the manager needs an inbox of the open requests of all runs,
which must not take a replay of each. So an approval also has these keys:

    r/order-7/y/<tag>          its `Record`
    r/order-7/z/<tag>          its request, which the inbox shows
    I/<since>order-7:<tag>     its entry in the group's index, oldest first, while it is open

The callback decides when the approval opens and ends. The record outlasts it by one *generation*, one history of the
run. So if the manager clicks twice, and the run has continued as new in between, the second decision is still
recognized as a repetition.

An approval is `OPEN` until it is `DECIDED`, has `TIMED_OUT`, or is `WITHDRAWN` because the run no longer waits for it.
"""

from __future__ import annotations

from hashlib import sha256
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import normalize_packed, pack_record, pack_value, strip_tags, unpack_record
from raftoral.errors import InvalidInput
from raftoral.ids import RunId
from raftoral.machines import keyspace
from raftoral.replay import history
from raftoral.replay.keys import without_decision

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.records.runs import Run
    from raftoral.values import Value

OPEN, DECIDED, TIMED_OUT, WITHDRAWN = "open", "decided", "timed out", "withdrawn"

RECORDS: Final = b"y/"
REQUESTS: Final = b"z/"
"""What follows ``r/order-7/`` in the keys above.

A request is kept until its approval is decided or has timed out, or until its generation ends.
"""

TAG_LENGTH: Final = 16
SHOWN_MAX: Final = 100
"""How many open approvals the view of one run has."""


class Record(NamedTuple):
    """The approval whose callback is the step at ``path``.

    A callback is completed with a secret token, and ``tag`` is a short digest of that. The approval has been open
    ``since`` that time, and times out at ``due``, unless that is 0. ``by`` is who has decided it.
    """

    tag: str
    path: str
    workflow: str
    generation: int
    since: int
    due: int
    state: str = OPEN
    by: str = ""
    digests: Sequence[bytes] = ()
    """Digests of the decision, one for each form in which a repetition may come (`comparable`); empty before it."""

    @property
    def step(self) -> str:
        """The path of the `Approval`, such as ``review/refund`` if ``path`` is ``review/refund/~decision``."""
        return without_decision(self.path)

    @property
    def name(self) -> str:
        """The name that the code has given the `Approval`: the last part of its path."""
        return self.step.rpartition("/")[2]


def tag_of(token_digest: bytes) -> str:
    """Return the tag of the approval whose token has this SHA-256."""
    return token_digest.hex()[:TAG_LENGTH]


def id_of(run_id: str, tag: str) -> str:
    """Return the id by which users know an approval."""
    return f"{run_id}:{tag}"


def id_for_token(run_id: str, token: str) -> str:
    """Return the id of the approval whose callback has this token."""
    return id_of(run_id, tag_of(sha256(token.encode()).digest()))


def parse_id(approval_id: str) -> tuple[RunId, str]:
    """Reverse `id_of`. Raises `InvalidInput`."""
    run_id, _, tag = approval_id.rpartition(":")
    if not run_id or len(tag) != TAG_LENGTH or not (tag.isascii() and tag.isalnum()):
        raise InvalidInput(
            f"{approval_id!r:.80} is not the id of an approval; `raftoral approvals` lists them"
        )
    return RunId(run_id), tag


def comparable(decision: Value) -> list[bytes]:
    """Return the two forms by which a repeated decision is recognized.

    One is the decision as it is. The other is its raw data without its classes, as a JSON client would send it.
    """
    packed = pack_value(decision)
    return [packed, normalize_packed(strip_tags(packed))]


def find(reader: Reader, run_id: RunId, tag: str) -> Record | None:
    """Return a record, whether or not its approval is open."""
    data = reader.get(_key(run_id, RECORDS, tag))
    return None if data is None else Record(*unpack_record(data))


def request_of(reader: Reader, run_id: RunId, tag: str) -> tuple[Value, int]:
    """Return the request of an open approval as it is stored, and its size."""
    data = reader.get(_key(run_id, REQUESTS, tag))
    assert data is not None, "an open approval has its request"
    event = history.decode(data)
    # The workflow records its request as a checkpoint, and `CellSet` is the event that sets one.
    assert isinstance(event, history.CellSet), "a request is stored as its event"
    return event.value, len(data)


def add(txn: Transaction, run: Run, new: Record, request: history.CellSet) -> None:
    """Store an approval and its request, and list it if it is open."""
    # Suppose that order-7 fails, and an operator retries it. That starts a new generation, which can open the approval
    # again with the same token, and so the same tag. It keeps its place in the inbox (`since`), and a manager who has
    # decided is not asked again.
    if (old := find(txn, run.id, new.tag)) is not None:
        has_decision = bool(old.digests)
        new = old._replace(
            generation=new.generation, due=new.due, state=DECIDED if has_decision else OPEN
        )
    txn.put(_key(run.id, REQUESTS, new.tag), history.encode(request, floats=True))
    put(txn, run.id, new)


def put(txn: Transaction, run_id: RunId, record: Record) -> None:
    """Store a record, and list it if it is open."""
    txn.put(_key(run_id, RECORDS, record.tag), pack_record([*record]))
    entry = _entry_key(record.since, id_of(run_id, record.tag))
    if record.state == OPEN:
        txn.put(entry, pack_record([record.workflow, record.name]))
    else:
        txn.delete(entry)
    # An approval is withdrawn when its callback is marked as abandoned, as when its branch has lost a race against a
    # timer. That mark is removed if the code awaits the callback again. `set_state` then reopens the approval, and is
    # not given the request. So a withdrawn approval keeps it.
    if record.state in (DECIDED, TIMED_OUT):
        txn.delete(_key(run_id, REQUESTS, record.tag))


def set_state(txn: Transaction, run_id: RunId, token_digest: bytes, state: str) -> None:
    """Give an approval the state of its callback, unless it is decided: a decision is final."""
    if (record := find(txn, run_id, tag_of(token_digest))) and record.state != DECIDED:
        put(txn, run_id, record._replace(state=state))


def withdraw_all(txn: Transaction, run_id: RunId) -> None:
    """Withdraw the open approvals of a run whose generation has ended."""
    for record in [*_with_request(txn, run_id)]:
        put(txn, run_id, record._replace(state=WITHDRAWN) if record.state == OPEN else record)
        txn.delete(_key(run_id, REQUESTS, record.tag))


def end_generation(txn: Transaction, run: Run) -> None:
    """Withdraw a run's open approvals, and forget those of the generations before the one that ends."""
    stored = [*txn.scan(keyspace.run_prefix(run.id) + RECORDS)]
    if stored:
        withdraw_all(txn, run.id)
    for key, data in stored:
        # ``run`` still has the generation that ends. Its records stay, so that a repeated decision is recognized.
        if Record(*unpack_record(data)).generation < run.generation:
            txn.delete(key)


def open_of(reader: Reader, run_id: RunId) -> list[Record]:
    """Return up to `SHOWN_MAX` open approvals of a run, oldest first."""
    found = (each for each in _with_request(reader, run_id) if each.state == OPEN)
    # The approvals come in the order of their tags. So if there are more, those shown need not be the oldest.
    return sorted(islice(found, SHOWN_MAX), key=lambda each: (each.since, each.path))


def listed(
    reader: Reader, workflow: str, name: str, after: tuple[int, str] | None
) -> Iterator[tuple[RunId, Record]]:
    """Yield a group's open approvals by their age and id. An empty ``workflow`` or ``name`` matches all.

    ``after`` is the ``since`` and the id of the last approval on the previous page.
    """
    # A zero byte at the end gives the first key after that entry.
    start = _entry_key(*after) + b"\0" if after else b""
    for key, data in reader.scan(keyspace.APPROVALS, start):
        its_workflow, its_name = unpack_record(data)
        if workflow in ("", its_workflow) and name in ("", its_name):
            run_id, tag = parse_id(_id_in_entry_key(key))
            record = find(reader, run_id, tag)
            assert record is not None, "the index refers to a missing approval"
            yield run_id, record


def _with_request(reader: Reader, run_id: RunId) -> Iterator[Record]:
    """Yield the approvals of a run that still have their request: the open and the withdrawn ones."""
    prefix = keyspace.run_prefix(run_id) + REQUESTS
    tags = (key[len(prefix) :].decode() for key, _ in reader.scan(prefix))
    return filter(None, (find(reader, run_id, tag) for tag in tags))


def _key(run_id: RunId, section: bytes, tag: str) -> bytes:
    return keyspace.run_prefix(run_id) + section + tag.encode()


def _entry_key(since: int, approval_id: str) -> bytes:
    return keyspace.APPROVALS + keyspace.u64(since) + approval_id.encode()


def _id_in_entry_key(key: bytes) -> str:
    """Return the approval's id, which follows the eight bytes of ``since``."""
    return key[len(keyspace.APPROVALS) + 8 :].decode()
