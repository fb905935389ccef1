"""Random programs with slow, failing and held steps, in `.rwf` and in Python, for `failing_drafts`.

Sleeps and limits have random lengths, because steps that are due together may end in either order.
"""

from itertools import count
from textwrap import indent

from raftoral.lang.compile import Source, compile_source

RWF_HEAD = """
error Declined
error Broken
activity job.plain(n: int) -> int raises Declined
activity job.safe(n: int) -> int raises Declined idempotent
activity job.back(n: int) idempotent
"""
PYTHON_HEAD = """
from raftoral import *

@activity("job.plain", raises="Declined")
def plain(n: int) -> int: ...
@activity("job.safe", raises="Declined", idempotent=True)
def safe(n: int) -> int: ...
@activity("job.back", idempotent=True)
def back(n: int) -> None: ...
"""
POLICIES = (
    ("", ""),
    ("", ""),
    ("retry 3 backoff 1s", ".retry(3, first='1s', longest='1s')"),
    ("at_most_once", ".at_most_once()"),
)


def _body(text):
    return indent(text, "    ")


class Program:
    """A workflow `top` with a child. If it ``restarts``, it may do so on a second version. ``calls`` weights its calls.

    Each part is a pair: its text in `.rwf`, and in Python.
    """

    def __init__(self, rng, *, restarts, calls=1):
        self.calls = calls
        self.rng, self.numbers = rng, count(1)
        parts = [(RWF_HEAD, PYTHON_HEAD), self.workflow("kid", 1)]
        parts.append(self.workflow("top", 1, restarts=restarts))
        if restarts:
            parts.append(self.workflow("top", 2))
        self.rwf, self.python = map("".join, zip(*parts, strict=True))

    def span(self):
        """Return a duration."""
        return f"{self.rng.randrange(10**4, 10**6)}ms"

    def workflow(self, name, version, *, restarts=False):
        """Return a workflow that ends with a wait for the signal `go`."""
        self.has_child, limit = name == "top", self.span()
        rwf, python = self.block(2 if self.has_child else 1, in_saga=False)
        rwf += f"\nawait go timeout {limit} else {{}}"
        python += f"\nyield from ReceiveSignal('go').timeout('{limit}')"
        if restarts:
            rwf += "\nif again { restart with (again: false) on newest }"
            python += "\nif again:\n    yield from ContinueAsNew(again=False).on_newest()"
        return (
            f"workflow {name} version {version} (again: bool = true) {{\nsignal go()\n{rwf}\n}}\n",
            f"\n@durable({name!r}, version={version}, since={version})\n"
            f"def {name}{version}(again: bool = True):\n{_body(python)}\n",
        )

    def block(self, depth, **where):
        """Return one or two statements."""
        statements = [self.statement(depth, **where) for _ in range(self.rng.randint(1, 2))]
        return tuple(map("\n".join, zip(*statements, strict=True)))

    def compute(self, n, *, in_saga, may_lose):
        """Return a step with random options."""
        rng, name, timeout = self.rng, self.rng.choice(["plain", "safe"]), self.span()
        rwf, python = rng.choice(POLICIES)
        limits = {"timeout": timeout}
        if limit := rng.choice(["", "", "deadline", "heartbeat"]):
            limits[limit] = self.span()
        for word, span in limits.items():
            rwf, python = f"{rwf} {word} {span}", f"{python}.{word}('{span}')"
        if in_saga and rng.random() < 0.6:
            rwf += f" compensate job.back({n}) timeout {timeout}"
            python += f".undone_by(lambda _: Compute(None, back, {n}).timeout('{timeout}'))"
        elif may_lose or rng.random() < 0.15:
            rwf, python = f"{rwf} best_effort", f"{python}.best_effort()"
        return (
            f"compute x{n} = job.{name}({n}) {rwf}",
            f"yield from Compute('x{n}', {name}, {n}){python}",
        )

    def statement(self, depth, in_saga, may_lose=False):
        """Return a statement. With ``may_lose``, it is in a race."""
        rng, n, span = self.rng, next(self.numbers), self.span()
        kinds = ["compute"] * 7 + ["sleep", "callback"]
        if self.has_child and not may_lose:
            kinds += ["call"] * self.calls
        if depth:
            kinds += ["saga", "race", "parallel", "try"] * 3 + ["finally"]

        def inner(**changes):
            return self.block(depth - 1, **{"in_saga": in_saga, "may_lose": may_lose} | changes)

        match rng.choice(kinds):
            case "compute":
                return self.compute(n, in_saga=in_saga, may_lose=may_lose)
            case "sleep":
                return f"sleep {span}", f"yield from Sleep('{span}')"
            case "callback":
                beat = self.span()
                return (
                    f"callback b{n}: int timeout {span} heartbeat {beat}\nawait b{n} as v{n}",
                    f"b{n} = yield from Callback('b{n}', int).timeout('{span}').heartbeat('{beat}')\n"
                    f"yield from b{n}.wait()",
                )
            case "call":
                return "call kid()", f"yield from CallWorkflow('c{n}', kid1)"
            case "saga":
                rwf, python = inner(in_saga=True)
                return (
                    f"saga {{\n{rwf}\nsleep {span}\n}}",
                    f"def s{n}():\n{_body(python)}\n    yield from Sleep('{span}')\nyield from Saga(s{n}())",
                )
            case "race":
                rwf, python = inner(may_lose=True, in_saga=True)
                return (
                    f"saga {{ race {{\nbranch a{n} {{\n{rwf}\n}}\nafter {span} {{}}\n}} }}",
                    f"def a{n}():\n{_body(python)}\n"
                    f"yield from Saga(Race(None, a=a{n}(), after=Sleep('{span}')))",
                )
            case "parallel":
                (rwf_a, python_a), (rwf_b, python_b), other = inner(), inner(), self.span()
                return (
                    f"parallel {{\nbranch a{n} {{\nsleep {span}\n{rwf_a}\n}}\n"
                    f"branch b{n} {{\nsleep {other}\n{rwf_b}\n}}\n}}",
                    f"def a{n}():\n    yield from Sleep('{span}')\n{_body(python_a)}\n"
                    f"def b{n}():\n    yield from Sleep('{other}')\n{_body(python_b)}\n"
                    f"yield from Parallel(None, a=a{n}(), b=b{n}())",
                )
            case "finally":
                (rwf, python), last = inner(), self.compute(n, in_saga=False, may_lose=False)
                return (
                    f"try {{\n{rwf}\n}} finally {{ {last[0]} }}",
                    f"try:\n{_body(python)}\nfinally:\n    {last[1]}",
                )
            case _:
                rwf, python = inner()
                return (
                    f'try {{\n{rwf}\n}} catch as e{n} {{ log "{{e{n}.name}}" }}',
                    f"try:\n{_body(python)}\nexcept WorkflowFailed as e{n}:\n    yield from Log(e{n}.name)",
                )


def valid_program(rng, **options):
    """Return a program that the checker of `.rwf` accepts, and its units."""
    while True:
        program = Program(rng, **options)
        compiled = compile_source(Source("w.rwf", program.rwf))
        if not compiled.has_errors:
            return program, compiled.units
