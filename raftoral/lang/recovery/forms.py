"""An example of each construct of the language, shown when a syntax error has no suggested fix."""

from __future__ import annotations

import re
from typing import Final

from raftoral.lang.recovery.habits import line_at

_EXAMPLES: Final = """
import "shop.rwf" as shop
const LIMIT = 500
record Item { sku: string  qty: int = 1  note: string? }
enum Status { Open  Lost(why: string) }
error Declined { code: string }
policy gentle = 5 backoff 1s..1m
activity mail.send(to: string) -> string timeout 5s idempotent
fn twice(n: int) -> int { return n * 2 }
workflow order version 1 (id: string) -> string { ... }
signal approve(by: string)
update add(n: int) -> int
query total -> int = count
let total = price * 2
var count: int = 0
checkpoint status = "new"
compute receipt = payments.charge(id, amount: total)
retry 3 backoff 1s..1m on Timeout
backoff 1s..1m
jitter 20%
timeout 30s
compensate stock.release(id)
sleep 5m
log "order {id}"
await approve as answer timeout 1d else { ... }
callback done: string timeout 1d
call result = child(id: id)
start run = child(id: id)
send seat = pool("pool-1").acquire(who: self.id)
cancel child
answer item with total
restart with (round: round + 1)
require n > 0 else "too few"
fail Declined(code: "51")
if n > 0 { ... } else { ... }
match status { case Status.Open { ... } case _ { ... } }
case "a" | "b" { ... }
for item in items { ... }
while n > 0 max 100 { ... }
try { ... } catch Timeout as e { ... }
catch Timeout, Declined as e { ... }
saga { compute id = stock.reserve(sku) compensate stock.release(id) }
parallel as got { branch a { ... } branch b { ... } }
branch flight { ... }
race { on approve as answer { ... } after 1d { ... } }
on approve as answer { ... }
after 1d { ... }
test "it ships" for order { ... }
given (id: "o-1")
mock mail.send returns "sent"
at 2h signal approve(by: "ann")
approval fire: Verdict about request timeout 60d
expect result == 7
"""
# Each example, by its first word.
_FORMS: Final = {line.split()[0]: line for line in _EXAMPLES.strip().splitlines()}
# The keyword of a clause that is still open at the end of a text.
_CLAUSE: Final = re.compile(r"(?<![\w.])(retry|backoff|jitter|timeout|compensate)\b[^(){}]*$")
# The first word of a statement, unless it is a name before `:`, `=` or `.`.
_FIRST: Final = re.compile(r"(?:^|[{}] *)(?:else +)?(\w+)\b(?! *[:=.])")


def example_at(masked: str, offset: int) -> str:
    """Return help with an example of the clause, statement or definition at an offset, or "" if there is none.

    ``masked`` is the source with its comments and string contents blanked out.
    """
    start, _ = line_at(masked, offset)
    # A test has no `approval` or `decide` event, and the example for `at` would not show what to write instead.
    if re.match(r" *at .*\b(approval|decide)\b", masked[start : offset + 10]):
        return "a test decides an approval like `at 2h callback NAME returns VALUE`"
    head = masked[max(start, offset - 300) : offset]
    # The candidates, innermost first: the open clause, and then the statements that start in this line.
    words = [*_CLAUSE.findall(head), *reversed(_FIRST.findall(head))]
    # Failing those, take the enclosing definition, unless it has a body: an example of its header would not help there.
    around = re.findall(r"(?m)^\w+", masked[max(0, start - 3_000) : start + 1])[-1:]
    words += [word for word in around if word not in ("workflow", "fn", "test")]
    return next(
        (f"`{word}` is written like `{_FORMS[word]}`" for word in words if word in _FORMS), ""
    )
