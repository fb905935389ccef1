"""Default factories and validators run in each replay of a workflow that builds their model."""

import pytest

from raftoral.lint.check import check_paths

CODE = """
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from functools import partial
from typing import Annotated
from uuid import UUID, uuid4
from pydantic import BaseModel, Field, field_validator
from raftoral import Compute, durable

def new_id(): return uuid4().hex

class Base(BaseModel): id: UUID = Field(default_factory=uuid4)
class Child(Base): cents: int = 0
class Fixed(Base): id: UUID | None = None
class Named(BaseModel): id: str = Field(default_factory=new_id)
class NamedChild(Named): pass
class Stamp(BaseModel): at: Annotated[datetime, Field(default_factory=lambda: datetime.now(UTC))]
class Partial(BaseModel): at: datetime = Field(default_factory=partial(datetime.now, UTC))
class Outer(BaseModel): inner: Base = Field(default_factory=Base)
class Tags(BaseModel): tags: list = Field(default_factory=lambda: [date(2027, 1, 1)])
class Future(BaseModel):
    day: date
    @field_validator("day")
    def check(cls, day): return max(day, date.today())

@dataclass
class Plain: id: str = field(default_factory=lambda: str(uuid4()))

@durable
def w(x):
    yield from Compute("s", "send", {})
"""
CERTAIN = (
    "Child() NamedChild() Stamp() Partial() Outer() Outer(inner={}) Plain() Base.model_validate({})"
)
POSSIBLE = "Child(**x) Base.model_validate(x) Future(day=x)"
RIGHT = "Child(id=x) Fixed() Tags() Plain(x) Outer(inner={'id':x}) Base.model_validate({'id':x})"


@pytest.mark.parametrize("call", f"{CERTAIN} {POSSIBLE} {RIGHT}".split())
def test_only_what_is_certain_is_refused(tmp_path, call):
    """All other such code gets a warning."""
    (file := tmp_path / "app.py").write_text(CODE.format(call))
    found = [one.severity for each in check_paths([file]).reports for one in each.diagnostics]
    severity = "error" if call in CERTAIN.split() else "warning"
    assert found == ([] if call in RIGHT.split() else [severity])
