"""Check that this application can call an activity. If it cannot, the deployment is at fault, not the step."""

from __future__ import annotations

import re
from functools import lru_cache
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Final

from raftoral.convert import signature_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from inspect import Signature

    from raftoral.registry.app import Registry
    from raftoral.replay.effects import Invocation

_NOT_REGISTERED: Final = "is not registered. Add it to the node's Registry"


def why_not_callable(registry: Registry, call: Invocation) -> str:
    """Return why an activity cannot be called here, or "" if it can. The phrase follows the activity's name."""
    function, _ = registry.implementation(call)
    if function is None:
        if call.unbound or call.activity in registry.activities:
            return "needs an object. Register its bound method: Registry(activities=[shop.price])"
        return _NOT_REGISTERED
    if type(function) is FunctionType and not call.kwargs:
        return _cached_binding_error(function, len(call.args), ())
    return why_arguments_mismatch(function, len(call.args), dict(call.kwargs))


def why_arguments_mismatch(function: Callable[..., Any], count: int, names: Iterable[str]) -> str:
    """Return why a function rejects ``count`` positional arguments plus the keywords ``names``, or ""."""
    check = (
        _cached_binding_error
        if isinstance(function, (FunctionType, MethodType))
        else _binding_error
    )
    return check(function, count, tuple(names))


def _binding_error(function: Callable[..., Any], count: int, names: tuple[str, ...]) -> str:
    """Do the check of `why_arguments_mismatch`, without a cache."""
    signature = own_signature(function)
    # Without a signature, only the call itself can fail.
    return "" if signature is None else why_signature_rejects(signature, count, names)


def own_signature(function: Callable[..., Any]) -> Signature | None:
    """Return a function's signature, if it has one. That of a wrapped one is ignored: a decorator may add arguments."""
    try:
        return signature_of(_without_signature(function), follow_wrapped=False)
    except (TypeError, ValueError):
        return None


def why_signature_rejects(signature: Signature, count: int, names: tuple[str, ...]) -> str:
    """Do the check of `why_arguments_mismatch` on a signature."""
    try:
        signature.bind(*[None] * count, **dict.fromkeys(names))
    except TypeError as error:
        return (
            f"does not take the arguments of this call: {error}. Keep the signature compatible while "
            "runs need it, for example with a default"
        )
    return ""


_cached_binding_error = lru_cache(1024)(_binding_error)


def _without_signature(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a copy of a function without the ``__signature__`` that a decorator may have set."""
    if isinstance(function, MethodType):
        return MethodType(_without_signature(function.__func__), function.__self__)
    if not isinstance(function, FunctionType):
        return function
    plain = FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__)
    plain.__kwdefaults__ = function.__kwdefaults__
    return plain


def refusal(activity: str, path: str, reason: str) -> str:
    """Return the reason to report for a run that cannot continue until a fix is deployed."""
    if "raftoral resume" in reason:
        return f"activity {activity} (step `{path}`) {reason}"
    return f"activity {activity} (step `{path}`) {reason}; the run resumes when a node restarts with the fix"


def unregistered_activity(reason: str) -> str:
    """Return the name of the activity if ``reason`` is the `refusal` of one that is not registered, else ""."""
    found = re.match(rf"activity (.+?) \(step `.*`\) {re.escape(_NOT_REGISTERED)}", reason)
    return found[1] if found else ""
