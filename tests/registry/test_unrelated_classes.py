"""The check of field marks does not depend on classes that cannot be evaluated."""

import pytest

from raftoral import Registry, UsageError

METACLASS = """
class FromEnvironment(type):
    def __getattr__(cls, name):
        if name.startswith("__"): raise AttributeError(name)
        read.append(name)
        raise KeyError(name)
class Settings(metaclass=FromEnvironment): pass
"""
UNRELATED = {
    "metaclass": METACLASS,
    "metaclass in a field": METACLASS + "@dataclass\nclass Services:\n    settings: Settings",
    "lazy alias": """
class Alias:
    @property
    def __value__(self): raise NameError("Client")
    def __call__(self): pass
@dataclass
class Services:
    http: Alias()
""",
    "unknown name": "@dataclass\nclass Services:\n    http: 'Client | 1 / 0'",
    "type statement": "type Http = Client\n@dataclass\nclass Services:\n    http: Http",
}
PROGRAM = """
from dataclasses import dataclass
from raftoral import activity
def inner():
    @dataclass
    class Address:
        town: str
        __stored_names__ = {marks}
    return Address
@dataclass
class Order:
    addresses: dict[str, list[inner() | None]]
@activity
def double(number: int) -> int: return 2 * number
"""


@pytest.mark.parametrize("name", UNRELATED)
def test_a_class_that_nothing_uses_stops_no_registration(name):
    """No metaclass runs, and the marks of the module's other classes are still found and checked."""

    def register(marks):
        exec(PROGRAM.format(marks=marks) + UNRELATED[name], module := {"read": read})
        read.clear()
        return Registry(activities=[module["double"]])

    read = []
    assert register({"town": "city"}).field_marks == {"Address [('town', 'city')] []"}
    assert not read
    with pytest.raises(UsageError, match="which is no field"):
        register({"street": "city"})
