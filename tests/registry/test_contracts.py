"""The messages for activities whose functions do not match their `.rwf` declarations."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Any, Literal

import pytest
from pydantic import SecretStr

from raftoral import Registry, activity
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.lang.verify import decode
from raftoral.registry.contracts import breaches, is_mismatch, mismatch

if TYPE_CHECKING:
    from raftoral.lang.ir import Unit

DIFFERS = "`fraud.score` does not match its function: "


@dataclass
class Claim:
    """The class that a function expects in place of a record."""

    id: str


def one(claim: Claim) -> int:
    """Expect an object."""
    return len(claim.id)


def many(claim: list[Claim]) -> int:
    """Expect a list of objects."""
    return len(claim)


class Grade(Enum):
    """An enum whose second value is not the name of the case."""

    LOW = "Low"
    HIGH = "high"


def graded(claim: Grade) -> int:
    """Expect a member of an enum."""
    return len(claim.name)


def number(claim: int) -> int:
    """Expect a number."""
    return claim


def optional(claim: str) -> int | None:
    """Return a number or None."""
    return len(claim) or None


def keyword(claim: str, *, strict: bool) -> int:
    """Require a keyword argument."""
    return len(claim) + strict


def declared(kind: str, function: Any, form="converted") -> tuple[Unit, Registry]:
    """Return a workflow that passes a ``kind`` to `fraud.score`, and a registry with ``function``."""
    text = f"""
        record Claim {{ id: string }}
        record Thin {{ note: string }}
        record Numbered {{ id: int }}
        record Noted {{ id: Grade, note: string }}
        enum Grade {{ Low High }}
        enum Verdict {{ Low(why: string) }}
        activity fraud.score(claim: {kind}) -> int timeout 5s
        workflow w version 1 (claim: {kind}) -> int {{
          compute score = fraud.score(claim)
          return score
        }}
    """
    unit = decode(compile_source(Source("w.rwf", text)).units[0].ir)
    return unit, Registry(activities=[activity("fraud.score")(function)], arguments=form)


@pytest.mark.parametrize(("form", "codes"), [(None, ["RWF0704"]), ("plain", [])])
def test_a_case_without_a_member_deploys_only_for_plain_arguments(form, codes):
    """Then the function gets its text."""

    def score(claim: Grade) -> int:
        return 1

    assert [each.code for each in breaches(*declared("Grade", score, form))] == codes


@pytest.mark.parametrize(
    ("kind", "function", "code", "message"),
    [
        (
            "Thin",
            one,
            "RWF0704",
            DIFFERS
            + "`claim` is `Thin` in the contract, and `Claim`, which needs `id`, in the function",
        ),
        (
            "list<Numbered>",
            many,
            "RWF0704",
            DIFFERS + "`claim[].id` is `int` in the contract, and `str` in the function",
        ),
        (
            "Grade",
            graded,
            "RWF0704",
            DIFFERS
            + "`claim` is `Grade` in the contract, and `Grade`, which cannot hold the case `High`, in the function",
        ),
        (
            "Verdict",
            graded,
            "RWF0704",
            DIFFERS
            + "`claim` is `Verdict` in the contract, and `Grade`, which cannot hold the case `Low`, in the function",
        ),
        (
            "string",
            number,
            "RWF0702",
            "`fraud.score` receives `claim` as `string`, but its annotation is `int`",
        ),
        (
            "string",
            keyword,
            "RWF0702",
            "the function of `fraud.score` requires the keyword-only parameter `strict`",
        ),
        (
            "string",
            optional,
            "RWF0703",
            DIFFERS
            + "`result` is `int` in the contract, and `int | None`, which may be None, in the function",
        ),
    ],
)
def test_a_breach_names_both_sides(kind: str, function: Any, code: str, message: str) -> None:
    """Errors also keep their bracketed code, by which nodes of every release recognize them."""
    unit, registry = declared(kind, function)
    assert [(each.code, each.message) for each in breaches(unit, registry)] == [(code, message)]
    reason = mismatch(unit, registry)
    assert reason.endswith(f"[{code}]")
    assert is_mismatch(reason)


@pytest.mark.parametrize(
    ("kind", "function"), [("Claim", one), ("list<Claim>", many), ("string", graded)]
)
def test_a_class_that_the_argument_converts_to_is_no_breach(kind: str, function: Any) -> None:
    """Records and strings are converted before the call."""
    assert breaches(*declared(kind, function)) == []


@dataclass
class Graded:
    """Its first field only may not arrive, and its second cannot."""

    id: Literal["Low"]
    note: int


@pytest.mark.parametrize(
    ("kind", "annotation", "codes"),
    [
        ("Grade", Literal["Low"], []),
        ("Claim", dict[str, int], []),
        ("bool", int, []),
        ("Thin", Claim | Graded, []),
        ("Noted", Graded, ["RWF0704"]),
        ("decimal", float, ["RWF0702"]),
        ("int", Decimal, ["RWF0702"]),
        ("string", SecretStr, ["RWF0702"]),
    ],
)
def test_only_a_certain_difference_keeps_a_node_from_running_a_version(kind, annotation, codes):
    """An uncertain one before it does not hide it."""

    def score(claim):
        return 1

    score.__annotations__ = {"claim": annotation}
    assert [each.code for each in breaches(*declared(kind, score))] == codes


def test_a_mismatch_from_release_0_4_is_recognized() -> None:
    """Only the code is matched, not the wording."""
    assert is_mismatch(
        "`a.b` is handed n as int, and its function takes str: change one of the two [RWF0702]"
    )
    assert not is_mismatch(
        "w version 1 needs the activity a.b, which this application does not register"
    )
