"""Generates well-typed pure code, puts it in every place where it may stand, and requires one value from all.

Each place is a workflow of its own, so none can rely on the types or functions that another one uses.

    python -m tests.lang.places --minutes 10
"""

import re
from itertools import count
from random import Random

from raftoral.lang.compile import Source, compile_source
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.format import format_source
from raftoral.lang.inspecting import Inspector, Typed
from raftoral.lang.render import render_all
from raftoral.testing import run_trial
from raftoral.testing.coverage import Coverage
from tests.seeds import main

TYPES = """
enum Size { Small Large }
enum Event { Seen(n: int) Lost }
record Inner { size: Size = Size.Small }
record Cart { Id: string  n: int = 1  inner: Inner = Inner()  note: string? }
error Refused { Code: int  cart: Cart? }
error Gone { Code: int }
const TWO = 2
"""

# The forms of each type, separated by `;`. The first has no holes. <type> is a hole, and @ a unique number.
FORMS = {
    "int": """
        3; TWO; <int> + <int>; <int> * 2 - 1; <int> // 2; <int> % 5; -<int>; abs(<int>); len(<ints>);
        len(<string>); sum(<ints>); min(<int>, <int>); max(<ints> + [0]); whole(<decimal>); <cart>.n;
        <maybe> ?? <int>; ([1] + <ints>)[-1]; if <bool> then <int> else <int>;
        count(x@ > <int> for x@ in <ints>); date_part(<time>, "day"); <span> // 1h; Refused(Code: <int>).Code;
        Gone(Code: 1).attempts; decode(int, <int>); len(decode(bytes, "YQ=="))
    """,
    "maybe": """
        first([1]); last(<ints>); <map>[<string>]; decode(Cart?, <cart>)?.n; decode(Cart?, none)?.n;
        if <bool> then none else <int>
    """,
    "decimal": """
        1.5; <decimal> + <int>; <decimal> * 2; round(<decimal>, 1); round_down(<decimal>, 1);
        number(<string>) ?? 0.5; <money> / 2EUR;
        sum([<decimal>, 1.0])
    """,
    "money": "2.50EUR; <money> + <money>; <money> * 2; round(<money>); round_up(<money>); round_half_up(<money>); "
    "split(<money> * 2, 2)[0]; sum([<money>])",
    "span": '1h; <span> + <span>; <span> * 2; <time> - <time>; decode(duration, "90m"); max(<span>, 1s)',
    "time": "2026-03-01T00:00:00Z; <time> + <span>; min(<time>, <time>)",
    "string": """
        "a b/é"; "{TWO} {Event.Seen(n: 1)}"; <string> + <string>; <string>[1:]; text(<int>); text(<event>);
        <cart>.Id; lower(<string>); upper(<string>); trim(<string>); replace(<string>, "a", "b");
        join(keys(<map>), ","); split(<string>, " ")[0]; hash(<cart>); encode_json(<cart>);
        format_json({a: <map>, b: 1});
        url_encode(<string>); Refused(Code: 1, message: <string>).message;
        first([Gone(Code: 1)])?.name; text(Gone(Code: <int>))
    """,
    "bool": """
        true; false; not <bool>; <bool> and <bool>; <bool> or <bool>; <int> < <decimal>; <cart> == <cart>;
        <json> != <json>; <int> in <ints>; <string> not in <map>; <string> in <string>; <maybe> is none;
        <json> is not none; <size> < <size>; <event> is Event.Seen(n: 1 | 3); <cart> is not Cart(Id: "a");
        starts_with(<string>, "a"); any([<bool>]); all([<bool>])
    """,
    "ints": """
        [3, 1]; [<int>, <int>]; range(3); range(9, <int> % 5, -2); <ints> + <ints>; <ints>[:<int>];
        reverse(<ints>); sort(<ints>, descending: <bool>); distinct(<ints>); values(<map>);
        [x@ + i@ for i@, x@ in <ints> if <bool>]; [v@ + len(k@) for k@, v@ in <map>];
        [c@.n for c@ in decode(list< Cart >, [<cart>])]
    """,
    "map": """
        {a: 1}; {Key: <int>, "b c": <int>}; {...<map>, "k{TWO}": <int>}; merge(<map>, <map>);
        without(<map>, "a")
    """,
    "cart": """
        Cart(Id: "a"); Cart(Id: <string>, n: <int>); {...<cart>, Id: <string>}; decode(Cart, {Id: <string>});
        sort([<cart>, <cart>], by: "Id")[0]; decode(Cart, parse_json(format_json(<cart>)))
    """,
    "size": 'Size.Large; <cart>.inner.size; decode(Size, "Small")',
    "event": "Event.Lost; Event.Seen(n: <int>); decode(Event, <event>)",
    "json": """
        parse_json("[0.5]"); decode(json, <cart>)["inner"]["size"]; decode(json, <ints>)[1]; <json> ?? <int>;
        decode(json, {a: <money>, b: [<time>, <bool>]})
    """,
    # Statements change the variable `n`.
    "do": """
        n = n + 1; n = n * 2 + <int>; let v@ = <cart> n = n + v@.n; <do> <do>;
        if <bool> { <do> } else if <bool> { <do> } else { <do> };
        for x@ in <ints> { if x@ == 1 { continue } <do> if <bool> { break } };
        for _k@, v@ in <map> { n = n + v@ }; var i@ = 0 while i@ < 2 max 2 { i@ = i@ + 1 <do> };
        require n == n else "never";
        match <event> { case Event.Seen(n: m@) if <bool> { n = m@ } case _ { <do> } };
        match <cart> { case Cart(Id: "a" | "b") { <do> } case c@ { n = c@.n } };
        match decode(outcome< int >, ["Completed", {value: <int>}]) {
            case outcome.Completed(value: v@) { n = v@ } case _ {} };
        try { <do> <fail> } catch Refused as e@ { n = e@.Code + (e@.cart?.n ?? 0) }
            catch Cancelled { return 9 } catch { <do> };
        try { <fail> } catch Refused, Gone as e@ { n = e@.Code }
            catch Cancelled { return 9 } catch as e@ { n = len(e@.name) };
        try { try { <fail> } catch as e@ { fail e@ } finally { n = n + <int> } }
            catch Cancelled { return 9 } catch {};
        for _x@ in <ints> { try { if <bool> { break } <do> } finally { n = n + 5 } };
        try { if <bool> and n > 3 { return n } } finally { n = n + twice(n) }
    """,
    "fail": """
        fail "no"; fail Refused(Code: <int>, cart: <cart>); require <bool> else Gone(Code: <int>);
        fail Cancelled(); n = decode(int, <json>); n = <ints>[<int>]; n = 1 // (n - n);
        while true max 1 { <do> }; n = checked(<int>);
        n = first([Gone(Code: x@) for x@ in <ints> if <bool>])?.Code
    """,
}
CHOICES = {kind: [form.strip() for form in forms.split(";")] for kind, forms in FORMS.items()}
STATEMENTS = ("do", "fail")
HELPERS = """
fn twice(n: int) -> int { return 2 * n }
fn checked(n: int) -> int { require n > 3 else Gone(Code: n) return n }
"""

# The definitions of a place, the inputs and the body of its workflow, and the lines of its test. $ is the code.
PLACES = [
    ("", "", "return $", "expect result == WANTED"),
    ("fn f@() -> json { return $ }", "", "return f@()", "expect result == WANTED"),
    ("", "", "query q -> json = $ return 0", "expect q == WANTED"),
    ("", "", "update u() -> json await u answer $ return 0", "at 1s update u() returns WANTED"),
    ("", "", "parallel as p { branch b { give $ } } return p.b", "expect result == WANTED"),
    ("", "", "return 0", "expect decode(json, $) == WANTED"),
    ("", "x: json", "return x", "given (x: $) expect result == WANTED"),
    (
        "activity a@() -> json",
        "",
        "compute x = a@() return x",
        "mock a@ returns $ expect result == WANTED",
    ),
    (
        "",
        "",
        "signal s(x: json) await s as v return v.x",
        "at 1s signal s($) expect result == WANTED",
    ),
]
CONSTANT_PLACES = [
    ("const C@ = $", "", "return C@", "expect result == WANTED"),
    ("", "x: json = $", "return x", "expect result == WANTED"),
    ("record R@ { x: json = $ }", "", "return decode(R@, {}).x", "expect result == WANTED"),
    ("fn f@(x: json = $) -> json { return x }", "", "return f@()", "expect result == WANTED"),
]


def generate(rng, kind, depth, numbers):
    """Return an expression of a type, or statements."""
    form = rng.choice(CHOICES[kind]) if depth else CHOICES[kind][0]
    text = re.sub(
        r"<(\w+)>",
        lambda hole: generate(rng, hole[1], depth - 1, numbers),
        form.replace("@", str(next(numbers))),
    )
    return text if kind in STATEMENTS or not depth else f"({text})"


def check(seed, _folder=None):
    """Check the program of one seed. The debugger's evaluation supplies the value."""
    rng = Random(seed)
    if seed % 2:
        body = f"var n = 1 {generate(rng, 'do', rng.randint(1, 4), count())} return n"
        head, code = f"{TYPES}{HELPERS}fn code() -> int {{ {body} }}\n", "code()"
        places = [*PLACES, ("", "", body, "expect result == WANTED")]
    else:
        kind = rng.choice([each for each in FORMS if each not in STATEMENTS])
        head, code = TYPES, generate(rng, kind, rng.randint(1, 4), count())
        places = PLACES + CONSTANT_PLACES
    inspector = Inspector(Source("p.rwf", head), None)
    value = inspector.evaluate(code, inspector.outside()).value
    text = f"{head}const WANTED: json = {''.join(inspector.literal(Typed(value)))}\n"
    for number, (before, inputs, block, lines) in enumerate(places):
        place = f'{before}\nworkflow w@ version 1 ({inputs}) -> json {{ {block} }}\ntest "@" for w@ {{ {lines} }}\n'
        text += place.replace("@", str(number)).replace("$", code)
    if rng.random() < 0.2:
        text = format_source(Source("p.rwf", text).clean(), Diagnostics())
    compiled = compile_source(Source("p.rwf", text))
    assert not compiled.has_errors, render_all(compiled.diagnostics, compiled.source)
    coverage = Coverage(compiled) if rng.random() < 0.3 else None
    for place, trial in zip(places, compiled.tests, strict=True):
        verdict = run_trial(trial, compiled, coverage=coverage)
        assert verdict.passed, f"{verdict.wrong}\nin {place} with {code}\n{head}"


if __name__ == "__main__":
    main(check)
