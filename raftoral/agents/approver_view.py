"""Shows an approver the fields that the JSON of a tool's arguments leaves out.

A tool's model has ``iban: str = Field(exclude=True)``. The LLM still chooses that field, and the tool gets it. So a
person who saw only the model's JSON would approve a payment without knowing its account. A field that the JSON has
stays as its serializer shows it, and a secret such as a `SecretStr` stays masked.
"""

from __future__ import annotations

import json
from collections import deque
from typing import Any

from pydantic import BaseModel, RootModel
from pydantic_core import to_json

from raftoral.agents.json_arguments import as_text
from raftoral.agents.members import members_of


def with_excluded(value: object) -> str:
    """Return the JSON of a value, with the fields that its classes exclude from that."""
    return as_text(_data_of(value))


def _data_of(value: object) -> Any:
    shown = json.loads(as_text(value))
    named = json.loads(to_json(value, bytes_mode="base64", serialize_unknown=True, by_alias=False))
    _add_excluded(value, named, shown)
    return shown


def _add_excluded(value: Any, named: Any, shown: Any) -> None:
    """Add to ``shown``, the JSON data of a value, the fields that it lacks. ``named`` is that data without aliases."""
    if isinstance(value, RootModel):
        _add_excluded(value.root, named, shown)
    elif isinstance(named, dict) and isinstance(shown, dict):
        _add_fields(value, named, shown)
    elif isinstance(value, list | tuple | set | frozenset | deque) and isinstance(shown, list):
        for each in zip(value, named, shown, strict=False):
            _add_excluded(*each)


def _add_fields(value: Any, named: dict[str, Any], shown: dict[str, Any]) -> None:
    members = members_of(value) or {}
    # JSON has turned the keys of this dict into text, and kept their order.
    if not all(type(key) is str for key in members):
        members = dict(zip(named, members.values(), strict=False))
    # The LLM has not chosen a private attribute or a default, and either may be a secret of the application's.
    chosen = value.model_fields_set if isinstance(value, BaseModel) else members
    aliases = dict(zip(named, shown, strict=False))
    for name, member in members.items():
        if name in aliases:
            _add_excluded(member, named[name], shown[aliases[name]])
        elif name in chosen:
            # Another field may have this name as its alias.
            shown[f"{name} (excluded)" if name in shown else name] = _data_of(member)
