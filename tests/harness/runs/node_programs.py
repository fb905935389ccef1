"""Random programs for `node_drafts`: those of `failing_programs`, with queues and with calls that do not fit.

They have no limits on attempts and no callbacks, whose times the jitter of retries would shift.
"""

import re

from raftoral.lang.compile import Source, compile_source
from tests.harness.runs import failing_programs
from tests.harness.runs.failing_programs import POLICIES, _body

GRID_MS = 30_000
"""Commands are typed at multiples of this time, and every sleep ends shortly after one."""
QUEUES = {"desk": "concurrency=1", "pace": "rate=1, per='2m'", "each": "per_key=1"}

RWF_HEAD = f"""{failing_programs.RWF_HEAD}
activity job.served(n: int) -> int raises Declined  # raftoral: allow RWF0708 because a limit may replace its queue
"""
ACTIVITIES = f"""
from raftoral import *

class Declined(Exception): ...
class Expired(Declined): ...
class Broken(Exception): ...
class Reset(ConnectionResetError): ...
class HttpError(Exception):
    def __init__(self, status_code):
        self.status_code = status_code
class HttpDeclined(HttpError, Declined): ...

{"".join(f"{name} = Queue({name!r}, {limits}){chr(10)}" for name, limits in QUEUES.items())}
paid = Topic("paid")
@activity("job.plain", raises=Declined)
async def plain(n: int) -> int:
    return await attempt()
@activity("job.safe", raises=Declined, idempotent=True)
async def safe(n: int) -> int:
    return await attempt()
@activity("job.served", raises=Declined, queue=desk)
async def served(n: int) -> int:
    return await attempt()
@activity("job.back", idempotent=True)
async def back(n: int) -> None:
    await attempt()
@activity("job.narrow", idempotent=True)
async def narrow(n: int, extra: int) -> int:
    return await attempt()
"""
REGISTRY = f"\nregistry = Registry.of(__name__, {', '.join(QUEUES)}, paid, lint=False)\n"
TOP_START = (
    """signal first(n: int, m: int)
update put(n: int) -> int
compute t = now()
await put as u answer u.n + k
await first as f
log "{k} {t} {u.n} {f.n} {f.m}\"""",
    """t = yield from Now('t')
r = yield from Random(1000, 'r')
i = yield from Uuid('i')
u = yield from Update('put', int, lambda n: n + k)
f = yield from ReceiveSignal('first', dict[str, int])
yield from Log(f"{k} {t} {r} {i} {u} {f['n']} {f['m']}")""",
)
"""With ``has_values``, a workflow logs what it has received from outside. None of that changes its steps."""
ASKING = (
    """subscribe paid("k")
approval ok: int about 5
race { on ok as d { log "{d}" } on paid as p { log "{p.n}" } after 90700ms {} }""",
    """yield from Subscribe(paid, 'k')
yield from Race('r', ok=Approval('ok', 5, int), paid=ReceiveSignal('paid', int), after=Sleep('90700ms'))""",
)
"""With ``asks``, the top workflow races an approval, an event and a timer."""
KID_START = ('log "{k}"', "yield from Log(str(k))")


class Program(failing_programs.Program):
    """Two equal versions of a workflow `top`, and a child. ``python`` and ``rwf`` have only the workflows."""

    def __init__(self, rng, *, is_python, has_values=False, asks=False):
        self.has_values, self.asks = has_values, asks
        self.queued = rng.choice([0, 0, 0.5])
        self.misfit = (
            rng.choice([0, 0, 0.2]) if is_python else 0
        )  # A node deploys no such `.rwf` file.
        super().__init__(rng, restarts=False, calls=3)
        self.rwf = self.rwf.replace(failing_programs.RWF_HEAD, RWF_HEAD).replace("narrow", "safe")
        self.python = re.sub(
            r"(except WorkflowFailed .*)",
            r"\1  # raftoral: allow RPY34 because the history may be full",
            self.python.removeprefix(failing_programs.PYTHON_HEAD),
        )

    def split(self, *, is_python):
        """Return the `.rwf` and the Python source of a program whose child is in the other language."""
        rwf_kid, rwf_top = self.rwf.removeprefix(RWF_HEAD).split("workflow top", 1)
        python_kid, python_top = self.python.split("\n@durable('top'", 1)
        if is_python:
            return RWF_HEAD + rwf_kid, f"\n@durable('top'{python_top}".replace("kid1", "'kid'")
        contract = rwf_kid.partition("\n")[0].removesuffix(" {")
        return f"{RWF_HEAD}{contract}\nworkflow top{rwf_top}", python_kid

    def span(self):
        """Return a duration that ends between two commands."""
        return f"{self.rng.randrange(4) * GRID_MS + self.rng.randrange(200, 2_000)}ms"

    def workflow(self, name, version, *, restarts=False):
        """Return a workflow that ends with a wait for the signal `go`, and a statement."""
        self.has_child = name == "top"
        rwf, python = self.block(2 if self.has_child else 1, in_saga=False)
        if self.has_child and self.asks:
            rwf, python = f"signal paid(n: int)\n{ASKING[0]}\n{rwf}", f"{ASKING[1]}\n{python}"
        if self.has_child:
            rwf += '\nawait go as got\nlog "{got.n}"'
            python += "\ngot = yield from ReceiveSignal('go', int)\nyield from Log(str(got))"
        versions = (1, 2) if self.has_child else (1,)
        inputs = output = ""
        if self.has_values:
            inputs, output = "k: int", " -> int"
            starts = TOP_START if self.has_child else KID_START
            rwf = f"{starts[0]}\n{rwf}\nreturn k + 1".replace("call kid()", "call kid(k)")
            python = f"{starts[1]}\n{python}\nreturn k + 1".replace("kid1)", "kid1, k)")
        return (
            "".join(
                f"workflow {name} version {v} ({inputs}){output} {{\nsignal go(n: int)\n{rwf}\n}}\n"
                for v in versions
            ),
            "".join(
                f"\n@durable({name!r}, version={v}, since={v})\n"
                f"def {name}{v}({inputs}):\n{_body(python)}\n"
                for v in versions
            ),
        )

    def queue(self):
        """Return the option that puts a step or a child into a queue, or none."""
        if self.rng.random() >= self.queued:
            return "", ""
        name, key = self.rng.choice([*QUEUES]), self.rng.randrange(2)
        return f' limit "{name}" by "{key}"', f".queue({name!r}, key='{key}')"

    def compute(self, n, *, in_saga, may_lose):
        """Return a step with random options."""
        rng = self.rng
        name = rng.choice(["plain", "safe", "served" if self.queued else "plain"])
        name = "narrow" if rng.random() < self.misfit else name
        rwf, python = map("".join, zip(rng.choice(POLICIES), self.queue(), strict=True))
        if in_saga and rng.random() < 0.6:
            undo = "narrow" if rng.random() < self.misfit else "back"
            rwf += f" timeout 9d compensate job.{undo}({n}) timeout 9d"
            python += f".compensate({undo}, {n})"
        elif may_lose or rng.random() < 0.15:
            rwf, python = f"{rwf} timeout 9d best_effort", f"{python}.best_effort()"
        else:
            rwf += " timeout 9d"
        return (
            f"compute x{n} = job.{name}({n}) {rwf}",
            f"yield from Compute('x{n}', {name}, {n}){python}",
        )

    def statement(self, depth, in_saga, may_lose=False):
        """Return a statement other than a callback."""
        while (pair := super().statement(depth, in_saga, may_lose))[0].startswith("callback"):
            pass
        if pair[0] == "call kid()":
            return tuple(map("".join, zip(pair, self.queue(), strict=True)))
        return pair


def valid_program(rng, **options):
    """Return a program that the checker of `.rwf` accepts."""
    while True:
        program = Program(rng, **options)
        if not compile_source(Source("w.rwf", program.rwf)).has_errors:
            return program
