"""Patterns for syntax from other languages and for commonly confused constructs, with their `.rwf` rewrites.

Someone who knows JavaScript writes ``a && b``. A parser would only say that it did not expect `&`. A *habit* is a
pattern that recognizes such a mistake, with a message ("`&&` is written `and`") and usually a rewrite. The table
`SYNTAX` holds those that are tried at a syntax error, and `MEANING` those that are tried at a name or type error.
Earlier entries are preferred.

A pattern is searched for in one line, without its indentation and comment, and with the contents of strings replaced by
``_``. So ``"_*"`` matches any string. Patterns may be broad, because a rewrite is suggested only if it improves the
source. ``…`` in a rewrite is a placeholder for a value that the author must supply.

The callers test the rewrites, so several entries may have the same pattern: ``x = f(1)`` matches both the entry for an
activity and that for a workflow. `.rwf` is Raftoral's language for workflows. In it, `compute` calls an activity,
`call` runs a child workflow, `await` waits for a signal, and `give` ends a parallel branch. A file may also have tests,
with `given`, `mock`, `at` and `expect`.

`find_habits` does the search. After it come helpers and shared fragments of patterns, and then the two tables. Read an
entry by its message and rewrite. A comment shows the mistaken source where the pattern is hard to read.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.lang.source import STRING_OR_COMMENT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence


class Habit(NamedTuple):
    """A pattern with its message, rewrite and help, each of which may refer to the pattern's groups by number.

    A rewrite may also be a function, which gets the groups as arguments. A ``safe`` rewrite is the only plausible one,
    and may be applied automatically. A ``safe`` habit without a rewrite is reported even if some other repair would
    parse.
    """

    pattern: str
    message: str
    rewrite: str | Callable[..., str] | None = None
    help: str = ""
    safe: bool = False


class HabitMatch(NamedTuple):
    """A match of a habit from ``start`` to ``end``, with its replacement in ``new``."""

    start: int
    end: int
    message: str
    new: str | None
    help: str = ""
    safe: bool = False


def mask_strings(text: str) -> str:
    """Replace comments with spaces and the contents of strings with ``_``, keeping all offsets."""

    def mask(found: re.Match[str]) -> str:
        token = found[0]
        if token[0] == "#":
            return " " * len(token)
        return (
            f'"{re.sub(".", "_", token[1:-1])}"' if len(token) > 1 and token[-1] == '"' else token
        )

    return STRING_OR_COMMENT.sub(mask, text)


def line_at(masked: str, offset: int) -> tuple[int, int]:
    """Return the start and end of the code in the line at ``offset``, without surrounding whitespace."""
    start, end = masked.rfind("\n", 0, offset) + 1, masked.find("\n", offset)
    line = masked[start : end if end >= 0 else None].rstrip()
    return start + len(line) - len(line.lstrip()), start + len(line)


def find_habits(
    habits: Sequence[Habit], text: str, masked: str, offset: int
) -> Iterator[HabitMatch]:
    """Yield the matches of ``habits``, in order, in the line at ``offset``. ``masked`` is from `mask_strings`."""
    start, end = line_at(masked, offset)
    for habit in habits if end - start <= LINE_MAX else ():
        for occurrence in re.finditer(habit.pattern, masked[start:end]):
            # Take the groups from the real text, so that strings have their contents. Group 0 is the whole match, and a
            # group that took no part is empty.
            groups = [text[start + a : start + b] for a, b in occurrence.regs]
            new = (
                habit.rewrite(*groups[1:])
                if callable(habit.rewrite)
                else habit.rewrite and _expand_groups(habit.rewrite, groups)
            )
            message = _expand_groups(habit.message, groups)
            help_ = _expand_groups(habit.help, groups)
            yield HabitMatch(
                start + occurrence.start(),
                start + occurrence.end(),
                message,
                new,
                help_,
                habit.safe,
            )


def _expand_groups(template: str, groups: list[str]) -> str:
    return re.sub(r"\\(\d)", lambda found: groups[int(found[1])], template)


def _word(foreign: str, native: str, *, safe: bool = False) -> Habit:
    """Return the habit that replaces a word matching the pattern ``foreign`` with ``native``."""
    return Habit(rf"(?<![\w.])(?:{foreign})\b", rf"`\0` is written `{native}`", native, safe=safe)


def _operator(foreign: str, native: str) -> Habit:
    """Return the habit that replaces an operator matching the pattern ``foreign`` with ``native``."""
    return Habit(rf" *({foreign}) *", rf"`\1` is written `{native}`", f" {native} ", safe=True)


def _advice(pattern: str, message: str, help_: str) -> Habit:
    """Return a habit that has help text but no rewrite."""
    return Habit(pattern, message, rewrite=None, help=help_)


def _string(inside: str) -> str:
    """Return a double-quoted string with these contents, with ``${x}`` rewritten to ``{x}``."""
    return '"{}"'.format(inside.replace("${", "{").replace('"', r"\""))


def _unit(number: str, word: str) -> str:
    """Return a duration literal, such as ``5m`` for "5" and "minutes"."""
    return number + ("ms" if word.lower().startswith(("milli", "ms")) else word[0].lower())


def _interpolate(text: str, values: str) -> str:
    """Replace the placeholders of a format string with interpolations of the comma-separated ``values``."""
    rest = iter(values.strip("()").split(","))
    return re.sub(r"%[sdv]|\{\}", lambda _: f"{{{next(rest, '').strip()}}}", text)


def _with_entry(name: str, fixed: str, computed: str, value: str) -> str:
    """Rewrite ``name[key] = value`` as a copy. The key is a string literal (``fixed``) or ``computed``."""
    key = fixed or f'"{{{computed}}}"'
    return f"{name} = {{...{name}, {key}: {value}}}"


def _compound_assignment(name: str, sign: str, value: str) -> str:
    """Rewrite ``x *= a + b`` as ``x = x * (a + b)``."""
    return f"{name} = {name} {sign} {f'({value})' if ' ' in mask_strings(value) else value}"


LINE_MAX: Final = 200
"""A longer line is not searched. That bounds the time that the patterns take."""

# Fragments of patterns. The first two match the start and the end of a statement, also in a one-line block.
_START: Final = r"(?:^|(?<=\{ ))"
_END: Final = r"(?= *;?(?: *\}(?: +\})*)?$)"
# A dotted name, such as `order.items`.
_PATH: Final = r"(?<![\w.])([A-Za-z_][\w.]*)"
# The text between two parentheses, with up to two levels of further ones.
_ARGS: Final = r"((?:[^()]|\((?:[^()]|\([^()]*\))*+\))*+)"
# The start of an assignment, such as `let x = ` or `x := `. The group is the name.
_BIND: Final = _START + r"(?:(?:let|var|const) +)?(\w+) *:?= *"
# The position at which a value starts: after `= `, `return `, `log `, `give `, `: ` or `(`, but not after a comparison
# such as `== `. Below that is the position at which it ends.
_VALUE: Final = r"(?:(?<== )|(?<=return )|(?<=log )|(?<=give )|(?<=: )|(?<=\())(?<![=!<>]= )"
_VALUE_END: Final = r"(?= *(?:[,)}]|$))"
# A type, such as `list<int>`.
_TYPE: Final = r"([\w.]+(?:<[\w<>, ?]*>)?)"
# Other languages' words for `fail`; keywords that a value follows; and keywords that start a simple statement.
_FAILS: Final = "raise|throw|panic|abort"
_CLAUSES: Final = (
    "retry|timeout|backoff|jitter|deadline|heartbeat|key|limit|version|sleep|log|max|await|compute"
)
_ACTS: Final = "log|return|fail|compute|sleep|break|continue|give"
_CURRENCIES: Final = {"$": "USD", "€": "EUR", "£": "GBP"}

# Messages and help that several habits share.
_INDEXED: Final = "index a map with square brackets"
_COMPUTE: Final = "an activity must be called with `compute`, as a separate statement"
_COMMENT: Final = "comments start with `#`"
_QUOTES: Final = "strings use plain double quotes"
_OPTIONAL: Final = "an optional type is written with a trailing `?`"
_LIST: Final = "a list type is written `list<T>`"
_LOOP: Final = "a loop is written `for name in list`"
_DURATION: Final = "a duration is a number and its unit: ms, s, m, h, d or w"
_MAPPED: Final = "use a comprehension with `for` to transform a list"
_CHOICE: Final = "a conditional expression is written `if c then a else b`"
_BRANCHES: Final = "`parallel { branch a { ... } branch b { ... } }`"

SYNTAX: Final = (
    # catch Declined if retries < 3 {
    Habit(
        r"\bcatch\b[\w., ]*? +(?:if|when|where) +([^{]+?) *\{",
        "a `catch` has no condition",
        help=r"name the error `as e`, and start the block with `require \1 else e`",
        safe=True,
    ),
    # items?[0] or items?.[0]
    Habit(
        r"([\w.]+)\?\.?\[([^][]*)\]",
        "there is no `?[`",
        help=r"write `first(\1 ?? [])` for a list's first item, or `(\1 ?? {})[key]` for a map; json needs no `?`",
        safe=True,
    ),
    # workflow order(Id: string)
    _advice(
        r"^(?:workflow|activity|fn|signal|update) .*[(,] *([A-Z]\w*) *:",
        "a parameter starts with a lowercase letter",
        r"only a field of a record or an error may be named `\1`",
    ),
    # expect failure == none
    Habit(
        r"\bexpect +(failure +(?:is|[=!]=) .*?) *(?=\}?$)",
        "`expect failure` takes the name of an error; a comparison with `failure` needs parentheses",
        lambda test: "expect ({})".format(
            test.replace("!= none", "is not none").replace("== none", "is none")
        ),
        safe=True,
    ),
    Habit(
        r'^(?:schedule|cron)\b *[:=(]? *".*|^workflow .*\b(?:schedule|cron) +".*',
        "a schedule is not part of a file",
        help='create it with `raftoral schedules put NAME WORKFLOW --when "0 0 * * *"`',
        safe=True,
    ),
    # "detail-type": string
    Habit(
        r'^(?:(?:record|error) +\w+ *\{.*?)?"_+" *: *(?:string|int|bool|decimal|json|list|map|[A-Z]\w*)\b[^,(]*$',
        "the name of a field cannot be quoted",
        help='declare the value as `json`, and read such a field as `value["detail-type"]`',
    ),
    # at 1h callback approval[2] returns true
    Habit(
        r"\bat .* callback [\w.]+\[.*",
        "a test cannot choose the branch of a callback",
        help="`callback NAME returns ...` completes the latest open one with that name; repeat it for the others",
        safe=True,
    ),
    # A test's `at 1h resolve ...`, in any form but the three that the message lists
    Habit(
        r'\bat \S+ +resolve (?!"_*" +(?:again *\}?$|fails *\}?$|returns .)).*',
        'a verdict is `resolve "PATH" again`, `resolve "PATH" returns VALUE` or `resolve "PATH" fails`',
        help="`fails` raises the error of the step's last attempt",
        safe=True,
    ),
    # Maps
    Habit(
        _START + r"(?:del|delete) +(\w+)\[(.+)\]" + _END,
        "a map never changes; `without` returns a copy that lacks a key",
        r"\1 = without(\1, \2)",
    ),
    # As in `{k: v for k, v in m}`
    _advice(
        r'\{ *(?:[\w.]+|"_*") *:[^{}]* for [\w, ]+ in [^{}]*\}',
        "there are no map comprehensions",
        'remove a key with `without(m, key)`, or build the map in a loop: `m = {...m, "{key}": value}`',
    ),
    # Comments, strings and numbers
    Habit(r"(?:^|(?<= ))(?://+|--) ?(.*)", _COMMENT, r"# \1"),
    Habit(r"/\*+ *(.*?) *\*/$", _COMMENT, r"# \1", safe=True),
    Habit(r'\bf(?=")', "every string supports interpolation, without an `f` prefix", "", safe=True),
    # 'text' or `text`. A quote after a lowercase letter other than `f` is taken for an apostrophe.
    Habit(r"(?:\bf)?(?<![a-eg-z])(['`])(.*?)\1", _QUOTES, lambda _, inside: _string(inside)),
    Habit(r"[“„‘«](.*?)[”“’»]", _QUOTES, _string, safe=True),
    Habit(
        r"\b(\d{4}-\d\d-\d\d) (?=\d\d:\d\d)",
        "a timestamp has a `T` between its date and time: `2026-05-01T12:00:00Z`",
        r"\1T",
    ),
    # 5 minutes, 30sec, 2 H
    Habit(
        r"\b(\d+) *(?i:(ms|milli\w*|sec\w*|min(?:utes?|s)?|hours?|hrs?|days?|weeks?)\b|(?-i:([smhdwSHD]))\b)",
        _DURATION,
        lambda number, word, letter: _unit(number, word or letter),
    ),
    _advice(
        r"\b\d+ *(?:mo|months?|y|years?|M)\b",
        "a month or a year is not a duration, because its length varies",
        "use days, such as `30d`, or compute the date in an activity",
    ),
    _advice(
        r"\b\d+\.\d+(?:ms|[smhdw])\b",
        "a duration must use whole numbers",
        "combine two units: `1h30m`",
    ),
    # 9.99 EUR or 9.99eur. In `1 AND`, the three capitals are no currency.
    Habit(
        r"\b(\d[\d.]*) *([A-Z]{3}|eur|usd|gbp)\b(?<!AND)",
        "an amount ends in an uppercase currency code, without a space: `9.99EUR`",
        lambda n, code: n + code.upper(),
    ),
    Habit(
        r"([$€£])([\d.]+)|([\d.]+) ?([$€£])",
        "an amount ends in a currency code, not a symbol",
        lambda sign, number, number2, sign2: number + number2 + _CURRENCIES[sign or sign2],
    ),
    # v2, version "2" or version 2.0
    Habit(
        r'(?<= )(?:version +["v]?|v)(\d+)[\d."]*',
        "a version is written as `version` and a whole number",
        r"version \1",
    ),
    Habit(
        r"^((?:workflow|activity|signal|fn|let|var|checkpoint|await|compute|branch) +)([\w.]+(?:-\w+)+)",
        "a name may contain only letters, digits and `_`",
        lambda word, name: word + name.replace("-", "_"),
    ),
    Habit(
        r'^(""".*"""|"_*")$',
        "there are no docstrings; use a comment, which starts with `#`",
        lambda text: "# " + text.strip('"'),
    ),
    # backoff 1s to 1m
    Habit(
        r"(?<=\w)(?:\.\.\.|, *| to )(?=\d+(?:ms|[smhd])\b)",
        "separate the shortest and the longest delay with `..`",
        "..",
    ),
    # 15%, except after `jitter` or `tolerate`, or as in `15%x`
    Habit(
        r"(?<![\w.])(?<!jitter )(?<!tolerate )(\d+(?:\.\d+)?)%(?! *[\w(])",
        "`%` is the remainder operator; write a percentage as a decimal",
        lambda n: f"{Decimal(n).scaleb(-2):f}",
    ),
    Habit(r"(?<![\w.])\.(?=\d)", "a decimal needs a digit before the point", "0."),
    Habit(r"(?<=\d),(?=\d{3}(?!\d))", "the digit separator is `_`", "_"),
    Habit(r"(?<=\d),(?=\d\d?(?!\d))", "a decimal uses a point, not a comma", "."),
    Habit(rf"\b({_CLAUSES})(?=\d)", r"a space is missing after `\1`", r"\1 "),
    # Loops and conditionals
    # As in `catch (A, B)` or `raises [A]`
    Habit(
        r"\b(on|raises|catch) *[\[(]([\w, ]*,[\w, ]*|\w+(?=\]))[\])]",
        "errors are listed without parentheses or brackets",
        r"\1 \2",
    ),
    # Go's for i < n {
    Habit(
        _START + r"for +(?!.*(?:\bin\b|[;:]))([^{]*[<>=][^{]*?) *\{",
        "a loop with a condition uses `while`, and needs a bound",
        r"while \1 max … {",
    ),
    Habit(r"\bin +([\w.]*\w)\.\.([\w.]+)", "use `range` for a counting loop", r"in range(\1, \2)"),
    # if done return x
    Habit(
        rf"^((?:\}} *)?(?:if|else|for|on|after|case|await)\b[^{{}}]*?)(?<!:) +((?:{_ACTS})\b(?!.*\{{$).*)",
        "a block needs braces, even for a single statement",
        r"\1 { \2 }",
    ),
    Habit(
        r"^(case [^(]*?) *(?:,|\bor\b|\|\|) *", "separate alternative patterns with `|`", r"\1 | "
    ),
    Habit(
        r"\b((?:catch|raises|on) +[\w, ]*?\w) *(?:\|+|\bor\b) *",
        "separate errors with commas",
        r"\1, ",
    ),
    # for (let i = 0; i < n; i++), and below the same with a start and a step
    Habit(
        r"for *\(?(?:\w+ +)?(\w+) *:?= *0; *\1 *< *([^;]+); *(?:\1\+\+|\+\+\1|\1 *\+= *1) *\)? *(?=\{|$)",
        "use `range` for a counting loop",
        r"for \1 in range(\2) ",
    ),
    Habit(
        r"for *\(?(?:\w+ +)?(\w+) *:?= *(\w+); *\1 *< *([^;]+); *\1 *\+= *(\w+) *\)? *(?=\{|$)",
        "use `range` for a counting loop",
        r"for \1 in range(\2, \3, \4) ",
    ),
    Habit(r"for *\((?:\w+ +)?(\w+) +(?:of|in|:) +(.*)\)(?= *\{)", _LOOP, r"for \1 in \2"),
    Habit(r"for +(?:_, *)?([\w, ]+?) *:= *range\b", _LOOP, r"for \1 in"),
    Habit(r"^parallel +(for [^{]*)", "`parallel` goes after the loop header", r"\1parallel "),
    Habit(
        _START + r"(?:loop|forever|for|do|repeat) *\{",
        "every loop needs a condition and a bound",
        "while true max … {",
    ),
    Habit(
        _START + r"until +([^{]*?) *\{",
        "there is no `until` loop; use `while not`",
        r"while not (\1) max … {",
    ),
    Habit(_START + r"unless +([^{]*?) *\{", "there is no `unless`", r"if not (\1) {"),
    Habit(r"^(while .*)\blimit\b", "the bound of a loop is written `max`", r"\1max"),
    # c ? a : b, and below Python's `a if c else b`
    Habit(_VALUE + r"([^?]+?) +\? +([^:]+?) *: *", _CHOICE, r"if \1 then \2 else "),
    Habit(_VALUE + r"(\S.*?) +if +(.+?) +else +", _CHOICE, r"if \2 then \1 else "),
    Habit(
        r"^(?:default|otherwise|else|_)\b(?= *[:{])",
        "the default case is written `case _`",
        "case _",
    ),
    # Paid => return 1
    Habit(
        r"^(?:case +)?(\S+) *[=-]> *([^{ ].*?),?$",
        "a case needs the keyword `case` and a block",
        r"case \1 { \2 }",
    ),
    Habit(
        r"catch *\(? *([a-z]\w*)(?: *: *(?:any|unknown|Error))? *\)?(?= *\{)",
        "name a caught error with `as`",
        r"catch as \1",
    ),
    Habit(
        r"catch *\(?([A-Z]\w*) +([a-z]\w*)\)?(?= *\{)",
        "name a caught error with `as`",
        r"catch \1 as \2",
    ),
    Habit(
        r"(catch|retry|timeout|limit|max) *\(([\w, ]*)\)", r"`\1` takes no parentheses", r"\1 \2"
    ),
    # Operators
    Habit(
        r"\b(?i:is (not )?null)\b",
        "check for a missing value with `is none`",
        lambda no: f"is {no.lower()}none",
        safe=True,
    ),
    # {{ x }}, ${x} or $.x
    Habit(
        r"\$?\{\{ *(.*?) *\}\}|\$\{(.*?)\}|\$\.?([a-z]\w*)",
        r"outside a string, write `\1\2\3` without template syntax",
        r"\1\2\3",
    ),
    Habit(
        r"^((?:(?:let|var|const|checkpoint|compute) +)?\w+ *)==",
        "`==` compares; use `=` to assign",
        r"\1=",
    ),
    _operator("&&", "and"),
    _operator(r"\|\|", "or"),
    _operator("===", "=="),
    _operator("!==|<>", "!="),
    # SQL's "a" || b
    Habit(r"\|\|", "concatenate strings and lists with `+`", "+"),
    # `||` may also mean a default. So may Kotlin's `?:`.
    Habit(r"\|\||\?:", "use `??` for a default value", "??"),
    # if a => b, or if a =< b
    Habit(
        r"(\b(?:if|while|require|expect) [^{(]*)=([<>])",
        r"this comparison is written `\2=`",
        r"\1\2=",
    ),
    _advice(
        r"[\w)\]]!(?!=)",
        "there is no `!` for a value that may be none",
        "check it with `is not none`, or add a default with `??`",
    ),
    _advice(
        _PATH + r" +(?i:i?like|matches|=~) .*",
        "there is no `like`, and there are no regular expressions",
        r'`starts_with(\1, "a")`, or `"a" in \1`',
    ),
    # [...items, x] or [*items, x]
    Habit(r"\[(?:\.\.\.|\*)([\w.]+), *([^][]*)\]", "concatenate lists with `+`", r"\1 + [\2]"),
    Habit(r"(?<=\{)\*\*", "the spread operator is `...`", "..."),
    Habit(
        _PATH + r" +as +([A-Z]\w*|int|string|bool)\b",
        "there are no casts; use `decode` to convert a value",
        r"decode(\2, \1)",
    ),
    Habit("::", "qualified names use a dot", "."),
    Habit(r"(?<![\w)\]])!(?!=) *", "`!` is written `not`", "not "),
    Habit(r" *;+", "statements do not end in `;`", "", safe=True),
    Habit(
        _START + r"(\w+) *([-+*/])= *(.+?)" + _END,
        r"there is no `\2=`",
        _compound_assignment,
        safe=True,
    ),
    Habit(_START + r"(\w+)([-+])\2", r"there is no `\2\2`", r"\1 = \1 \2 1", safe=True),
    Habit(_START + r"(\w+) *:=", "declare a new variable with `let`", r"let \1 ="),
    Habit(_START + r"(\w+: *[\w<>?, ]+ =)", "declare a new variable with `let`", r"let \1"),
    Habit(
        _START + r"(\w+)\.(\w+) *=(?!=) *(.+?)" + _END,
        "values are immutable; assign a copy with the new field",
        r"\1 = {...\1, \2: \3}",
    ),
    # m["k"] = v or m[k] = v. The next entry gives only advice, and matches any other index too.
    Habit(
        _START + r'(\w+)\[(?:("_*")|([^"{}\]]+))\] *=(?!=) *(.+?)' + _END,
        "values are immutable; assign a copy",
        _with_entry,
    ),
    _advice(
        _START + r"(\w+)\[.*\] *=(?!=)",
        "values are immutable; assign a copy",
        r'for a map: `\1 = {...\1, "{key}": value}`; for a list: `[... for i, x in \1]`',
    ),
    Habit(
        _START + r"(\w+)\.(?:append|push|add)\(" + _ARGS + r"\)",
        "lists are immutable; build a longer one with `+`",
        r"\1 = \1 + [\2]",
    ),
    Habit(_PATH + r"\.map\(\(?(\w+)\)? *=> *" + _ARGS + r"\)", _MAPPED, r"[\3 for \2 in \1]"),
    Habit(
        _PATH + r"\.filter\(\(?(\w+)\)? *=> *" + _ARGS + r"\)", _MAPPED, r"[\2 for \2 in \1 if \3]"
    ),
    # `f(): int {`, `f() => int` or `f() int {`, unless the word is a clause of the header
    Habit(
        r"\) *(?::|=>|-->|-|>|returns\b)? *(?=\w[\w<>, ?.]*(?:\{|$))(?<![-=]>)"
        r"(?!(?:raises|search|timeout|limit|deadline|retry|idempotent)\b)",
        "the result type goes after `->`",
        ") -> ",
    ),
    _advice(
        r"\blambda\b.*|[\w)] *=> *[^{ ].*",
        "there are no lambdas: functions are not values",
        '`[x.id for x in xs if x.ok]`, `sort(xs, by: "id")`, or a `for` loop',
    ),
    # As in `f(amount = 5)`
    Habit(
        r"(?<!if )(?<!while )([({,] *|^)(\w+) *=(?![=>]) *",
        "a named argument or a key is followed by `:`",
        r"\1\2: ",
    ),
    Habit(rf"\b({_CLAUSES}) *([:=]) *", r"`\1` is not followed by `\2`", r"\1 "),
    Habit(
        r"(\b(?:if|while|require|expect|and|or)\b[^={]*[^=!<>{])=(?![=>])",
        "`=` assigns; use `==` to compare",
        r"\1==",
        safe=True,
    ),
    # a < b < c
    Habit(r"([<>]=? *)([\w.]+) *(?=[<>])", "comparisons cannot be chained", r"\1\2 and \2 "),
    Habit(
        _PATH + r" +(?i:between) +(\S+) +(?i:and)\b", "there is no `between`", r"\1 >= \2 and \1 <="
    ),
    # A tuple, `(1, 2)` or `in (1)`, but not the arguments of a call
    Habit(
        r"(?<![\w)] )(?<![\w)])\(([^()]+,[^()]+)\)|(?<=in )\(([^()]+)\)",
        "a list is written in square brackets",
        r"[\1\2]",
    ),
    _advice(r"\*\*|\^", "there is no power operator", "multiply, or compute it in an activity"),
    # Types and definitions
    Habit(r"(?:Optional|Option|Maybe)[\[<]" + _TYPE + r"[\]>]", _OPTIONAL, r"\1?", safe=True),
    Habit(r" *\| *(?:None|none|null|undefined)\b", _OPTIONAL, "?", safe=True),
    Habit(r"\?: *" + _TYPE, _OPTIONAL, r": \1?", safe=True),
    # []int, int[], List[int] or [int]
    Habit(
        rf"\[\]{_TYPE}|{_TYPE}\[\]|\b(?:[Ll]ist|Array|Vec)[\[<]{_TYPE}[\]>]|(?<=[:>] )\[{_TYPE}\]",
        _LIST,
        r"list<\1\2\3\4>",
    ),
    # Dict[str, int], Map<string, int> or Go's map[string]int
    Habit(
        rf"\b(?:[Dd]ict|[Mm]ap|Record)[\[<]\w+(?:, *{_TYPE}[\]>]|\]{_TYPE})",
        "a map type is written `map<string, T>`",
        r"map<string, \1\2>",
    ),
    Habit(r"(?i:(?:var)?char)\(\d+\)", "use `string`, which takes no length", "string"),
    Habit(r"(?i:decimal|numeric)\([\d, ]+\)", "`decimal` takes no precision or scale", "decimal"),
    Habit(r" +(?i:not null|required)\b", "a field is required unless its type ends in `?`", ""),
    Habit(r"(?<=: )[*?]" + _TYPE, _OPTIONAL, r"\1?"),
    # f(int amount)
    Habit(
        r"\b(int|string|bool|decimal|[A-Z]\w*) +([a-z]\w*)(?=[,)]|$)",
        "the name comes first, then `:` and the type",
        r"\2: \1",
    ),
    Habit(
        r"^type +(\w+) *= *(.*\|.*)",
        "use an `enum` for a union of cases",
        lambda name, cases: f"enum {name} {{ {' '.join(re.findall('[A-Za-z]+', cases.title()))} }}",
    ),
    Habit(r'\b([A-Z]\w*) *= *(?:\d+|"_*")', "an enum case cannot have a value", r"\1"),
    _advice(
        r"^(?:record|error|enum) \w+ *(?:extends\b|[:<]).*",
        "a type cannot have a parent type or type parameters",
        "list all its fields, or put the other record in a field",
    ),
    Habit(
        r"\b(idempotent|at_most_once|parallel|outcomes) *[:=]? *(?i:true|yes)\b",
        r"`\1` takes no value",
        r"\1",
    ),
    Habit(
        r"^(?:type|struct|class|interface|message|data) +(\w+)(?: +struct| *=)?",
        "define a type with fields using `record`",
        r"record \1",
    ),
    Habit(r"^(error|record) +(\w+) *\((.+)\)", r"the fields of `\2` go in braces", r"\1 \2 { \3 }"),
    Habit(
        r"^enum +(\w+) *= *(.*)",
        "the cases of an enum go in braces",
        lambda name, cases: f"enum {name} {{ {cases.replace(' |', '')} }}",
    ),
    # Order { id: 1 }
    Habit(r"\b([A-Z]\w*) ?\{ *(\w+:.*?) *\}", "construct a record with parentheses", r"\1(\2)"),
    Habit(
        r"^(record|enum|error) +([a-z]\w*)",
        "a type name must start with a capital letter",
        lambda word, name: f"{word} {name.title().replace('_', '')}",
    ),
    Habit(_START + r"(?:const|val|final)\b", "inside a block, declare a value with `let`", "let"),
    Habit(
        r"^(?:(?:const|let|var) +)?(\w+)(?= *=)",
        "at the top level, declare a value with `const` and a name in capitals",
        lambda name: f"const {name.upper()}",
    ),
    Habit(
        r"^(fn|let|var|checkpoint|workflow|activity|signal|branch|policy) +([A-Z]\w*)",
        "only types and constants start with a capital letter",
        lambda word, name: f"{word} {re.sub('(?<=[a-z])(?=[A-Z])', '_', name).lower()}",
    ),
    Habit(
        r"^(?:from +\.?(\w+) +import .*|import +(\w+)$)",
        "an import needs a whole file and an alias",
        r'import "\1\2.rwf" as \1\2',
    ),
    _advice(
        r'^(?:from .* import|import .* from|import "_*"$).*',
        "an import needs a whole file and an alias",
        '`import "shop.rwf" as shop`, and then `shop.Order`',
    ),
    _advice(
        r"^@.*",
        "there are no decorators",
        "remove this line; a definition starts with `workflow` or `activity`",
    ),
    _advice(
        r"^(package|module|namespace|use|using) .*",
        r"there is no `\1`",
        "remove this line; a name may have dots: `workflow shop.order`",
    ),
    _advice(
        r"^activity .*\{",
        "an activity is only declared here, and has no body",
        "remove the block; implement it as a Python function in your application",
    ),
    _advice(
        r"^(?:activity|workflow) .* retry\b.*",
        "`retry` is a clause of `compute`",
        "write it at each call, or define it once: `policy gentle = 3 backoff 1s..1m`",
    ),
    _advice(
        r"^workflow .*\) .*\b(?:timeout|deadline|limit)\b",
        "a workflow cannot have its own time limit",
        "`race { branch work { ... } after 2d { fail Timeout() } }`",
    ),
    Habit(r"^(error|record|enum) +(\w+)\([A-Z]\w*\)", r"`\1` cannot have a parent type", r"\1 \2"),
    Habit(r"^signal(?= .*->)", "use `update` for a message with a response", "update"),
    Habit(r" *\bidempotent\b", "`idempotent` belongs in the declaration of an activity", ""),
    # Statements
    # retry 3 except Declined
    Habit(
        r"(?<![\w.])(?:except|unless|on not|not on|never on)(?= [A-Z][\w, ]*(?!.*[{:]$))",
        "list errors that should not be retried after `never`",
        "never",
    ),
    Habit(
        r"\b((?:await|on) +\w+ +as +\w+ +)(?:if|when)\b",
        "use `where` to filter a signal",
        r"\1where",
    ),
    Habit(
        r"^((?:at .* )?(?:signal|update) +[\w.]+)$",
        "a signal or an update needs `()`, even without fields",
        r"\1()",
        safe=True,
    ),
    _advice(
        r"^(?:let|var|checkpoint) +(\w+).*= *match .*\{$",
        "`match` is a statement, not an expression",
        r"declare `var \1` before it and assign to it in each case, or move it into a `fn`",
    ),
    Habit(r"\bawait +(\w+) *= *(\w+)\b(?![.(])", "name the result with `as`", r"await \2 as \1"),
    Habit(
        r"^(await .*) (?:on[ _][Tt]imeout|otherwise|catch)\b",
        "use `else` to handle a timeout",
        r"\1 else",
    ),
    Habit(
        _START + r"time\.Sleep\((\d+) *\* *time\.(\w+)\)",
        "`sleep` is a statement, and its duration needs a unit",
        lambda n, unit: f"sleep {_unit(n, unit)}",
    ),
    _advice(
        r"^(?:end|stop|exit|terminate|done)$",
        r"there is no `\0`",
        "a block ends with `}`, and a run with `return` or `fail`",
    ),
    Habit(_START + rf"(?:{_FAILS})\(" + _ARGS + r"\)", "raise an error with `fail`", r"fail \1"),
    Habit(
        r"\bawait +(sleep|compute|call|parallel|race)\b",
        r"`\1` already waits, so it needs no `await`",
        r"\1",
    ),
    _advice(
        r"\bawait +(\w+) *(?:\bor\b|\|+|,) *(\w+)",
        "use a `race` to wait for the first of several signals",
        r"`race { on \1 { ... } on \2 { ... } }`",
    ),
    Habit(
        r"^after(?= \w+ (?:signal|update|callback|crash|cancel))",
        "in a test, schedule an event with `at`",
        "at",
    ),
    Habit(
        _START
        + r"(?:print(?:ln)?|echo|console\.\w+|fmt\.Print\w*|log(?:ger|ging)?\.\w+)\("
        + _ARGS
        + r"\)",
        "use `log` to write a message",
        r"log \1",
    ),
    Habit(
        _START + r"(?:await +)?(?:time|asyncio)\.sleep\((\d+)\)",
        "`sleep` is a statement, and its duration needs a unit",
        r"sleep \1s",
    ),
    Habit(
        _START + r"(?:wait|await|delay|pause|sleep|timer)(?: +for)? +(?=\d|until\b)",
        "use `sleep` to wait for a time",
        "sleep ",
    ),
    Habit(
        _START + r"(?:wait|await|receive|wait_for)(?: +for)?(?: +signal)? +(\w+)(?:\(\))?",
        "wait for a signal with `await` and its name",
        r"await \1",
    ),
    Habit(_BIND + r"(?:await|yield(?: from)?|compute) +(?=[\w.]+\()", _COMPUTE, r"compute \1 = "),
    Habit(
        _BIND + r"(call|start) +", r"`\2` comes first, and then the name of the result", r"\2 \1 = "
    ),
    Habit(_BIND + r"(await +[\w.]+\([^,]*\))", "name the result with `as`", r"\2 as \1"),
    Habit(_BIND + r"send +(?=[\w.]+\()", "name the response after `send`", r"send \1 = "),
    # As in `counter(id).add(1)`
    Habit(
        _START + r"(?:(?:signal|update) +)?(?=[\w.]+\([^()]+\)\.\w+\()",
        "a message to a run starts with `send`",
        "send ",
    ),
    # `answer request 5`, where the code responds to an update
    Habit(
        _START + r"(answer +\w+) +(?:= *)?(?!with\b|fails\b)(?=\S)",
        "the response follows `with`",
        r"\1 with ",
    ),
    Habit(
        _START + r"(answer +\w+)$",
        "an update without a result is answered `with none`",
        r"\1 with none",
    ),
    Habit(_BIND + r"(await +\w+|race|parallel)", "name the result with `as`", r"\2 as \1"),
    # compute f(x) as y
    Habit(
        _START + r"(compute|call|start) +([\w.]+\(" + _ARGS + r"\)) *(?:as|->|into) +(\w+)",
        "the name of the result comes first",
        r"\1 \4 = \2",
    ),
    # return compute f(x)
    _advice(
        r"(?<=\S) *\b(?<!\{ )(?:compute|await|call) +([\w.]+)\(",
        "a step cannot be part of an expression",
        r"make it a separate statement: `compute x = \1(...)`, and use `x` here",
    ),
    _advice(
        _START + r"(?:compute |let |var )?\w+, *\w+ *:?=",
        "only one name can be bound to a result",
        "put several values into a record; handle errors with `try { ... } catch as e { ... }`",
    ),
    Habit(
        _START + rf"(?:{_FAILS})(?: +new)?\b(?!\()", "raise an error with `fail`", "fail", safe=True
    ),
    Habit(
        _START
        + r"(?:(?:await|yield(?: from)?|task|run|do|step|exec(?:ute)?|invoke|activity) +)?(?=[\w.]+\()",
        _COMPUTE,
        "compute ",
    ),
    # assert ok, "why", or a `require` without `else`
    Habit(
        _START + r"(?:assert|ensure|check|require) +(?!.* else\b)(.+?)(?:, *(\"_*\"))?" + _END,
        "`require` needs `else` and the error to fail with",
        lambda test, why: f"require {test} else {why or '…'}",
    ),
    Habit(r"\breturn" + _END, "`return` needs a value", "return none"),
    Habit(
        r"\bretry\b(?! +\d)",
        "`retry` needs the number of attempts",
        "retry …",
        "for example `retry 3 backoff 1s..1m`",
    ),
    Habit(r"(?<=\d) +(times|attempts)\b", r"the number is not followed by `\1`", ""),
    Habit(
        r"\bbranch(?= *\{)", "a branch needs a name, which identifies it in the history", "branch …"
    ),
    Habit(
        r"^(require .* else) +(?:fail (.*)|\{ *fail (.*?) *\})",
        "`require` raises the error itself, without `fail`",
        r"\1 \2\3",
    ),
    Habit(
        r"\bcompensate +(?:\{ *(?:compute )?(.*?) *\}|(?:compute|with) +)",
        "`compensate` must be followed by one activity call",
        r"compensate \1",
    ),
    Habit(
        r"^expect +(?:fails?|error|raises|throws)\b",
        "use `expect failure` for a run that fails",
        "expect failure",
    ),
    Habit(
        r"^(mock [\w.]+(?:\(.*?\))?) +(?:raises|throws)\b",
        "use `fails` to mock an error",
        r"\1 fails",
    ),
    Habit(
        r"^(mock [\w.]+(?:\(.*?\))?) *(?:[-=]>|=|return\b)",
        "use `returns` to mock a result",
        r"\1 returns",
    ),
    Habit(
        r"^given +(?!\()\{? *(.*?) *\}?$", "the input of a test goes in parentheses", r"given (\1)"
    ),
    _advice(r"^(query \w+) *=", "a query needs a result type", r"`\1 -> string = ...`"),
    Habit(
        _START + r"(log|fail) +([A-Za-z]+(?: [A-Za-z]+)+)" + _END,
        "a string needs double quotes",
        r'\1 "\2"',
    ),
    Habit(r"^- +", "a statement does not start with `-`", ""),
    _advice(
        r"^(?:steps|tasks|jobs|do|states|body):$",
        r"statements go directly in the block, without `\0`",
        "remove this line",
    ),
    _advice(
        _START + r"(?:pass|noop|\.\.\.)" + _END,
        r"`\0` is not a statement; a block may be empty",
        "remove it",
    ),
    _advice(
        _START + r"defer .*", "use `finally` for cleanup", "`try { ... } finally { compute ... }`"
    ),
    _advice(
        _START + r"(?:go|spawn) .*|\b(?:Promise\.all|asyncio\.gather)\(.*",
        "use `parallel` for concurrent work",
        _BRANCHES,
    ),
    _advice(
        _START + r"(?:goto|jump) .*",
        "there is no `goto`",
        "repeat with `while c max 10 { ... }`, and exit with `break` or `return`",
    ),
    _advice(
        r"\bcompensate *\{",
        "a compensation is one activity call, not a block",
        "`compensate stock.release(reservation)`",
    ),
    Habit(
        r"\b(async|export|public|private|pub|static|new|set|declare|mut) +", r"there is no `\1`", ""
    ),
    # Keywords of other languages. Where a word has several entries, testing the rewrites shows which one fits.
    _word("def|function|func|fun", "fn", safe=True),
    _word("elif|elsif|elseif", "else if", safe=True),
    _word("except|rescue", "catch", safe=True),
    _word("switch", "match", safe=True),
    _word("foreach|for each|forall", "for"),
    _word("select|first", "race"),
    _word("fork|concurrent(?:ly)?|gather|all", "parallel"),
    _word("transaction|atomic", "saga"),
    _word("process|flow|pipeline|job|procedure", "workflow"),
    _word("task|service|action|step", "activity"),
    _word("retries|attempts|max_attempts|max_retries|tries", "retry"),
    _word("throws", "raises"),
    _word("exception", "error"),
    _word("event|message", "signal"),
    _word("rollback|undo", "compensate"),
    _word("rollback", "undo"),
    _word("queue|max|concurrency", "limit"),
    _word("where|when", "if"),
    _word("when", "case"),
    _word("of", "in"),
    _word("timeout|sleep", "after"),
    _word("await|case|when", "on"),
    _word("within|after", "timeout"),
    _word("yield", "give"),
    _word("assert", "expect"),
    _word("print|echo", "log"),
    _word("null|nil|undefined", "none"),
)

# Built-in functions, and below them types, each with a pattern for its names in other languages.
_FUNCTIONS: Final = {
    "len": "length|size|count",
    "text": "str|string|String|toString|to_string|format_duration",
    "trim": "strip",
    "count": "count_if",
    "sort": "sorted",
    "reverse": "reversed",
    "distinct": "set|unique",
    "upper": "toUpperCase",
    "lower": "toLowerCase",
    "starts_with": "startswith|startsWith",
    "number": "float|parseFloat|decimal",
}
_TYPES: Final = {
    "string": "str|text|varchar|uuid",
    "decimal": "float(?:32|64)?|double|numeric",
    "int": "number|integer|long|u?int(?:32|64)",
    "timestamp": "date(?:time)?|time|instant",
    "duration": "timedelta|interval",
    "bool": "boolean",
    "json": "object|any|dict",
}

MEANING: Final = (
    _word("None|null|NULL|nil|undefined", "none", safe=True),
    _word("True|TRUE", "true", safe=True),
    _word("False|FALSE", "false", safe=True),
    *(_word(f"(?i:{foreign})(?![(:])", native) for native, foreign in _TYPES.items()),
    *(_word(rf"(?:{foreign})(?=\()", native) for native, foreign in _FUNCTIONS.items()),
    # As in `items.length` or `name.toUpperCase()`
    *(
        Habit(
            _PATH + rf"\.(?:{foreign}|{native})\b(?:\(\))?(?!\()",
            f"values have no methods; the function is `{native}`",
            native + r"(\1)",
        )
        for native, foreign in _FUNCTIONS.items()
    ),
    Habit(
        _PATH + r"\.(?:contains|includes|has)\(" + _ARGS + r"\)",
        "test membership with `in`",
        r"\2 in \1",
    ),
    Habit(
        _PATH + r"\.(\w+)\(" + _ARGS + r"\)",
        "values have no methods",
        lambda value, name, rest: f"{name}({value}{rest and ', '}{rest})",
    ),
    Habit(
        r"\benumerate\(" + _ARGS + r"\)",
        "a loop with two variables provides the index, without `enumerate`",
        r"\1",
    ),
    Habit(
        r"\.(?:items|entries)\(\)", "a loop with two variables iterates over keys and values", ""
    ),
    # SQL's coalesce(a, b) as a whole value, and below inside an expression, where the rewrite needs parentheses
    Habit(
        _VALUE + r"(?i:coalesce|ifnull)\(([^,]+), *" + _ARGS + r"\)" + _VALUE_END,
        "use `??` for a default value",
        r"\1 ?? \2",
    ),
    Habit(
        r"\b(?i:coalesce|ifnull)\(([^,]+), *" + _ARGS + r"\)",
        "use `??` for a default value",
        r"(\1 ?? \2)",
    ),
    Habit(_BIND + r"(?=[\w.]+\()", _COMPUTE, r"compute \1 = "),
    Habit(_BIND + r"(?=[\w.]+\()", "this is a workflow; use `call`", r"call \1 = "),
    Habit(_BIND + r"(\w+)\(\)", r"`\2` is a signal; wait for it with `await`", r"await \2 as \1"),
    Habit(
        _START + r"await +sleep\((.*)\)",
        "`sleep` already waits, so it needs no `await`",
        r"sleep \1",
    ),
    Habit(_START + r"await +([\w.]+\(.*\)) +as +(\w+)", _COMPUTE, r"compute \2 = \1"),
    Habit(_START + r"await +(?=[\w.]+\()", _COMPUTE, "compute "),
    Habit(_START + r"(?:call|start)\b", "this is an activity; use `compute`", "compute"),
    Habit(_START + r"compute\b", "this is a workflow; use `call`", "call"),
    Habit(_START + r"compute\b", "this is a function; bind its result with `let`", "let"),
    _word("yes", "true"),
    _word("no", "false"),
    _word("this", "self"),
    Habit(r"\breturn(?= [A-Z])", "raise an error with `fail` instead of returning it", "fail"),
    Habit(_START + r"return\b", "a branch ends with `give`", "give"),
    Habit(r"^(workflow [\w.]+)(?=\()", "start with `version 1`", r"\1 version 1 ", safe=True),
    Habit(_START + r"give\b", "a workflow or a function ends with `return`", "return"),
    Habit(
        _START + r"(?:checkpoint|var|let) +(\w+)(?= *=)",
        "declare it once, and then only assign to it",
        r"\1",
    ),
    Habit(r'\["(_+)"\]|\.get\("(_+)"\)', "access a record field with a dot", r".\1\2"),
    Habit(r"\.get\(([^,()]*)\)", _INDEXED, r"[\1]"),
    # m.get(k, default) as a whole value, and below inside an expression, where the rewrite needs parentheses
    Habit(
        _VALUE + _PATH + r"\.get\(([^,()]*), *([^()]*)\)" + _VALUE_END, _INDEXED, r"\1[\2] ?? \3"
    ),
    Habit(_PATH + r"\.get\(([^,()]*), *([^()]*)\)", _INDEXED, r"(\1[\2] ?? \3)"),
    Habit(r"\bappend\((\w+), *" + _ARGS + r"\)", "concatenate lists with `+`", r"\1 + [\2]"),
    # "%s" % x, "{}".format(x), or Go's fmt.Sprintf("%s", x)
    Habit(
        r'("_*")(?: % |\.format(?=\())(\(.*\)|[\w.]+)|fmt\.Sprintf\(("_*"),(.*)\)',
        "interpolate values into a string with braces",
        lambda text, values, go_text, go_values: _interpolate(text + go_text, values + go_values),
    ),
    # Go's 5 * time.Minute, or timedelta(minutes: 5)
    Habit(
        r"(\d+) *\* *time\.(\w+)|timedelta\((\w+): *(\d+)\)",
        _DURATION,
        lambda go_number, go_unit, unit, number: _unit(go_number + number, go_unit + unit),
    ),
    Habit(
        r"\bbackoff [a-z]+\b",
        "a backoff is a duration, or a range for growing delays",
        "backoff 1s..1m",
    ),
    Habit(
        r"^expect *\((.*)\)\.to(?:Be|Equal)\((.*)\)",
        "an expectation is a comparison with `==`",
        r"expect \1 == \2",
    ),
    Habit(r"\b(?:Math|math|strings|Object)\.", r"built-in functions have no `\0` prefix", ""),
    Habit(
        r"\b(fails? [A-Z]\w*|else [A-Z]\w*)" + _END, "construct an error with parentheses", r"\1()"
    ),
    Habit(
        r"\bretry (?:forever|always|infinite|unlimited|indefinitely)\b",
        "a step can have at most 10,000 attempts",
        "retry 10_000",
    ),
    Habit(r"(?<!/)/(?!/)", "use `//` for integer division", "//"),
    Habit(r"(?<= )//(?= )", "`//` is only for ints; use `/` for other types", "/"),
    Habit(r" (or) ", "use `??` for a default value", " ?? "),
    Habit(
        r"([=!])= *(?i:none|null|nil)\b",
        "compare with none using `is`",
        lambda sign: "is none" if sign == "=" else "is not none",
    ),
    Habit(
        r"\b(sleep|timeout|after|deadline|heartbeat|backoff)[ (](\d+)\)?(?![\w.])",
        _DURATION,
        r"\1 \2s",
    ),
    Habit(
        r'\b(sleep|timeout|after|deadline|heartbeat|backoff) "(_+)"',
        "a duration is written without quotes",
        r"\1 \2",
    ),
    # An ISO 8601 duration, such as PT5M
    Habit(r"\bP(\d+[DW])?(?:T(\w+))?\b", _DURATION, lambda days, time: (days + time).lower()),
    Habit(r"\b(sleep|after) (?!until)", "use `until` to wait for a timestamp", r"\1 until "),
    # `if items {` for a list or a string, and below for an optional value
    Habit(
        r"\b(if|while|require) (not )?([\w.]+)(?= (?:\{|max|else))",
        "a condition must be a bool; there is no truthiness",
        lambda word, no, value: f"{word} len({value}) {'==' if no else '>'} 0",
    ),
    Habit(
        r"\b(if|while|require) (not )?([\w.]+)(?= (?:\{|max|else))",
        "a condition must be a bool; there is no truthiness",
        lambda word, no, value: f"{word} {value} is {'' if no else 'not '}none",
    ),
    # As in `"total: " + n`
    Habit(r'(?<=" \+ )([\w.]+)', "values are not converted to strings implicitly", r"text(\1)"),
    # "{{ x }}" or "${{ x }}". The pattern matches any string, and the rewrite leaves other strings unchanged.
    Habit(
        r'(")(_+)"',
        "string interpolation uses one pair of braces",
        lambda _, inside: '"' + re.sub(r"\$?\{\{ *(.*?) *\}\}", r"{\1}", inside) + '"',
    ),
    Habit(r"(?<= )//+ ?(.*)", _COMMENT, r"# \1"),
    Habit(r" *-> *(?:void|None|none|unit)\b", "omit `->` if there is no result", ""),
    # fail Error("why")
    Habit(
        r"\b(?:Error|Exception|ValueError)\((\"_*\")\)", "a run can fail with a plain string", r"\1"
    ),
    Habit(r"\bcatch (?:Exception|Error)\b", "a bare `catch` catches every error", "catch"),
    Habit(_START + r"(?=\w+ *=[^=])", "declare a new variable with `let`", "let "),
    Habit(_START + r"(?=\w+ *=[^=])", "declare a variable that is reassigned with `var`", "var "),
)
