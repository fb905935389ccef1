"""Syntax nodes for the blocks, compound statements and plain statements of `.rwf`.

Each docstring shows the syntax of its node, in which ``e`` and ``n`` stand for expressions, and ``c`` for a condition.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from raftoral.lang.ast.base import Ident, TypeRef
    from raftoral.lang.ast.effects import (
        AnswerStmt,
        Await,
        CallbackStmt,
        CheckpointStmt,
        ChildStmt,
        ComputeStmt,
        Log,
        QueryDef,
        Restart,
        SignalDef,
        Sleep,
        Undo,
        UpdateDef,
    )
    from raftoral.lang.ast.expressions import Expr, Pattern
    from raftoral.lang.ast.runs import AwaitRun, Cancel, Send, Subscribe, Unsubscribe
    from raftoral.lang.source import Span


@dataclass(frozen=True, slots=True)
class Block:
    """``{ ... }``."""

    span: Span
    statements: tuple[Stmt, ...]


@dataclass(frozen=True, slots=True)
class Let:
    """``let x = e``, or ``var x = e`` if ``variable`` is set."""

    span: Span
    name: Ident
    type: TypeRef | None
    value: Expr
    variable: bool


@dataclass(frozen=True, slots=True)
class Assign:
    """``x = e``."""

    span: Span
    name: Ident
    value: Expr


@dataclass(frozen=True, slots=True)
class Require:
    """``require c else Err(...)``."""

    span: Span
    condition: Expr
    otherwise: Expr


@dataclass(frozen=True, slots=True)
class Return:
    """``return e``."""

    span: Span
    value: Expr


@dataclass(frozen=True, slots=True)
class Fail:
    """``fail e``."""

    span: Span
    error: Expr


@dataclass(frozen=True, slots=True)
class Give:
    """``give e``: ends a concurrent branch with a result."""

    span: Span
    value: Expr


@dataclass(frozen=True, slots=True)
class Break:
    """``break``."""

    span: Span


@dataclass(frozen=True, slots=True)
class Continue:
    """``continue``."""

    span: Span


@dataclass(frozen=True, slots=True)
class Arm:
    """A condition and its block."""

    condition: Expr
    block: Block


@dataclass(frozen=True, slots=True)
class If:
    """``if c { } else if d { } else { }``."""

    span: Span
    arms: tuple[Arm, ...]
    otherwise: Block | None


@dataclass(frozen=True, slots=True)
class Case:
    """``case pattern if guard { }``."""

    span: Span
    pattern: Pattern
    guard: Expr | None
    block: Block


@dataclass(frozen=True, slots=True)
class Match:
    """``match e { case ... }``."""

    span: Span
    subject: Expr
    cases: tuple[Case, ...]


@dataclass(frozen=True, slots=True)
class While:
    """``while c max n { }``. A missing ``max`` parses, so that the checker can report it clearly."""

    span: Span
    condition: Expr
    limit: Expr | None
    block: Block


@dataclass(frozen=True, slots=True)
class Share:
    """A percentage of the branches: ``tolerate 20%``."""

    span: Span
    percent: int


@dataclass(frozen=True, slots=True)
class Fan:
    """``parallel limit n min n tolerate n outcomes collect xs``, after the header of a ``for``.

    ``limit`` bounds the concurrency, ``least`` is the `min` number of successes, and ``tolerate`` the number of
    failures allowed. ``outcomes`` is the span of that keyword, if present. ``collect`` names the list of results.
    """

    span: Span
    limit: Expr | None
    least: Expr | None
    tolerate: Expr | Share | None
    outcomes: Span | None
    collect: Ident | None


@dataclass(frozen=True, slots=True)
class For:
    """``for index, x in e by key { }``. With ``fan``, the iterations run concurrently."""

    span: Span
    index: Ident | None
    variable: Ident
    source: Expr
    by: Expr | None
    fan: Fan | None
    block: Block


@dataclass(frozen=True, slots=True)
class Catch:
    """``catch A, B as e { }``. Without names, it catches every error except `Cancelled`."""

    span: Span
    names: tuple[Ident, ...]
    variable: Ident | None
    block: Block


@dataclass(frozen=True, slots=True)
class Try:
    """``try { } catch ... { } finally { }``."""

    span: Span
    block: Block
    catches: tuple[Catch, ...]
    final: Block | None


@dataclass(frozen=True, slots=True)
class Saga:
    """``saga { }``: a block whose completed steps are compensated, newest first, if it fails."""

    span: Span
    block: Block


@dataclass(frozen=True, slots=True)
class Branch:
    """``branch name { }`` of a ``parallel`` or a ``race``."""

    span: Span
    name: Ident
    block: Block


@dataclass(frozen=True, slots=True)
class Parallel:
    """``parallel limit n min n tolerate n outcomes as name { branch ... }``; the options are as in `Fan`."""

    span: Span
    limit: Expr | None
    least: Expr | None
    tolerate: Expr | Share | None
    outcomes: Span | None
    name: Ident | None
    branches: tuple[Branch, ...]


@dataclass(frozen=True, slots=True)
class OnArm:
    """``on source as v answer e { }`` of a ``race``; ``source`` is a signal, an update or a callback."""

    span: Span
    source: Ident
    name: Ident | None
    answer: Expr | None
    block: Block
    where: Expr | None = None


@dataclass(frozen=True, slots=True)
class AfterArm:
    """``after e { }`` or ``after until e { }`` of a ``race``."""

    span: Span
    value: Expr
    block: Block
    until: bool = False


@dataclass(frozen=True, slots=True)
class Race:
    """``race as name { branch ... on ... after ... }``."""

    span: Span
    name: Ident | None
    arms: tuple[Branch | OnArm | AfterArm, ...]


Stmt: TypeAlias = (
    "Let | Assign | Require | Return | Fail | Give | Break | Continue | CheckpointStmt"
    " | AnswerStmt | Send | Cancel | AwaitRun | Subscribe | Unsubscribe"
    " | ComputeStmt | ChildStmt | CallbackStmt | Sleep | Await | Log | Restart | Undo | If | Match"
    " | While | For | Try | Saga | Parallel | Race | SignalDef | QueryDef | UpdateDef"
)
