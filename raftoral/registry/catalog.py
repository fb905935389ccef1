"""Which definitions are deployed: the rules of deploying, over the ordered keys of group 0.

Versions of a workflow only grow, and the code of one never changes. New runs take the newest version that is
*active*. A Python version is a *draft* until enough nodes have its code. One that is *retiring* takes no new runs, and its runs go on; so going back to version 1 is to retire
version 2. One that is *removed* has no code any more, but its number is never given to other code.

A correction (`amend`) adds a *revision* to a version. The earlier revisions of a `.rwf` version are kept, because runs
stay on them until their owners have compared them with the new code, and histories are shown with them.

Pure state: no clock, no I/O. A refusal is a value, since every node must end in the same state.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias, get_args
from zlib import crc32

from raftoral.codec import pack_record, trimmed, unpack_record
from raftoral.errors import CorruptionError, UsageError
from raftoral.registry.canary import Limit, Outcomes, Rollback
from raftoral.registry.definition import (
    KINDS,
    SOURCE_BYTES_MAX,
    Definition,
    Interface,
    changes,
    with_models,
)
from raftoral.replay.effects import check_key

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.kv import Reader, Transaction

PREFIXES: Final = (b"d/", b"s/", b"r/")
"""All keys of the registry begin with one of these."""

VERSION_MAX: Final = 2**31 - 1
NOTE_LENGTH_MAX: Final = 1_000
CHECK_LENGTH_MAX: Final = 2_000

State: TypeAlias = Literal["draft", "active", "retiring", "removed"]
STATES: Final[tuple[str, ...]] = get_args(State)
DRAFT: Final = "draft"
ACTIVE: Final = "active"
RETIRING: Final = "retiring"
REMOVED: Final = "removed"


class Standing(NamedTuple):
    """What a version is now, since when (milliseconds since 1970), and who said so.

    ``percent`` of the new runs take it while it is active; the others take the active version before it.
    ``meaning_hash`` is kept of a removed version, so that nothing else gets its number. ``check`` is what
    came of replaying runs on it before it was deployed. ``limit`` and ``rollback`` are empty, or the fields of
    those types of `raftoral.registry.canary`.
    """

    state: State = ACTIVE
    at: int = 0
    by: str = ""
    note: str = ""
    percent: int = 100
    meaning_hash: str = ""
    check: str = ""
    limit: Sequence[int] = ()
    rollback: Sequence[int] = ()


_decoded: Final = lru_cache(16)(Definition.decode)
"""Each start reads a definition."""


def _key(name: str, version: int, kind: bytes = b"d") -> bytes:
    """Return the key of a version's definition, with ``s`` of its standing, with ``r`` of its revisions."""
    return kind + b"/" + name.encode() + b"/" + version.to_bytes(4, "big")


def find(reader: Reader, name: str, version: int) -> Definition | None:
    """Return that version of ``name``, or None."""
    if not 0 < version < 2**32:
        return None
    data = reader.get(_key(name, version))
    return None if data is None else _decoded(data)


def revision(reader: Reader, name: str, version: int, meaning_hash: str) -> Definition | None:
    """Return the code for a run that is pinned to this meaning: its own revision if that is kept, else the newest."""
    newest = find(reader, name, version)
    if newest is None or newest.meaning_hash == meaning_hash:
        return newest
    data = reader.get(_key(name, version, b"r") + meaning_hash.encode())
    return newest if data is None else Definition.decode(data)


def standing(reader: Reader, name: str, version: int) -> Standing:
    """Return how a version stands. What was deployed by an older release is active."""
    data = reader.get(_key(name, version, b"s")) if 0 <= version < 2**32 else None
    return Standing(*unpack_record(data)) if data is not None else Standing()


def for_new_runs(reader: Reader, name: str, run_id: str = "") -> Definition | None:
    """Return the version that a new run takes: the newest active one, or None.

    If that takes a share of the runs, the id decides, so that the same start gets the same version.
    """
    found = None
    for version, data in _versions(reader, name):
        now = standing(reader, name, version)
        if now.state == ACTIVE:
            found = data
            if crc32(run_id.encode()) % 100 < now.percent:
                break
    return None if found is None else _decoded(found)


def shares(reader: Reader, name: str) -> dict[int, int]:
    """Return what percentage of the new runs `for_new_runs` gives each active version, the newest first."""
    found, taken = {}, 0
    for version, _ in _versions(reader, name):
        if (now := standing(reader, name, version)).state == ACTIVE:
            found[version] = max(now.percent - taken, 0)
            taken += found[version]
    if found:
        found[min(found)] += 100 - taken
    return found


def canary_of(reader: Reader, name: str) -> int | None:
    """Return the newest version that is active or was rolled back, or None."""
    for version, _ in _versions(reader, name):
        if (now := standing(reader, name, version)).state == ACTIVE or now.rollback:
            return version
    return None


def baseline(reader: Reader, name: str, version: int) -> int:
    """Return the older version to compare one with: that with the largest share, else the newest; or 0."""
    taken = shares(reader, name)
    older = [each for each, _ in _versions(reader, name) if each < version]
    return max(older, key=lambda each: (taken.get(each, -1), each), default=0)


def limited(reader: Reader) -> list[tuple[str, int]]:
    """Return name and number of the active versions that have a failure limit."""
    return [
        (key[2:-5].decode(), int.from_bytes(key[-4:], "big"))
        for key, data in reader.scan(b"s/")
        if (now := Standing(*unpack_record(data))).state == ACTIVE and now.limit
    ]


def rolled_back(reader: Reader) -> Iterator[Definition]:
    """Yield each version that the cluster rolled back, unless a newer one was deployed since."""
    for key, data in reader.scan(b"s/"):
        name, version = key[2:-5].decode(), int.from_bytes(key[-4:], "big")
        if Standing(*unpack_record(data)).rollback and version == _newest(reader, name):
            yield from filter(None, [find(reader, name, version)])


def roll_back(
    txn: Transaction, name: str, version: int, since: int, seen: Outcomes, at: int
) -> bool:
    """Retire a canary if its share is still the one set at ``since``, and an older version is active."""
    now = standing(txn, name, version)
    if (now.state, now.at) != (ACTIVE, since) or not now.limit:
        return False
    if not _has_older(txn, name, version):
        return False
    rollback = [*Rollback(since, *seen)]
    _put_standing(txn, name, version, Standing(RETIRING, at, limit=now.limit, rollback=rollback))
    return True


def _has_older(reader: Reader, name: str, version: int) -> bool:
    return any(each < version for each in shares(reader, name))


def _bad_share(new: Standing) -> str:
    """Return why a version cannot have this share and limit; empty if it can."""
    if not 0 <= new.percent <= 100:
        return f"a share is 0 to 100 percent, not {new.percent}"
    if new.limit and not (len(new.limit) == 2 and Limit(*new.limit).is_valid):
        return "a failure limit is below 100 percent, and applies from at least one run"
    if new.limit and new.percent == 100:
        return "a failure limit needs a share below 100 percent, to compare with the version before"
    return ""


def _versions(reader: Reader, name: str) -> Iterator[tuple[int, bytes]]:
    """Yield each version of a workflow that has its code, the newest first."""
    for key, data in reader.scan(b"d/" + name.encode() + b"/", reverse=True):
        yield int.from_bytes(key[-4:], "big"), data


def names(reader: Reader) -> list[str]:
    """Return the names of the deployed workflows, without decoding a definition."""
    return [*dict.fromkeys(key.split(b"/")[1].decode() for key, _ in reader.scan(b"d/"))]


def all_definitions(reader: Reader) -> Iterator[Definition]:
    """Yield every definition, by name and version."""
    for _, data in reader.scan(b"d/"):
        yield Definition.decode(data)


def add(txn: Transaction, new: Definition, begins: Standing) -> tuple[bool, str]:
    """Deploy ``new``; return whether it was added, and why it was refused (empty if it was not).

    The same meaning under the same version is no change; another meaning is refused, and so is a
    version below the newest, since versions only grow.
    """
    refusal = _refusal(txn, new)
    if refusal or find(txn, new.name, new.version) is not None:
        return False, refusal
    txn.put(_key(new.name, new.version), new.encode())
    _put_standing(txn, new.name, new.version, begins)
    return True, ""


def drafts(reader: Reader) -> list[Definition]:
    """Return the versions that wait for nodes with their code, by name and version."""
    found: list[Definition] = []
    for key, data in reader.scan(b"s/"):
        if Standing(*unpack_record(data)).state == DRAFT:
            name, version = key[2:-5].decode(), int.from_bytes(key[-4:], "big")
            found += filter(None, [find(reader, name, version)])
    return found


def in_use(reader: Reader) -> list[Definition]:
    """Return the versions that new runs take, and the drafts."""
    found: list[Definition] = []
    taken = ""
    for key, data in reader.scan(b"d/", reverse=True):
        name, version = key[2:-5].decode(), int.from_bytes(key[-4:], "big")
        now = standing(reader, name, version)
        if now.state == DRAFT or (now.state == ACTIVE and name != taken):
            found.append(Definition.decode(data))
            taken = name if now.state == ACTIVE and now.percent == 100 else taken
    return found


def enact(txn: Transaction, name: str, version: int, at: int) -> None:
    """Let new runs take a draft; any other version stays as it is."""
    now = standing(txn, name, version)
    if now.state == DRAFT:
        _put_standing(txn, name, version, now._replace(state=ACTIVE, at=at))


def _refusal(reader: Reader, new: Definition) -> str:
    """Return why a definition cannot be deployed; empty if it can, or is."""
    unfit = _unfit(new)
    if unfit:
        return unfit
    if find(reader, new.name, new.version) is not None:
        return conflict(reader, new)
    newest = _newest(reader, new.name)
    if new.version < newest:
        return (
            f"{new} is older than version {newest}, which is deployed. Versions only grow: "
            f"give it version {newest + 1}"
        )
    removed = standing(reader, new.name, new.version)
    if removed.state == REMOVED and removed.meaning_hash != new.meaning_hash:
        return f"{new} was removed and had other code; give it version {newest + 1}"
    return ""


def add_all(
    txn: Transaction,
    new: Sequence[Definition],
    checked_against: Sequence[str],
    begins: Standing,
    checks: Sequence[str] = (),
) -> tuple[list[Definition], str]:
    """Deploy all of ``new`` or nothing; return what was added, and why it was refused.

    ``checked_against`` has for each the meaning of the version that new runs took when it was compared with
    the runs, empty for none: if another one was deployed meanwhile, this has to be checked again. It is
    empty if nothing was compared. Python versions begin as drafts, since no node may have their code yet.
    The share and limit of ``begins`` go to those that have an older active version to take the other runs.
    """
    missing = [each for each in new if find(txn, each.name, each.version) is None]
    if refusal := _bad_share(begins):
        return [], refusal
    shared = [each for each in missing if begins.percent < 100 and shares(txn, each.name)]
    if missing and begins.percent < 100 and not shared:
        return [], (
            f"{missing[0]} cannot take a share of the new runs, since no older version is active to take "
            "the others; deploy it without a share"
        )
    for at, each in enumerate(new):
        refusal = _refusal(txn, each)
        if refusal:
            return [], refusal
        now = for_new_runs(txn, each.name)
        seen = checked_against[at] if checked_against else None
        if each in missing and seen not in (None, now.meaning_hash if now else ""):
            return [], (
                f"{now or each.name} was deployed while this was checked; check {each} against it: repeat the "
                "command"
            )
    for each in new:
        # The next deploy compares its models with these.
        if (known := find(txn, each.name, each.version)) and (
            kept := with_models(known, each)
        ) != known:
            txn.put(_key(each.name, each.version), kept.encode())
    found = dict(zip(new, checks, strict=False))
    for each in missing:
        state = DRAFT if each.kind == "python" else begins.state
        first = begins if each in shared else begins._replace(percent=100, limit=())
        add(txn, each, first._replace(state=state, check=found.get(each, "")[:CHECK_LENGTH_MAX]))
    return missing, ""


def _put_standing(txn: Transaction, name: str, version: int, now: Standing) -> None:
    key = _key(name, version, b"s")
    now = now._replace(check=now.check or standing(txn, name, version).check)
    if now == Standing():
        txn.delete(key)  # Release 0.2 writes none.
    else:
        txn.put(key, pack_record(trimmed(now)))


def stand(txn: Transaction, name: str, version: int, new: Standing) -> str:
    """Activate, retire or remove a version; return why that is refused (empty if it is done).

    To activate one for all runs retires the newer ones, or they would go on to take them. A version keeps its
    failure limit until it gets another one, or all runs.
    """
    definition = find(txn, name, version)
    old = standing(txn, name, version)
    if definition is None:
        if new.state == old.state == REMOVED:
            return ""
        return f"{name} has no version {version}"
    if new.state == DRAFT:
        return "a version is a draft only until nodes have its code; to stop new runs, retire it"
    if new.state == ACTIVE:
        if not 1 <= new.percent <= 100:
            return f"a share is 1 to 100 percent, not {new.percent}"
        if refusal := _bad_share(new):
            return refusal
        if new.percent < 100:
            new = new._replace(limit=new.limit or old.limit)
        others = [
            each
            for each, _ in _versions(txn, name)
            if each != version and standing(txn, name, each).state == ACTIVE
        ]
        if new.percent < 100 and (not others or max(others) > version):
            return (
                f"{definition} can take a share of the new runs only if it is the newest active version and "
                "an older one takes the others"
            )
        for each in others:
            if each > version:
                _put_standing(txn, name, each, new._replace(state=RETIRING))
    elif new.limit:
        return "only an active version has a failure limit"
    elif new.state == REMOVED:
        if old.state == ACTIVE:
            return f"{definition} takes new runs; retire it first"
        txn.delete(_key(name, version))
        for meaning in definition.amends:
            txn.delete(_key(name, version, b"r") + meaning.encode())
        new = new._replace(meaning_hash=definition.meaning_hash)
    _put_standing(txn, name, version, new)
    return ""


def amend(txn: Transaction, new: Definition, instead_of: str, *, keep: bool) -> tuple[bool, str]:
    """Put other code under a version that is deployed; return as `add` does.

    ``instead_of`` is the meaning that it had when the histories of its runs were compared with
    ``new``. With ``keep`` the old `.rwf` code stays as a revision; Python code is only in the processes.
    """
    unfit = _unfit(new)
    known = find(txn, new.name, new.version)
    if unfit or known is None:
        return False, unfit or f"{new} is not deployed, so there is nothing to amend"
    if known.meaning_hash == new.meaning_hash:
        return False, ""
    if known.meaning_hash != instead_of:
        return False, f"{new} was amended meanwhile; compare its runs with your code once more"
    if keep and known.kind == "rwf":
        txn.put(_key(new.name, new.version, b"r") + instead_of.encode(), known.encode())
    amended = replace(new, amends=(*known.amends, known.meaning_hash))
    txn.put(_key(new.name, new.version), amended.encode())
    return True, ""


def conflict(reader: Reader, new: Definition) -> str:
    """Return why ``new`` is not what is deployed under its version; empty if it is, or nothing is."""
    known = find(reader, new.name, new.version)
    if known is None or known.meaning_hash == new.meaning_hash:
        return ""
    return difference(known, new, _newest(reader, new.name))


def parameters_of(definition: Definition) -> tuple[str, ...]:
    """Return the names of a workflow's parameters, in their order."""
    if definition.kind == "python":
        return Interface.of(definition).parameters
    from raftoral.lang.compile import interface  # Late: clients seldom need the language.

    return tuple(name for name, _ in interface(definition.ir).inputs)


def difference(known: Definition, new: Definition, newest: int) -> str:
    """Return `conflict` for the ``known`` code of a workflow whose last version is ``newest``."""
    if known.meaning_hash == new.meaning_hash:
        return ""
    other = f"another meaning ({known.meaning_hash[:12]}, this is {new.meaning_hash[:12]})"
    if known.kind == new.kind == "python":
        changed = changes(known, new)
        if not changed:
            return ""
        other = f"another {changed}"
    return (
        f"{new} is deployed with {other}. Make this version {newest + 1}, or restore "
        "what was deployed; `raftoral amend` puts a correction in its place, and `Node(dev=True)` each edit"
    )


def _unfit(new: Definition) -> str:
    """Return why no definition can look like this; empty if it can."""
    try:
        for part in new.name.split("."):
            check_key(part)
    except UsageError as error:
        return f"the name of a workflow is made of steps' names and dots: {error}"
    if not 0 < new.version <= VERSION_MAX:
        return f"a version is 1 to {VERSION_MAX:,}, not {new.version}"
    if new.kind not in KINDS:
        return f"a definition is rwf or python, not {new.kind!r:.20}"
    if new.kind == "python":
        try:
            Interface.of(new)
        except CorruptionError as error:
            return str(error)
    if len(new.source.encode()) > SOURCE_BYTES_MAX:
        return f"the source of a definition takes at most {SOURCE_BYTES_MAX:,} bytes"
    return ""


def _newest(reader: Reader, name: str) -> int:
    """Return the highest version that has its code, 0 if there is none."""
    return next((version for version, _ in _versions(reader, name)), 0)
