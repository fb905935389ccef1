"""The helpers of `test_changes.py` that other tests use too."""

from typing import NamedTuple

from tests.docs.check import ROOT

PAGE = ROOT / "docs/ship/changes.md"

RWF = "workflow offer version {0} () -> int {{\n signal go()\n await go\n return {0}\n}}"

RWF_ROW = "I changed a `.rwf` workflow"


class Row(NamedTuple):
    """An edit and its remedy, as replacements; and then the results of the live run and of a new one."""

    edit: dict
    remedy: dict
    live: str
    new: str
    new_signal: str = "go"


VERSION_2 = {"version=1": "version=2"}

SECOND = 'sent += yield from mail("second", "b")'

EXTRA = 'sent += yield from mail("extra", "x")'

SIGN = 'text += yield from Compute(f"sign-{step}", send, "!")'

ROWS = {
    "I changed an activity's body": Row({"return text": "return text.upper()"}, {}, "abC", "ABC"),
    "I changed a retry policy or a timeout": Row(
        {"retry(2)": "retry(8)", "14d": "7d"}, {}, "abc", "abc"
    ),
    "I added or removed a timeout or a deadline": Row({'.timeout("14d")': ""}, {}, "abc", "abc"),
    "I changed the `limit` of a `ForEach`": Row({"limit=2": "limit=1"}, {}, "abc", "abc"),
    "I added or changed a log line": Row(
        {SECOND: f'yield from Log("hi"); {SECOND}'}, {}, "abc", "abc"
    ),
    "I renamed a helper or a variable": Row({"mail": "post", "sent": "texts"}, {}, "abc", "abc"),
    "I renamed an activity's function": Row(
        {"send": "post"}, {"@activity\n": '@activity("send")\n'}, "abc", "abc"
    ),
    "I renamed a step or a scope": Row(
        {'"second"': '"next"'},
        {**VERSION_2, '"next"': '"second" if run_version() < 2 else "next"'},
        "abc",
        "abc",
    ),
    "I renamed a signal or an update": Row(
        {'"go"': '"proceed"'},
        {**VERSION_2, '"proceed"': '"go" if run_version() < 2 else "proceed"'},
        "abc",
        "abc",
        "proceed",
    ),
    "I renamed a workflow's function": Row(
        {"def trial": "def probation", "[trial]": "[probation]"}, {}, "abc", "abc"
    ),
    "I changed the arguments of a step": Row(
        {"send, text)": "send, text * 2)"},
        {".retry(2)": ".retry(2).allow_changed_arguments()"},
        "abcc",
        "aabbcc",
    ),
    "I added a step": Row(
        {SECOND: f"{EXTRA}\n    {SECOND}"},
        {**VERSION_2, EXTRA: f"if run_version() >= 2: {EXTRA}"},
        "abc",
        "axbc",
    ),
    "I removed a step": Row(
        {SECOND: "pass"}, {**VERSION_2, "pass": f"if run_version() < 2: {SECOND}"}, "abc", "ac"
    ),
    "I changed the steps of a shared helper": Row(
        {"return (yield": f"{SIGN}\n    return (yield"},
        {**VERSION_2, SIGN: f"if run_version() >= 2: {SIGN}"},
        "abc",
        "a!b!c!",
    ),
    "I added a parameter": Row(
        {": Customer": ": Customer, end: str", '"c"': "end"},
        {**VERSION_2, "end: str": 'end: str = "z"'},
        "abz",
        "abz",
    ),
    "I added a field to a dataclass or a model": Row(
        {"name: str": "name: str; end: str", '"c"': "customer.end"},
        {"end: str": 'end: str = "z"'},
        "abz",
        "abz",
    ),
    "I renamed such a field": Row(
        {"name: str": "title: str"},
        {"title: str": 'title: str; __stored_names__ = {"title": "name"}'},
        "abc",
        "abc",
    ),
}

SINCE_ROW = "I raised `since`, to delete an old path"


def first_table(text):
    """Return the rows of the first table in a text."""
    return text.partition("| --- |\n")[2].partition("\n\n")[0]


def table_of_changes():
    """Return the rows of the guide's table, and those that continue it in the reference."""
    rarer = (ROOT / "docs/reference/editing.md").read_text().partition("## Rarer edits")[2]
    return f"{first_table(PAGE.read_text())}\n{first_table(rarer)}"
