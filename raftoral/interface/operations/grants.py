"""What a token or a certificate may list, and whether that allows a request.

A payment provider's gateway only publishes events. With the scope ``act`` it could also start a payout. So a *grant* is
a scope, or the name of one operation, or that name with one target, as in ``publish_event:payments``.

A *scope* is a broad permission. A *target* is a workflow, a topic, a schedule or a queue. Only an operation that
declares a target can be limited to one. A request is allowed or refused as a whole, so the items of a list are never
filtered for a token. The cancellation of a run declares no target: the server would have to look up the run's workflow,
and a run of another workflow might take that id before the cancellation is applied.

A `Need` is what one request requires: its ``scopes``, or else a grant of the operation ``name``. `Need.grant` is that
name with the request's target. `BY_NAME` has all operations.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.advice.wording import similar_names
from raftoral.errors import UsageError
from raftoral.interface.operations import arguments
from raftoral.interface.operations.base import BY_NAME
from raftoral.security.tokens import SCOPES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from raftoral.interface.operations.base import Need

GRANTS_MAX: Final = 200


def checked_grants(given: str | Iterable[str]) -> list[str]:
    """Parse a list of grants, or a string like ``read,decide:refund`` or ``all``. Raises `UsageError`."""
    names = {each.strip() for each in (given.split(",") if isinstance(given, str) else given)}
    narrow = sorted(names - {*SCOPES, "all"})
    if not 0 < len(names) <= GRANTS_MAX:
        raise UsageError(f"name 1 to {GRANTS_MAX} scopes, such as {', '.join(SCOPES)}, or all")
    for each in narrow:
        _check_narrow(each)
    return [*SCOPES] if "all" in names else [*(each for each in SCOPES if each in names), *narrow]


def _check_narrow(grant: str) -> None:
    """Raise `UsageError` unless ``grant`` is an operation's name, with a target only if the operation has one."""
    name, colon, target = grant.partition(":")
    if name in BY_NAME and not colon:
        return
    # An operation that declares a target. `arguments.name` checks that the given one is a valid name.
    if name in BY_NAME and BY_NAME[name].spec.target:
        try:
            arguments.name(target)
        except ValueError as error:
            raise UsageError(f"the target of the scope {name} {error}") from None
        # Targets are compared exactly, so a pattern would silently allow nothing.
        if "*" in target or target != target.strip():
            raise UsageError(
                f"the target of a scope is one exact name, not {target!r:.60}; `{name}` alone allows every target"
            )
    elif name in BY_NAME or name in SCOPES:
        targeted = ", ".join(each for each, kind in BY_NAME.items() if kind.spec.target)
        raise UsageError(f"the scope {name} takes no target; these do: {targeted}")
    else:
        similar = similar_names(name, [*SCOPES, *BY_NAME], cutoff=0.6)[:1]
        raise UsageError(
            f"name some of the scopes {', '.join(SCOPES)}, or all, or operations such as publish_event:TOPIC; "
            f"not {grant!r:.60}" + "".join(f". Did you mean {each}?" for each in similar)
        )


def missing_scopes(need: Need, grants: Collection[str]) -> list[str]:
    """Return the scopes that a request needs, and that ``grants`` lack.

    A grant of the operation replaces every scope except ``values``, the permission to read the data of runs.
    """
    is_named = bool(need.name) and (need.name in grants or need.grant in grants)
    lacking = [each for each in need.scopes.split() if each not in grants]
    return [each for each in lacking if each == "values" or not is_named]


def smallest_grants(need: Need, grants: Collection[str]) -> list[str]:
    """Return the narrowest grants that, added to ``grants``, would allow a request."""
    missing = missing_scopes(need, grants)
    # For a request that publishes to `payments`, a missing `act` becomes `publish_event:payments`. A scope stays if no
    # narrower grant can replace it: it is `values`, or the request names no operation.
    return [each if each == "values" or not need.name else need.grant for each in missing]


def targets_of(name: str, grants: Iterable[str]) -> list[str]:
    """Return the targets with which ``grants`` name an operation."""
    return [each.removeprefix(f"{name}:") for each in grants if each.startswith(f"{name}:")]
