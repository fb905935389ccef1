"""Each built-in of `.rwf` states the first format that has it, and its cost in fuel. Live runs depend on both."""

from raftoral.lang.primitives import BULK, PRIMITIVES
from tests.runtime.cluster.releases import EARLIER

CONSTANT, BY_SIZE = "constant", "by the size of its operands"

RELEASED = {
    (1, BY_SIZE): """
        all any concat concat.list count distinct eq eq.plain ge gt hash in.list in.string join json keys le
        lower lt max merge min ne ne.plain put range replace reverse sort sort.by split split.money starts
        sum.decimal sum.duration sum.int sum.money text text.case trim upper values
    """,
    (1, CONSTANT): """
        abs.decimal abs.duration abs.int abs.money add.decimal add.duration add.int add.money at.list at.map
        back.timestamp date_part div.decimal div.duration div.money first floordiv.int ge.money gt.money
        in.map last le.money len lt.money mod.int mul.decimal mul.duration mul.int mul.money neg.decimal
        neg.duration neg.int neg.money number ratio.duration ratio.money round.decimal round.money
        shift.timestamp since.timestamp sub.decimal sub.duration sub.int sub.money whole
    """,
    (3, BY_SIZE): "slice",
    (5, BY_SIZE): "without",
    (6, BY_SIZE): "encode.url format.json parse.json range.step",
    (6, CONSTANT): "at.json",
}
"""The primitives by format and cost. Only a release moves rows here."""

UNRELEASED = {
    (10, CONSTANT): "round_up.money round_up.decimal round_down.money round_down.decimal "
    "round_half_up.money round_half_up.decimal"
}
"""The same for new ones; see "A built-in" in CONTRIBUTING.md."""


def test_each_primitive_has_the_stated_cost():
    """A new one needs a row in `UNRELEASED`, and perhaps `BULK`."""
    rows = (*RELEASED.items(), *UNRELEASED.items())
    stated = {name: cost for (_, cost), names in rows for name in names.split()}
    found = {name: BY_SIZE if name in BULK else CONSTANT for name in PRIMITIVES}
    assert found == stated
    assert all(number not in EARLIER for number, _ in UNRELEASED), "that format is released"
