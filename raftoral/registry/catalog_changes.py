"""The rules for changing the catalog of workflow versions: deploy, activate, retire, remove and amend.

Version 1 of `order` is deployed, and has live runs. Someone edits its code, and deploys it as version 1 again. Those
runs would replay on code that did not write their histories. So `add` refuses that, as it refuses a new version below
the newest. Only `amend` replaces a version's code, and the old code becomes an earlier *revision*. A definition's
*meaning hash* identifies its code, which is a Python function or a program in the `.rwf` language.

A version's `Standing` has its state (`raftoral.registry.catalog`):

    draft      a Python version whose code is not yet on enough nodes; `enact` makes it active
    active     new runs may start on it
    retiring   existing runs continue, but no new runs start
    removed    the code is deleted, but the number is never reused for different code

An active version's *share* is its percentage of new runs. A *canary* is a version with a partial share, which
`roll_back` retires if it has exceeded its failure limit.

This code runs in the replicated ``apply``, so it uses no clock and no I/O. Refusals are returned rather than
raised, because every node must reach the same state.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, trim_defaults, unpack_record
from raftoral.errors import CorruptionError, UsageError
from raftoral.registry import catalog
from raftoral.registry.canary import Limit, Outcomes, Rollback
from raftoral.registry.catalog import ACTIVE, DRAFT, REMOVED, RETIRING, VERSION_MAX, Standing
from raftoral.registry.definition import (
    KINDS,
    SOURCE_BYTES_MAX,
    Definition,
    Interface,
    describe_changes,
    with_models,
)
from raftoral.replay.effects import check_key

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.kv import Reader, Transaction

CHECK_LENGTH_MAX: Final = 2_000
"""How many characters of a replay check's summary are stored."""
_STATE: Final = b"s"
_REVISION: Final = b"r"
"""The kinds of key that a version has besides that of its definition."""


def roll_back(
    txn: Transaction, name: str, version: int, since: int, outcomes: Outcomes, at: int
) -> bool:
    """Retire a canary and return True, unless its state changed after ``since`` or no older version is active.

    ``since`` is when the judged state was set, ``outcomes`` counts the runs since then, and ``at`` is the current
    time.
    """
    current = catalog.state_of(txn, name, version)
    # The judgement is outdated if someone has set the version's state or share since its runs were counted.
    if (current.state, current.at) != (ACTIVE, since) or not current.limit:
        return False
    # No version would be left for new runs.
    if not _has_older(txn, name, version):
        return False
    rollback = [*Rollback(since, *outcomes)]
    _put_state(txn, name, version, Standing(RETIRING, at, limit=current.limit, rollback=rollback))
    return True


def set_back(txn: Transaction, now: int, by: int) -> None:
    """Move the states that were set after ``now`` back by ``by`` milliseconds, when the cluster's clock is set back.

    A canary counts only the runs since its state was set, so it would otherwise count none.
    """
    for key, data in [*txn.scan(_STATE + b"/")]:
        if (current := Standing(*unpack_record(data))).at > now:
            name, version = catalog.name_and_version(key)
            _put_state(txn, name, version, current._replace(at=current.at - by))


def _has_older(reader: Reader, name: str, version: int) -> bool:
    """Return whether a version older than ``version`` is active."""
    return any(each < version for each in catalog.shares(reader, name))


def _share_error(new: Standing) -> str:
    """Return why a share or its failure limit is invalid, or "" if both are valid."""
    if not 0 <= new.percent <= 100:
        return f"a share is 0 to 100 percent, not {new.percent}"
    if new.limit and not (len(new.limit) == 2 and Limit(*new.limit).is_valid):
        return "a failure limit is below 100 percent, and applies from at least one run"
    if new.limit and new.percent == 100:
        return "a failure limit needs a share below 100 percent, to compare with the version before"
    return ""


def add(txn: Transaction, new: Definition, initial: Standing) -> tuple[bool, str]:
    """Deploy ``new``. Return whether it was added, and the reason if it was refused.

    Deploying the same code again has no effect. Different code under a deployed version is refused, and so is a
    new version below the newest.
    """
    refusal = _refusal(txn, new)
    # Without a refusal, an existing version has the same code.
    if refusal or catalog.find(txn, new.name, new.version) is not None:
        return False, refusal
    txn.put(catalog.version_key(new.name, new.version), new.encode())
    _put_state(txn, new.name, new.version, initial)
    return True, ""


def enact(txn: Transaction, name: str, version: int, at: int) -> None:
    """Activate a draft. Has no effect on a version in any other state."""
    current = catalog.state_of(txn, name, version)
    if current.state == DRAFT:
        _put_state(txn, name, version, current._replace(state=ACTIVE, at=at))


def _refusal(reader: Reader, new: Definition) -> str:
    """Return why a definition cannot be deployed, or "" if it can be or already is."""
    invalid = _validation_error(new)
    if invalid:
        return invalid
    if catalog.find(reader, new.name, new.version) is not None:
        return conflict(reader, new)
    newest = catalog.newest_version(reader, new.name)
    if new.version < newest:
        return older_refusal(new, newest)
    removed = catalog.state_of(reader, new.name, new.version)
    if removed.state == REMOVED and removed.meaning_hash != new.meaning_hash:
        return f"{new} was removed and had different code; give it version {newest + 1}"
    return ""


def older_refusal(new: Definition, newest: int) -> str:
    """Return the refusal of a version below the ``newest`` one."""
    return (
        f"{new} is older than version {newest}, which is deployed. Versions only grow: "
        f"give it version {newest + 1}"
    )


def add_all(
    txn: Transaction,
    new: Sequence[Definition],
    checked_against: Sequence[str],
    initial: Standing,
    checks: Sequence[str] = (),
) -> tuple[list[Definition], str]:
    """Deploy all of ``new`` atomically. Return the added definitions, and the reason if the deploy was refused.

    A replay check runs recorded histories against the new code; ``checks`` holds its summary for each definition.
    ``checked_against`` holds, for each definition, the meaning hash of the version that received new runs at the
    time of the replay check ("" if there was none). If a different version was deployed since then, the deploy is
    refused and the check must be repeated. The sequence is empty if no check was run.

    Python versions start as drafts, because the nodes may not have their code yet. The share and limit in
    ``initial`` apply only to workflows that have an older active version to receive the other runs.
    """
    missing = [
        definition
        for definition in new
        if catalog.find(txn, definition.name, definition.version) is None
    ]
    if refusal := _share_error(initial):
        return [], refusal
    # A new version can have a partial share only if its workflow has an active version to take the other runs.
    canaries = [
        definition
        for definition in missing
        if initial.percent < 100 and catalog.shares(txn, definition.name)
    ]
    if missing and initial.percent < 100 and not canaries:
        return [], (
            f"{missing[0]} cannot take a share of the new runs, since no older version is active to take "
            "the others; deploy it without a share"
        )
    for index, definition in enumerate(new):
        refusal = _refusal(txn, definition)
        if refusal:
            return [], refusal
        checked = checked_against[index] if checked_against else None
        if definition in missing and (refusal := _outdated_check(txn, definition, checked)):
            return [], refusal
    for definition in new:
        _update_models(txn, definition)
    # `checks` may be empty.
    check_of = dict(zip(new, checks, strict=False))
    for definition in missing:
        state = DRAFT if definition.kind == "python" else initial.state
        first = initial if definition in canaries else initial._replace(percent=100, limit=())
        add(
            txn,
            definition,
            first._replace(state=state, check=check_of.get(definition, "")[:CHECK_LENGTH_MAX]),
        )
    return missing, ""


def _outdated_check(reader: Reader, new: Definition, checked_hash: str | None) -> str:
    """Return a refusal if the code that takes new runs has changed since the replay check of ``new``, or else "".

    ``checked_hash`` is that code's meaning hash at the check, or None if there was no check.
    """
    current = catalog.for_new_runs(reader, new.name)
    if checked_hash in (None, current.meaning_hash if current else ""):
        return ""
    return (
        f"{current or new.name} was deployed during this check; repeat the command to check "
        f"{new} against it"
    )


def _update_models(txn: Transaction, new: Definition) -> None:
    """If a version is deployed again, store the present fields of its *models*, the classes of its values.

    Those may change while the code stays the same, and the next deploy compares its own with the stored ones.
    """
    deployed = catalog.find(txn, new.name, new.version)
    if deployed and (updated := with_models(deployed, new)) != deployed:
        txn.put(catalog.version_key(new.name, new.version), updated.encode())


def _put_state(txn: Transaction, name: str, version: int, new: Standing) -> None:
    """Store a version's state. The stored replay check summary is kept unless ``new`` has one."""
    key = catalog.version_key(name, version, _STATE)
    new = new._replace(check=new.check or catalog.state_of(txn, name, version).check)
    if new == Standing():
        # The default state is stored as no key. Nodes of release 0.2 write none, and all nodes must hold the same data.
        txn.delete(key)
    else:
        txn.put(key, pack_record(trim_defaults(new)))


def set_state(txn: Transaction, name: str, version: int, new: Standing) -> str:
    """Activate, retire or remove a version. Return the reason if that is refused, otherwise "".

    Activating a version for all runs retires the newer versions, which would otherwise still receive the runs. A
    version keeps its failure limit until a new limit is set or its share reaches 100 percent.
    """
    definition = catalog.find(txn, name, version)
    old = catalog.state_of(txn, name, version)
    if definition is None:
        # Removing a version again is no error.
        if new.state == old.state == REMOVED:
            return ""
        return f"{name} has no version {version}"
    if new.state == DRAFT:
        return "a version is a draft only until nodes have its code; to stop new runs, retire it"
    if new.state == ACTIVE:
        return _activate(txn, definition, old, new)
    if new.limit:
        return "only an active version has a failure limit"
    if new.state == REMOVED:
        if old.state == ACTIVE:
            return f"{definition} takes new runs; retire it first"
        txn.delete(catalog.version_key(name, version))
        # `amends` has the meaning hashes of the version's earlier revisions.
        for meaning in definition.amends:
            txn.delete(catalog.version_key(name, version, _REVISION) + meaning.encode())
        new = new._replace(meaning_hash=definition.meaning_hash)
    _put_state(txn, name, version, new)
    return ""


def _activate(txn: Transaction, definition: Definition, old: Standing, new: Standing) -> str:
    """Do what `set_state` describes for an active version."""
    name, version = definition.name, definition.version
    if not 1 <= new.percent <= 100:
        return f"a share is 1 to 100 percent, not {new.percent}"
    if refusal := _share_error(new):
        return refusal
    if new.percent < 100:
        new = new._replace(limit=new.limit or old.limit)
    others = [
        other
        for other, _ in catalog.encoded_versions(txn, name)
        if other != version and catalog.state_of(txn, name, other).state == ACTIVE
    ]
    if new.percent < 100 and (not others or max(others) > version):
        return (
            f"{definition} can take a share of the new runs only if it is the newest active version and "
            "an older one takes the others"
        )
    for other in others:
        if other > version:
            _put_state(txn, name, other, new._replace(state=RETIRING))
    _put_state(txn, name, version, new)
    return ""


def amend(txn: Transaction, new: Definition, instead_of: str, *, keep: bool) -> tuple[bool, str]:
    """Replace the code of a deployed version. Returns the same as `add`.

    ``instead_of`` is the version's meaning hash at the time its runs' histories were checked against ``new``.
    With ``keep``, the old `.rwf` code is stored as a revision. It is false until all nodes have a release that does so.
    Python code gets no revisions, since it exists only in the nodes' processes.
    """
    invalid = _validation_error(new)
    deployed = catalog.find(txn, new.name, new.version)
    if invalid or deployed is None:
        return False, invalid or f"{new} is not deployed, so there is nothing to amend"
    if deployed.meaning_hash == new.meaning_hash:
        return False, ""
    if deployed.meaning_hash != instead_of:
        return False, f"{new} was amended during this check; repeat the command"
    if keep and deployed.kind == "rwf":
        txn.put(
            catalog.version_key(new.name, new.version, _REVISION) + instead_of.encode(),
            deployed.encode(),
        )
    amended = replace(new, amends=(*deployed.amends, deployed.meaning_hash))
    txn.put(catalog.version_key(new.name, new.version), amended.encode())
    return True, ""


def conflict(reader: Reader, new: Definition) -> str:
    """Return how ``new`` conflicts with the code deployed under its version, or "" if it does not."""
    deployed = catalog.find(reader, new.name, new.version)
    if deployed is None or deployed.meaning_hash == new.meaning_hash:
        return ""
    return difference(deployed, new, catalog.newest_version(reader, new.name))


def difference(deployed: Definition, new: Definition, newest: int) -> str:
    """Like `conflict`, given the ``deployed`` definition and the workflow's ``newest`` version."""
    if deployed.meaning_hash == new.meaning_hash:
        return ""
    detail = f"hash {deployed.meaning_hash[:12]}, this is {new.meaning_hash[:12]}"
    if deployed.kind == new.kind == "python":
        changed = describe_changes(deployed, new)
        # The hashes differ although no part of the code does, as when another release of Raftoral has computed one.
        if not changed:
            return ""
        detail = f"{changed} changed"
    return (
        f"{new} is deployed with different code ({detail}). Make this version {newest + 1}, or restore "
        "the deployed code. To replace the deployed code, use `raftoral amend`, or `Node(dev=True)` in development"
    )


def _validation_error(new: Definition) -> str:
    """Return why a definition is malformed, or "" if it is valid."""
    try:
        for part in new.name.split("."):
            check_key(part)
    except UsageError as error:
        return f"a workflow name must be valid step names joined by dots: {error}"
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
        return f"the source of a definition is limited to {SOURCE_BYTES_MAX:,} bytes"
    return ""
