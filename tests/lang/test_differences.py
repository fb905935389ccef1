"""Which changes break callers."""

import pytest

from raftoral.lang.differences import differences
from raftoral.lang.read import read
from raftoral.lang.source import Source

SOURCE = """
record Deep { deep: int }
enum Event { Scanned(card: string, more: Deep) Faulted }
enum State { Open(since: int) Shut }
record Sent { sent: int  spare: int = 0 }
record Shown { shown: int  maybe: int?  state: State }
record Reply { reply: int }
record Hidden { hidden: int }
error Denied { why: string }
workflow gate version 1 (event: Event, raw: json, all: list<Sent>) -> Shown raises Denied {
  callback done: Reply
  await done
  log decode(Hidden, raw)
  return decode(Shown, raw)
}
"""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("old", "new", "verdict"),
    [
        ("hidden: int", "other: string", ""),
        ("Sent", "Given", ""),
        ("sent: int", "sent: int?", ""),
        ("shown: int", "shown: int  extra: int", ""),
        ("maybe: int?", "maybe: int", ""),
        (" Shut", "", ""),
        ("sent: int", "sent: int  extra: int", "refused"),
        ("shown: int", "shown: int?", "refused"),
        ("shown: int", "", "refused"),
        ("reply: int", "reply: string", "refused"),
        ("deep: int", "deep: string", "refused"),
        (" Faulted", "", "refused"),
        (" Faulted", " Faulted Reset", ""),
        (" Shut", " Shut Ajar", "refused"),
        ("card", "badge", "refused"),
        ("since", "from", "refused"),
        (" = 0", "", "refused"),
        ("why", "reason", "refused"),
    ],
)
def test_a_change_is_judged_by_its_direction(old, new, verdict):
    """What callers could send is still accepted, and what they could read is still there."""
    units = [read(Source("g.rwf", text)).units[0] for text in (SOURCE, SOURCE.replace(old, new))]
    is_refused = any(each.breaks for each in differences(*units))
    assert "refused" * is_refused == verdict
