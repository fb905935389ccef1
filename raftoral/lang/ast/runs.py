"""Syntax nodes for the steps whose target is another run, or a topic, which passes events to subscribed runs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftoral.lang.ast.base import Ident, TypeRef
    from raftoral.lang.ast.effects import Compensation
    from raftoral.lang.ast.expressions import Arg, Expr
    from raftoral.lang.ast.statements import Block
    from raftoral.lang.source import Span


@dataclass(frozen=True, slots=True)
class RunTarget:
    """``workflow version n (id)``: a run, and the workflow that gives the types of its messages and result."""

    span: Span
    workflow: Ident
    version: int | None
    id: Expr


@dataclass(frozen=True, slots=True)
class WithStart:
    """``with start (args)``: the input with which a message starts its target, if that is not running."""

    span: Span
    args: tuple[Arg, ...]


@dataclass(frozen=True, slots=True)
class Send:
    """``send x = workflow(id).message(args) with start (args) timeout e compensate ...``."""

    span: Span
    name: Ident | None
    type: TypeRef | None
    target: RunTarget
    message: Ident
    args: tuple[Arg, ...]
    start: WithStart | None = None
    timeout: Expr | None = None
    compensate: Compensation | None = None


@dataclass(frozen=True, slots=True)
class Cancel:
    """``cancel id``."""

    span: Span
    id: Expr


@dataclass(frozen=True, slots=True)
class Subscribe:
    """``subscribe signal(key) since e``, where the signal has the name of a topic."""

    span: Span
    signal: Ident
    key: Expr
    since: Expr | None


@dataclass(frozen=True, slots=True)
class Unsubscribe:
    """``unsubscribe signal(key)``."""

    span: Span
    signal: Ident
    key: Expr


@dataclass(frozen=True, slots=True)
class AwaitRun:
    """``await workflow(id) as v timeout e else { ... }``."""

    span: Span
    target: RunTarget
    name: Ident | None
    timeout: Expr | None
    otherwise: Block | None
