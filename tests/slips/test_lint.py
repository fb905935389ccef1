"""RPY38 is reported on the lines that end in ``#!``, and on no other. With ``#? #!`` it is a warning."""

import pytest

from raftoral.lint.check import check_paths

CASES = {
    "dropped": """
renew()  #!
if branch(): pass  #!
loan()  #!
renew  #!
again and borrow()  #!
borrow() if again else None  #!
while not borrow(): pass  #!
[each for each in "ab" if borrow(each)]  #!
list(map(borrow, "ab"))  #!
kept = list(filter(lambda each: borrow(each), "ab"))  #!
loans, by_name = [], {}
loans.append(borrow())  #!
by_name["a"] = borrow()  #!
yield from Compute(None, lend, book=borrow())  #!
yield from Log(f"{len(loans)} {all(by_name.values())}")
scope("a")  #!
WorkflowFailed("Late")  #!
return {"book": borrow()}  #!
""",
    "options": """
step = Compute(None, lend)
step.compensate(lend)  #!
step = step.retry(2)
step.retry(2).timeout("1s")  #!
yield from step
books = Compute(None, lend)
books = yield from books
books.sort()
""",
    "classes of errors": """
try: yield from Compute(None, refuse)
except Exception as error:
    if not isinstance(error, Full): raise
try: yield from Compute(None, lend).best_effort()
except Exception as error:
    if not isinstance(error, Full): raise  #!
try:
    if (yield from borrow()): raise Full
except Exception as error:
    if not isinstance(error, Full): raise
""",
    "a token that no step sends": """
signed = yield from Callback("signed")
return len(signed.token)
""",
    "yielded later": """
loans, by_name, groups = [], {}, {"a": []}
loans.append(borrow())
by_name["a"] = borrow()
if loans:
    yield from Parallel(None, *loans)
yield from Race(None, **by_name)
for name, each in [("a", borrow()), ("b", renew())]:
    yield from each
group = groups.get("a")
group.append(borrow())
for other in groups.values():
    other.append(borrow())
yield from Parallel(None, *groups["a"])
chosen = borrow() if again else None
if chosen:
    yield from Saga(chosen)
yield from Parallel(None, *map(borrow, "ab"))
yield from ForEach(None, "ab", lambda each: borrow(each))
""",
    "handles": """
due = yield from Checkpoint("due", False)
if due is True or again: pass  #!
if isinstance(due, bool): pass  #!
if due.get: pass  #!
match due:  #!
    case True: pass
def inner():
    yield from Log(f"{due}")  #? #!
yield from inner()
if due.value and due.get(): yield from Log(f"{due!r}")
if due: pass  # raftoral: allow RPY38 because it is an example
if again: pass  # raftoral: allow RPY38 because only a run shows it
optional = (yield from Checkpoint("optional", 0)) if again else None
if optional is not None: pass
if (yield from StartWorkflow("b", branch)): pass  #!
if run_version == 2: pass  #!
""",
    "habits of other libraries": """
import asyncio
from raftoral import Callback, Cancelled, Random
signed = yield from Callback("signed")  #!
awaited = yield from Callback("awaited")
yield from Compute(None, lend, signed.token + awaited.token)
yield from awaited.wait()
try: yield from Sleep("1d")
except asyncio.CancelledError: raise  #!
try: yield from Sleep("1d")
except (Cancelled, asyncio.CancelledError): raise
try: yield from Compute(None, lend, "a").best_effort()
except WorkflowFailed as failure:
    yield from Log(type(failure).__name__)  #!
    yield from Log(failure.__class__.__name__)  #!
    yield from Log(failure.name)
group = yield from Parallel("p", Compute(None, lend, "a").best_effort()).tolerate(1)
failed = [each for each in group.outcomes if isinstance(each, Exception)]  #!
failed = [each for each in group if isinstance(each.error, Exception)]
if (yield from Random()) < 0.1: pass  #!
if (yield from Random(100)) < 10: pass
yield from Compute(None, lend, "a").idempotency_key("loan")  #!
yield from Compute(None, lend, "a").idempotency_key(f"loan-{again}")
""",
    "groups": """
won = yield from Race("r", back=ReceiveSignal("back"), late=Sleep("1d"))
if won.name in ("back", "overdue"): pass  #!
if won.name == "late": pass
try: yield from Race(None, ReceiveSignal("back"), Sleep("1d"))
except TimeoutError: pass  #!
named = yield from Parallel("p", a=borrow(), b=borrow())
if all(named): pass  #!
if named: pass  #!
if all(named.values()): pass
results = yield from ForEach("e", "ab", lambda _: Compute(None, refuse)).tolerate()
if results.errors: pass  #!
results.raise_first  #!
good = [each for each in results if each.status == "ok"]  #!
good = [each for each in results if each.status == "done"]
""",
    "timeouts": """
plain = yield from ReceiveSignal("a", str).timeout("1d")
if plain is TIMED_OUT: pass  #!
marked = yield from ReceiveSignal("b", str).timeout("1d", default=TIMED_OUT)
if marked is None: pass  #!
if (handled := (yield from ReceiveSignal("c", bool).timeout("1d", default=TIMED_OUT))) is TIMED_OUT: pass
elif handled: pass
veto = yield from ReceiveSignal("d", bool).timeout("1d")
if veto is False: pass  #!
yield from ReceiveSignal("wake").timeout("1d")
try:
    yield from ReceiveSignal("e", str).timeout("1d")
except TimeoutError: pass  #!
try:
    if (yield from ReceiveSignal("f", str).timeout("1d")) is None: raise TimeoutError
except TimeoutError: pass
""",
    "failures": """
try:
    yield from Compute("r", lend).best_effort()
except WorkflowFailed as failure:
    if failure.code == 7: pass  #!
    if isinstance(failure, Full): pass  #!
    if failure.name == Full: pass  #!
    if failure.name == "Full": pass
""",
    "writes": """
count = yield from Checkpoint("count", 0)
count.value += 1  #!
state = yield from Checkpoint("state", "in")
state = yield from borrow()  #!
shelf = Shelf()
shelf.books.append("atlas")  #!
""",
    "closures": """
card, lent, total = {}, [], 0
def add():
    nonlocal total
    total += 1
def own():
    lent = []
    lent.append(total)
yield from Compute(None, add)  #!
yield from Compute(None, own)
yield from Compute(None, lambda: stamp(card))  #!
yield from Compute(None, stamp, card)  #? #!
yield from Compute(None, lent.append, card)  #!
steps = []
for book in "ab":
    steps.append(Compute(None, lambda: book))  #!
    steps.append(Compute(None, lambda book=book: book))
    step = Compute(None, lambda: book)
    yield from step
    yield from loan().retry(2)
    yield from Compute(None, lend).compensate(lambda: book)  #!
    yield from Parallel(None, *[Compute(None, lambda: book) for _ in "ab"])
yield from Parallel(None, *steps)
""",
    "messages": """
due = yield from Checkpoint("due", False)
yield from Log(f"due: {due}")  #? #!
yield from Log(f"lent: {borrow()}")  #!
yield from Compute(None, lend, f"due: {due}")  #!
raise WorkflowFailed("Late", str(due))  #? #!
""",
    "reasons": """
some = yield from ForEach(None, "ab", lambda _: Compute(None, refuse)).tolerate(failures=1)
if some.reason == "too many failures": return None  #!
if some.reason == "too many failures": some.raise_first()
group = Parallel(None, Sleep("1s"), Sleep("2s"))
first = yield from group.enough(1).limit(1)
yield from Log(first.reason)  #!
asked = yield from ForEach(None, "ab", lambda _: Compute(None, refuse)).tolerate(percent=50, outcomes=True)
every = yield from ForEach(None, "ab", lambda _: Compute(None, refuse)).tolerate()
return asked.reason, every.reason
""",
    "environment": """
books = missing("ab")
for book in books: pass  #!
for book in sorted(books): pass
first(books)  #!
first(sorted(books))
(yield from Now()).astimezone()  #!
(yield from Now()).astimezone(UTC)
""",
}


@pytest.mark.parametrize("name", CASES)
def test_only_the_marked_lines_are_reported(name, write):
    """What is only suspected, or spoils only a message, refuses no workflow."""
    path, marked = write(CASES[name])
    found = [
        (report.source.place(each.span.start)[0], each.code, each.severity)
        for report in check_paths([path]).reports
        for each in report.diagnostics
    ]
    lines = path.read_text().splitlines()
    assert found == [(n, "RPY38", "warning" if "#?" in lines[n - 1] else "error") for n in marked]
