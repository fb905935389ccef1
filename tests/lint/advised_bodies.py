"""Workflow bodies that the lint objects to, and those that its advice leads to."""

SLUG = "from django.utils.text import slugify{}\nslugify(text)"
COUNT = "n = 0\ndef add():\n    nonlocal n\n    n += 1\nadd()"

# fmt: off
BODIES = [
    ("yield Compute", "call it: ", 'yield Compute("a", send, text)'),
    ("yield helper(text)", "write `yield from", "yield from helper(text)"),
    ("yield", "yield from ()", "yield from ()"),
    ("yield 1", "yield effects only", 'yield from Checkpoint("key", 1)'),
    ("datetime.fromtimestamp(0)", "pass a time zone", "datetime.fromtimestamp(0, UTC)"),
    ("time.sleep(1)", "wait with", 'yield from Sleep("10s")'),
    ("random.random()", "draw the number", "n = yield from Random(100)\n"
     "rng = random.Random(n)  # raftoral: allow RPY11 because its seed is recorded\nrng.random()"),
    ("Sale(5)", "pass that field", "id = yield from Uuid()\nSale(5, id)\nSale(id=id, cents=5)"),
    ("Sale(5, *text, **text)", "pass that field", "more = {}\nSale(5, id=text, **more)"),
    ("Row(id=text)", "pass that field", "Row(key=text)\nNamedRow(id=text)"),
    ("Refund()", "Uuid()", "Refund((yield from Uuid()))"),
    ("os.getenv(text)", "of your own", 'yield from Compute("key", fetch, text)'),
    ("sys.exit(1)", "or fail it", 'raise WorkflowFailed("Name", "why")'),
    ("print(text)", "a replay mutes",
     "logging.getLogger(__name__).info(text)\nlogging.info(text)\nyield from Log(text)"),
    ("input()", "wait for a signal", 'answer = yield from ReceiveSignal("answer", str)'),
    ("eval(text)", "by its name", "int(text)"),
    ("ZoneInfo(text)", "work with UTC", "(yield from Now()).astimezone(UTC)"),
    (SLUG.format(""), "allow RPY12", SLUG.format("  # raftoral: allow RPY12 because it is pure")),
    ("import geo\ngeo.f()", "allow RPY14", "import geo  # raftoral: allow RPY14 because it is pure\ngeo.f()"),
    ("settings.id", "holds settings", 'yield from Compute("settings", offset)'),
    ("names[0]", "in capitals: ", "NAMES[0]"),
    ("hash(text)", "hashlib", "hashlib.sha256(text.encode()).hexdigest()"),
    (COUNT, "return the new value", "def add(n):\n    return n + 1\nn = add(0)"),
    (COUNT, "put the loop around",
     'n = 0\nwhile n < 3:\n    yield from Race(None, a=ReceiveSignal("a"), b=Sleep("1h"))\n    n += 1'),
    (COUNT, "change a local",
     'state = Sale(0, 1)\ndef add(n):\n    state.cents += n\nyield from Update("add", int, add)'),
    ('cell = yield from Checkpoint("c", 0)\ndef put():\n    cell.set(1)\nput()', "and before the call",
     'cell = yield from Checkpoint("c", 0)\ndef put():\n    yield from cell.set(1)\nyield from put()'),
    ('call = yield from Update("u", int).later()\nyield from ContinueAsNew(text)', "respond or refuse first",
     'call = yield from Update("u", int).later()\nyield from call.respond(1)\nyield from ContinueAsNew(text)'),
    ("n = 5\nyield from Sleep(n)", "timedelta(seconds=",
     "from datetime import timedelta\nn = 5\nyield from Sleep(timedelta(seconds=n))"),
    ('try:\n    yield from ReceiveSignal("a", str).timeout("1d")\nexcept TimeoutError:\n    return', "it returns None",
     'if (yield from ReceiveSignal("a", str).timeout("1d")) is None:\n    return'),
]
"""A workflow's body, a part of its advice, and the body that follows it."""
# fmt: on
