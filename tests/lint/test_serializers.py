"""Computed fields and serializers run in each replay of a workflow that dumps their model."""

import pytest

from raftoral.lint.check import check_paths

CODE = """
import random
from datetime import date
from typing import Annotated
from pydantic import BaseModel, Field, PlainSerializer, computed_field, field_serializer, model_serializer
from raftoral import Compute, durable

def today(): return date.today()

class Aged(BaseModel):
    born: date
    @computed_field
    @property
    def age(self) -> int: return today().year - self.born.year
class Child(Aged): pass
class Family(BaseModel): members: "list[Aged | Family]"
class Hidden(BaseModel): member: Aged = Field(exclude=True)
class Noisy(BaseModel):
    n: float
    @field_serializer("n")
    def blur(self, n): return n + random.random()
class Json(BaseModel):
    n: float
    @field_serializer("n", when_used="json")
    def blur(self, n): return n + random.random()
class Whole(BaseModel):
    @model_serializer
    def dump(self): return dict(at=date.today())
class Marked(BaseModel): n: Annotated[int, PlainSerializer(lambda n: n + random.random())]
class Pure(BaseModel):
    born: date
    @computed_field
    def year(self) -> int: return self.born.year
    def age(self): return today().year - self.year

@durable
def w(x: {}, y):
    yield from Compute("s", "send", x.{})
"""
CERTAIN = """
    Aged.model_dump() Aged.model_dump_json() Child.model_dump(mode='json') Family.model_dump() Noisy.model_dump()
    Whole.model_dump() Marked.model_dump() Aged.model_dump(exclude={'born'}) Json.model_dump_json()
"""
POSSIBLE = """
    Aged.model_dump(**y) Aged.model_dump(exclude=y) Family.model_dump(exclude={'members':{0}}) Json.model_dump(mode=y)
"""
RIGHT = """
    Pure.model_dump() Aged.born Hidden.model_dump() Aged.model_dump(exclude={'age'}) Noisy.model_dump(exclude={'n'})
    Aged.model_dump(include={'born'}) Aged.model_dump(exclude_computed_fields=True) Json.model_dump()
"""


@pytest.mark.sampled
@pytest.mark.parametrize("use", f"{CERTAIN} {POSSIBLE} {RIGHT}".split())
def test_only_what_is_certain_is_refused(tmp_path, use):
    """All other such code gets a warning."""
    (file := tmp_path / "app.py").write_text(CODE.format(*use.split(".")))
    found = [one.severity for each in check_paths([file]).reports for one in each.diagnostics]
    severity = "error" if use in CERTAIN.split() else "warning"
    assert found == ([] if use in RIGHT.split() else [severity])


@pytest.mark.parametrize("use", ["x.model_dump()", "M0()"])
def test_related_models_are_not_read_along_every_path(tmp_path, use):
    """The 40 models have about a trillion paths, and the last one's clock is still found."""
    lines = ["from datetime import date", "from pydantic import BaseModel, Field, computed_field"]
    lines += ["from raftoral import Compute, durable", "class M40(BaseModel):"]
    lines += ["    at: date = Field(default_factory=lambda: date.today())"]
    lines += ["    @computed_field", "    def now(self) -> date: return date.today()"]
    for number in reversed(range(40)):
        inner = f"M{number + 1}"
        lines += [f"class M{number}(BaseModel):"]
        lines += [
            f"    {name}: {inner} = Field(default_factory=lambda: {inner}())" for name in "ab"
        ]
    lines += ["@durable('w')", "def w(x: M0):"]
    (tmp_path / "w.py").write_text(
        "\n".join([*lines, f"    yield from Compute('s', 'send', {use})"])
    )
    reports = check_paths([tmp_path / "w.py"]).reports
    assert {each.code for report in reports for each in report.diagnostics} == {"RPY10"}
