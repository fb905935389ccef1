"""Prints the trees of a story as one `.rwf` workflow that does what `tests.harness.runs.flows` does with them.

The input is a list of generations, as in Python, but each is only a label that selects its code. A step's name has
``_`` where Python has ``-``, and a service gets its options as JSON text, because the language has no floats.
"""

from __future__ import annotations

import json

from tests.harness.runs.flows import ASKED, FIRST_RETRY_S, FLOW, activity_name, ask_payload
from tests.harness.runs.services import SERVICES, SUFFIXES
from tests.harness.runs.story import trees

UNSAYABLE = {
    "bug": "no statement can park a run, so it is printed as the corrected code",
    "tally": "a response is a pure expression, so it is printed without the handler's state",
    "value": "the language has no random values, so it is printed with the current time",
    "unattended": "it belongs to the declaration of a signal, not to one wait, so it is left out",
    "save": "an error cannot outlive its `catch`, so the parts are printed as plain steps",
    "booked": "a service gets its options as constant text, so no result is added to them",
    "later": "a wait that responds later has no check, so it accepts unwelcome updates too",
    "forgets": "the compiler requires an `answer` on each path",
    "mutates": "values are immutable",
    "raises": "like `idempotent`, it belongs to an activity, so all steps of one activity share it",
    "priority": "`limit` has no priority",
    "race.limit": "all arms of a `race` start together",
}
"""What is printed only approximately, and why."""

SIGNATURE = "(generations: list<json>, kept: list<string>) -> list<string>"
PREAMBLE = """
error Chosen
error No
error ConnectionError
error Unwelcome
activity service.publish(token: string) -> string?
fn respond(value: string) -> string {
  require value[-1:] != "!" else Unwelcome()
  return "re {value}"
}
fn child(label: string) -> json {
  let options: map<string, bool> = {}
  let parts: list<json> = ["generation", label, options]
  return parts
}
"""
ALWAYS = "len(generations) > 0"
"""A true condition. After a bare `fail`, the compiler would refuse the next statement as unreachable."""


def labelled(generations, label):
    """Return the input that selects the printed code of these generations."""
    return [["generation", f"{label}.{n}", tree[2]] for n, tree in enumerate(generations)]


def activity_of(tree):
    """Return the activity that a tree calls with its own options, or None."""
    service = {"work": "work", "book": "book", "lease": "open"}.get(tree[0])
    return service and activity_name(service, tree[2])


def declarations(story):
    """Return ``raises`` and ``idempotent`` for each activity, from the last step that has them."""
    declared = {}
    for tree in trees(story):
        own = {key: tree[2][key] for key in ("raises", "idempotent") if key in tree[2]}
        declared.setdefault(activity_of(tree), {}).update(own)
    return declared


def _declaration(declared):
    errors = ", ".join(["No", *declared.get("raises", ())])
    return f" raises {errors}" + " idempotent" * ("idempotent" in declared)


def printed(story, version, *, amended=False):
    """Return the source of one version. An amended one has another meaning hash, and the same steps."""
    printer = _Printer(version, 0 if amended else version)
    for number, run in enumerate(story["runs"]):
        printer.generations(run["generations"], f"r{number}")
    declared = declarations(story)
    errors = sorted({name for each in declared.values() for name in each.get("raises", ())})
    activities = [f"error {name}" for name in errors] + [
        f"activity service.{name}{suffix}(options: string, booking: string? = none)"
        f" -> {'json' if name == 'work' else 'string'}"
        + _declaration(declared.get(f"service.{name}{suffix}", {}))
        for name in SERVICES
        for suffix in SUFFIXES
    ]
    others = sorted(printer.children - {(FLOW, version)})
    workflow = _block(
        f"workflow {FLOW} version {version} {SIGNATURE}{' search tag' * (version == 2)}",
        *(f"signal {name}(value: string)" for name in "ab"),
        *(f"update {name}(value: string) -> string" for name in "utl"),
        "query tagged -> string = tag",
        'checkpoint tag = "t"',
        "var all = kept",
        "let label = decode(string, decode(list<json>, generations[0])[1])",
        *_block(
            "match label",
            *printer.cases,
            f'case _ {{ fail "code {printer.code} lacks {{label}}" }}',
        ),
        "return all",
    )
    contracts = [f"workflow {name} version {number} {SIGNATURE}" for name, number in others]
    return "\n".join([PREAMBLE, *activities, *contracts, *workflow, ""])


def _block(head, *lines):
    return [f"{head} {{", *(f"  {line}" for line in lines), "}"]


def _span(seconds):
    return f"{round(seconds * 1000)}ms"


def _limits(options, *names):
    return "".join(f" {name} {_span(options[name])}" for name in names if name in options)


def _effort(options):
    return " best_effort" * ("best_effort" in options)


def _call(service, options, *more):
    """Return the call of a service, with its clauses."""
    text = json.dumps(json.dumps(options)).replace("{", "\\{").replace("}", "\\}")
    arguments = ", ".join([text, *more])
    call = f"{activity_name(service, options)}({arguments}){_effort(options)}"
    if options.get("once"):
        call += " at_most_once"
    elif "tries" in options:
        growth = "500ms factor 3 jitter 20%" if options.get("backoff") else "1m factor 2 jitter 0%"
        call += f" retry {options['tries']} backoff {_span(FIRST_RETRY_S)}..{growth}"
        for option, word in (("only", "on"), ("never", "never")):
            if option in options:
                call += f" {word} {', '.join(options[option])}"
    return call + _queue("steps", options) + _limits(options, "timeout", "deadline", "heartbeat")


def _queue(name, options):
    """Return the clause that puts a step or a child into a queue, if it has a key."""
    return f' limit "{name}" by "{options["queue"]}"' if "queue" in options else ""


def _taken(name, message, kept):
    return [
        f"checkpoint {name}_taken = {message}.value",
        f'{kept} = {kept} + ["={{{message}.value}}"]',
    ]


def _bounds(options, branches):
    """Return the limit and the tolerance of a group. Of two tolerances, the stricter one applies."""
    bounds = f" limit {options['limit']}" if "limit" in options else ""
    if options.get("failures", branches) < options.get("percent", 100) * branches / 100:
        return f"{bounds} tolerate {options['failures']}"
    return f"{bounds} tolerate {options['percent']}%" if "percent" in options else bounds


class _Printer:
    """Has a method for each kind of tree. Each returns lines that append what the run keeps to the list ``kept``."""

    def __init__(self, version, code):
        self.version, self.code = version, code
        self.cases = []
        self.children = set()
        self._label = ""
        self._items = ""
        """The variables of the enclosing loops, as an interpolation."""

    def generations(self, generations, label):
        outer, self._items = (self._label, self._items), ""
        for n, (_, _, options, *parts) in enumerate(generations):
            self._label = f"{label}.{n}"
            lines = _block("saga", *self.all(parts, "all"))
            if n + 1 < len(generations):
                newest = " on newest" * bool(options.get("newest"))
                lines.append(f"restart with (generations: generations[1:], kept: all){newest}")
            self.cases += _block(f'case "{self._label}"', *lines)
        self._label, self._items = outer

    def all(self, trees, kept):
        return [
            line
            for kind, name, options, *parts in trees
            for line in getattr(self, f"_{kind}")(name, options, parts, kept)
        ]

    # -------------------------------------------------------------- steps
    def _work(self, name, options, _parts, _kept):
        if not options.get("own_key"):
            return [f"compute {name} = {_call('work', options)}"]
        # The step's place in the story and the time stand in for Python's `Uuid`.
        call = _call("work", {**options, "own_key": "KEY"}).replace("KEY", f"{{{name}_key}}")
        return [
            f"compute {name}_now = now()",
            f'let {name}_key = "{self._label} {name} {{{name}_now}}{self._items}"',
            f"compute {name} = {call} key {name}_key",
        ]

    def _book(self, name, options, _parts, kept):
        script = {"script": ["busy"] * options.get("refusals", 0)}
        undo = _call("unbook", options.get("undo", script), name)
        step = f"compute {name} = {_call('book', options)} compensate {undo}"
        return [step, f"{kept} = {kept} + [{name}]"]

    def _lease(self, name, options, parts, kept):
        opening = f"compute {name}_open = {_call('open', options)}"
        closing = f"compute {name}_close = {_call('close', {'takes': options.get('takes', 0)})}"
        return [*_block("try", opening, *self.all(parts, kept)), *_block("finally", closing)]

    # -------------------------------------------------------------- time and values
    def _nap(self, _name, options, _parts, _kept):
        return [f"sleep {_span(options.get('s', 0))}"]

    def _until(self, name, options, _parts, _kept):
        return [f"compute {name} = now()", f"sleep until {name} + {_span(options.get('s', 0))}"]

    def _value(self, name, _options, _parts, kept):
        return [f"compute {name} = now()", f'{kept} = {kept} + ["={{{name}}}"]']

    def _long(self, name, _options, _parts, kept):
        check = f"compute {name} = history_is_long()"
        return ['log "a line"', check, f'{kept} = {kept} + ["={{{name}}}"]']

    def _log(self, _name, _options, _parts, _kept):
        return ['log "a line"']

    def _cell(self, name, _options, _parts, _kept):
        return [f"checkpoint {name} = 0", f"{name} = 1"]

    def _fail(self, name, options, _parts, _kept):
        fails = options.get("version", self.code) == self.code
        return [f'if {ALWAYS} {{ fail Chosen(message: "{name}") }}'] * fails

    def _bug(self, _name, _options, _parts, _kept):
        return []

    # -------------------------------------------------------------- messages
    def _signal(self, name, options, _parts, kept):
        wait = f"await {options.get('name', 'a')} as {name}"
        if "timeout" not in options:
            return [wait, *_taken(name, name, kept)]
        return [
            f'{wait}{_limits(options, "timeout")} else {{ {kept} = {kept} + ["=None"] }}',
            *_block(f"if {name} is not none", *_taken(name, name, kept)),
        ]

    def _update(self, name, _options, _parts, kept):
        return [f"await u as {name} answer respond({name}.value)", *_taken(name, name, kept)]

    def _later(self, name, options, parts, kept):
        response = f'with "re {{{name}.value}} {{{kept}[len({kept}) - 1]}}"'
        refusal = f'fails Chosen(message: "{name}")'
        answer = f"answer {name} {refusal if options.get('refuses') else response}"
        body = self.all(parts, kept)
        if options.get("cleanup"):
            body = [*_block("try", *body), *_block("finally", answer)]
        else:
            body.append(answer)
        return [f"await l as {name}", *_taken(name, name, kept), *body]

    def _arm(self, name, source, kept):
        message = f"{name}_{source}"
        response = f" answer respond({message}.value)" * (source in "ut")
        return _block(f"on {source} as {message}{response}", *_taken(name, message, kept))

    def _tally(self, name, _options, _parts, kept):
        late = f'after 6s {{ {kept} = {kept} + ["=None"] }}'
        return _block(f"race as {name}", *self._arm(name, "t", kept), late)

    def _either(self, name, options, parts, kept):
        other = self._arm(name, "u" if options.get("update") else "b", kept)
        for n, part in enumerate(parts, 2):
            other += _block(f"branch b{n}", *self.all([part], kept))
        return _block(f"race as {name}", *self._arm(name, "a", kept), *other)

    def _callback(self, name, options, parts, kept):
        return [
            f"callback {name}: string{_limits(options, 'timeout', 'heartbeat')}",
            f"compute {name}_publish = service.publish({name}.token){_effort(options)}",
            *self.all(parts, kept),
            f"await {name} as {name}_result",
            f'{kept} = {kept} + ["={{{name}_result}}"]',
        ]

    # -------------------------------------------------------------- children
    def _input(self, name, parts):
        """Print one generation for each part, and return the arguments that select them."""
        generations, label = (
            [["generation", "g", {}, part] for part in parts],
            f"{self._label}.{name}",
        )
        self.generations(generations, label)
        given = ", ".join(f'child("{each[1]}")' for each in labelled(generations, label))
        return f"(generations: [{given}], kept: [])"

    def _child(self, name, options, parts):
        workflow, version = options.get("of", FLOW), options.get("at", self.version)
        self.children.add((workflow, version))
        return f"{name} = {workflow} version {version} {self._input(name, parts)}"

    def _call(self, name, options, parts, _kept):
        return [
            f"call {self._child(name, options, parts)}{_queue('children', options)}{_effort(options)}"
        ]

    def _start(self, name, options, parts, _kept):
        close = f" close {options['close']}" if "close" in options else ""
        return [f"start {self._child(name, options, parts)}{close}{_queue('children', options)}"]

    # -------------------------------------------------------------- other runs
    def _ask(self, name, options, parts, kept):
        lines, target, start = [], f'"{options.get("target", "nobody")}"', ""
        if parts and "target" not in options:
            lines, target = self._start(name, options, parts, kept), name
        elif parts:
            start = f" with start {self._input(name, parts)}"

        def step(verb, payload):
            run = f"{FLOW} version {self.version} ({target})"
            others = {
                "cancel": f"cancel {target}",
                "result": f"await {run}",
                "close": _call("close", {}),
            }
            return others.get(verb, f'send {run}.{verb}(value: "{payload}"){start}')

        payload = ask_payload(name, options, "{self.id}").replace(ASKED, "{label[:0]}" + ASKED)
        for verb in options.get("verbs", "a"):
            lines.append(step(verb, payload))
            if "undo_verb" in options and verb not in ("cancel", "result"):
                lines[-1] += f" compensate {step(options['undo_verb'], ASKED)}"
        return lines

    # -------------------------------------------------------------- structure
    def _steps(self, name, _options, parts, kept):
        """A `while` loop that executes one part in each iteration."""
        turns = [
            line
            for n, part in enumerate(parts, 1)
            for line in _block(f"if {name} == {n}", *self.all([part], kept), "continue")
        ]
        loop = _block(f"while true max {len(parts) + 1}", f"{name} = {name} + 1", *turns, "break")
        return [f"var {name} = 0", *loop]

    def _scope(self, name, _options, parts, kept):
        return _block(f"for {name} in [0]", *self.all(parts, kept))

    def _try(self, name, _options, parts, kept):
        saga = _block("saga", *self.all(parts[:1], name))
        return [
            *_block("try", f"var {name}: list<string> = []", *saga, f"{kept} = {kept} + {name}"),
            f"catch CompensationFailed as {name}_error {{ fail {name}_error }}",
            *_block("catch", *self.all(parts[1:], kept)),
        ]

    _save = _steps

    def _wrap(self, name, _options, parts, kept):
        return [
            *_block("try", *self.all(parts, kept)),
            f"catch CompensationFailed as {name}_error {{ fail {name}_error }}",
            f'catch {{ fail Chosen(message: "{name}") }}',
        ]

    def _regret(self, name, _options, parts, _kept):
        return _block("saga", f"var {name}: list<string> = []", *self.all(parts, name), "undo")

    def _branch(self, name, part, *, saga=False):
        kept = f"{name}_kept"
        lines = self.all([part], kept)
        lines = _block("saga", *lines) if saga else lines
        return [f"var {kept}: list<string> = []", *lines, f"give {kept}"]

    def _branches(self, head, name, parts, **how):
        branches = [
            line
            for n, part in enumerate(parts)
            for line in _block(f"branch b{n}", *self._branch(name, part, **how))
        ]
        return _block(f"{head} as {name}", *branches)

    def _race(self, name, _options, parts, kept):
        return [*self._branches("race", name, parts), f"{kept} = {kept} + {name}"]

    def _parallel(self, name, options, parts, kept):
        results = " + ".join(f"{name}.b{n}" for n in range(len(parts)))
        group = self._branches(f"parallel{_bounds(options, len(parts))}", name, parts)
        return [*group, f"{kept} = {kept} + {results}"]

    def _each(self, name, options, parts, kept):
        item, outer = f"{name}_item", self._items
        by = f' by "i{{{item}}}"' * bool(options.get("named"))
        self._items += f" {{{item}}}"
        head = f"for {item} in range(2){by} parallel{_bounds(options, 2)} collect {name}"
        loop = _block(head, *self._branch(name, parts[0]))
        self._items = outer
        return [*loop, f"{kept} = {kept} + {name}[0] + {name}[1]"]

    def _tolerate(self, name, options, parts, kept, enough=""):
        bounds = f"{enough}{_bounds(options, len(parts))} outcomes"
        if options.get("each"):
            cases = [
                line
                for n, part in enumerate(parts)
                for line in _block(
                    f"case {n if n + 1 < len(parts) else '_'}", *self._branch(name, part, saga=True)
                )
            ]
            head = f"for {name}_item in range({len(parts)}) parallel{bounds} collect {name}"
            group = _block(head, *_block(f"match {name}_item", *cases))
            results = name
        else:
            group = self._branches(f"parallel{bounds}", name, parts, saga=True)
            results = f"[{', '.join(f'{name}.b{n}' for n in range(len(parts)))}]"
        merge = f"case outcome.Completed(value) {{ {kept} = {kept} + value }} case _ {{}}"
        return [*group, *_block(f"for {name}_end in {results}", f"match {name}_end {{ {merge} }}")]

    def _enough(self, name, options, parts, kept):
        return self._tolerate(name, options, parts, kept, " min 1")
