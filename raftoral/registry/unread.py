"""The rule for the unread messages of a run that moves to other code: which it loses, and whether it may."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral import lang
from raftoral.errors import UsageError
from raftoral.replay.rules import for_language

if TYPE_CHECKING:
    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.replay.rules import Rules
    from raftoral.values import Value

NEVER_RECEIVED: Final = "the code would never receive its unread"

Message: TypeAlias = "tuple[str, str, Value]"
"""The noun ("signal" or "update"), the name and the plaintext payload of a stored message."""


def why_lost(
    loader: Loader, old: Definition | None, new: Definition, message: Message, rules: Rules
) -> str:
    """Return why ``new`` would not receive a message; "" if it would, or if ``old`` would not either."""
    reason = _why_refused(loader, new, message, rules)
    return "" if reason and old and _why_refused(loader, old, message, rules) else reason


def prevents_move(loader: Loader, new: Definition, message: Message) -> bool:
    """Return whether a run must not move to ``new`` if that loses a message.

    Code without ``since`` may drop a name on purpose, and refuse an update, whose sender learns of that.
    """
    noun, name, _ = message
    function = loader.local_workflow(new.name, new.version) if new.kind == "python" else None
    if function is not None and function.since:
        return True
    return noun == "signal" and loader.accepts_mail(new, noun, name)


def _why_refused(loader: Loader, code: Definition, message: Message, rules: Rules) -> str:
    """Return why a workflow would not receive a message; "" if it would, or if its code is missing."""
    noun, name, payload = message
    if code.kind == "python" and loader.missing(code):
        return ""
    if not loader.accepts_mail(code, noun, name):
        return f"{NEVER_RECEIVED} {noun} `{name}`, which it does not declare"
    kinds: list[Any]
    if code.kind == "rwf":
        kinds, rules = [lang.compile.mail_type(code.ir, noun, name)], for_language(rules)
    else:
        mailboxes = loader.registry.mailboxes[code.name, code.version]
        kinds = mailboxes.accepted(noun).kinds.get(name, [])
    reason, result = "", "set aside" if noun == "signal" else "refused"
    for kind in kinds:
        try:
            rules.values.read_message(payload, kind)
        except UsageError as error:
            reason = f"its unread {noun} `{name}` would be {result}: {error}"
        else:
            return ""
    return reason
