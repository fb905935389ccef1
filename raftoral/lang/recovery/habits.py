"""Patterns for syntax from other languages and for commonly confused constructs, with their `.rwf` rewrites.

A pattern is searched for in one line, without its indentation and comment, and with the contents of strings
replaced by ``_``. Patterns may be broad, because a rewrite is suggested only if it improves the source. ``…`` in
a rewrite is a placeholder for a value that the author must supply.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.lang.source import QUIET

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence


class Habit(NamedTuple):
    """A pattern with its message and rewrite, which may refer to its groups. A ``safe`` rewrite is unambiguous."""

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

    return QUIET.sub(mask, text)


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
        for found in re.finditer(habit.pattern, masked[start:end]):
            groups = [text[start + a : start + b] for a, b in found.regs]
            new = (
                habit.rewrite(*groups[1:])
                if callable(habit.rewrite)
                else habit.rewrite and _expand_groups(habit.rewrite, groups)
            )
            message, help_ = (
                _expand_groups(habit.message, groups),
                _expand_groups(habit.help, groups),
            )
            yield HabitMatch(
                start + found.start(), start + found.end(), message, new, help_, habit.safe
            )


def _expand_groups(template: str, groups: list[str]) -> str:
    return re.sub(r"\\(\d)", lambda found: groups[int(found[1])], template)


def _word(foreign: str, native: str, *, safe: bool = False) -> Habit:
    return Habit(rf"(?<![\w.])(?:{foreign})\b", rf"`\0` is written `{native}`", native, safe=safe)


def _operator(foreign: str, native: str) -> Habit:
    return Habit(rf" *({foreign}) *", rf"`\1` is written `{native}`", f" {native} ", safe=True)


def _advice(pattern: str, message: str, help_: str) -> Habit:
    return Habit(pattern, message, None, help_)


def _string(inside: str) -> str:
    return '"{}"'.format(inside.replace("${", "{").replace('"', r"\""))


def _unit(number: str, word: str) -> str:
    return number + ("ms" if word.lower().startswith(("milli", "ms")) else word[0].lower())


def _interpolated(text: str, values: str) -> str:
    rest = iter(values.strip("()").split(","))
    return re.sub(r"%[sdv]|\{\}", lambda _: f"{{{next(rest, '').strip()}}}", text)


def _with_entry(name: str, fixed: str, computed: str, value: str) -> str:
    key = fixed or f'"{{{computed}}}"'
    return f"{name} = {{...{name}, {key}: {value}}}"


def _compound_assignment(name: str, sign: str, value: str) -> str:
    return f"{name} = {name} {sign} {f'({value})' if ' ' in mask_strings(value) else value}"


LINE_MAX: Final = 200
_S: Final = r"(?:^|(?<=\{ ))"
_E: Final = r"(?= *;?(?: *\}(?: +\})*)?$)"
"""Patterns for the start and the end of a statement."""
_PATH: Final = r"(?<![\w.])([A-Za-z_][\w.]*)"
_ARGS: Final = r"((?:[^()]|\((?:[^()]|\([^()]*\))*+\))*+)"
_BIND: Final = _S + r"(?:(?:let|var|const) +)?(\w+) *:?= *"
_VALUE: Final = r"(?:(?<== )|(?<=return )|(?<=log )|(?<=give )|(?<=: )|(?<=\())(?<![=!<>]= )"
_TYPE: Final = r"([\w.]+(?:<[\w<>, ?]*>)?)"
_FAILS: Final = "raise|throw|panic|abort"
_CLAUSES: Final = (
    "retry|timeout|backoff|jitter|deadline|heartbeat|key|limit|version|sleep|log|max|await|compute"
)
_ACTS: Final = "log|return|fail|compute|sleep|break|continue|give"
_COMPUTE: Final = "an activity is called by `compute`, as a statement of its own"
_COMMENT: Final = "a comment begins with `#`"
_QUOTES: Final = "a text stands between plain double quotes"
_OPTIONAL: Final = "a type that may be none has `?` behind it"
_LIST: Final = "the type of a list is `list<T>`"
_LOOP: Final = "a loop is written `for name in list`"
_DURATION: Final = "a duration is a number and its unit: ms, s, m, h, d or w"
_MAPPED: Final = "a list is made from another one by `for`"
_CHOICE: Final = "a choice of two values is written `if c then a else b`"
_BRANCHES: Final = "`parallel { branch a { ... } branch b { ... } }`"

# fmt: off
SYNTAX: Final = (
    # Comments, strings and numbers
    Habit(r"(?:^|(?<= ))(?://+|--) ?(.*)", _COMMENT, r"# \1"),
    Habit(r"/\*+ *(.*?) *\*/$", _COMMENT, r"# \1", safe=True),
    Habit(r'\bf(?=")', "every text takes values in braces, without an `f`", "", safe=True),
    Habit(r"(?:\bf)?(?<![a-eg-z])(['`])(.*?)\1", _QUOTES, lambda _, inside: _string(inside)),
    Habit(r"[“„‘«](.*?)[”“’»]", _QUOTES, _string, safe=True),
    Habit(r"\b(\d+) *(?i:(ms|milli\w*|sec\w*|min(?:utes?|s)?|hours?|hrs?|days?|weeks?)\b|(?-i:([smhdwSHD]))\b)", _DURATION, lambda n, a, b: _unit(n, a or b)),
    _advice(r"\b\d+ *(?:mo|months?|y|years?|M)\b", "a month or a year is no duration: its length varies", "count days, `30d`, or let an activity work out the date"),
    _advice(r"\b\d+\.\d+(?:ms|[smhdw])\b", "a duration has whole numbers", "join two units: `1h30m`"),
    Habit(r"\b(\d[\d.]*) *([A-Z]{3}|eur|usd|gbp)\b(?<!AND)", "an amount ends in its currency, in capitals and without a blank: `9.99EUR`", lambda n, code: n + code.upper()),
    Habit(r"([$€£])([\d.]+)|([\d.]+) ?([$€£])", "an amount ends in the code of its currency", lambda a, n, m, b: n + m + {"$": "USD", "€": "EUR", "£": "GBP"}[a or b]),
    Habit(r'(?<= )(?:version +["v]?|v)(\d+)[\d."]*', "a version is `version` and a whole number", r"version \1"),
    Habit(r"^((?:workflow|activity|signal|fn|let|var|checkpoint|await|compute|branch) +)([\w.]+(?:-\w+)+)", "a name has letters, digits and `_`", lambda word, name: word + name.replace("-", "_")),
    Habit(r'^(""".*"""|"_*")$', "a description is a comment, which begins with `#`", lambda text: "# " + text.strip('"')),
    Habit(r"(?<=\w)(?:\.\.\.|, *| to )(?=\d+(?:ms|[smhd])\b)", "the shortest and the longest pause have `..` between them", ".."),
    Habit(r"(?<![\w.])(?<!jitter )(?<!tolerate )(\d+(?:\.\d+)?)%(?! *[\w(])", "`%` is the remainder; a percentage is written as a decimal", lambda n: f"{Decimal(n).scaleb(-2):f}"),
    Habit(r"(?<![\w.])\.(?=\d)", "a decimal has a digit before its point", "0."),
    Habit(r"(?<=\d),(?=\d{3}(?!\d))", "digits are grouped by `_`", "_"),
    Habit(r"(?<=\d),(?=\d\d?(?!\d))", "a decimal has a point, not a comma", "."),
    Habit(rf"\b({_CLAUSES})(?=\d)", r"a blank is missing behind `\1`", r"\1 "),
    # Loops and conditionals
    Habit(r"\b(on|raises|catch) *[\[(]([\w, ]*,[\w, ]*|\w+(?=\]))[\])]", "errors are listed without parentheses or brackets", r"\1 \2"),
    Habit(_S + r"for +(?!.*(?:\bin\b|[;:]))([^{]*[<>=][^{]*?) *\{", "a loop with a condition is `while`, and has a bound", r"while \1 max … {"),
    Habit(r"\bin +([\w.]*\w)\.\.([\w.]+)", "a loop counts with `range`", r"in range(\1, \2)"),
    Habit(rf"^((?:\}} *)?(?:if|else|for|on|after|case|await)\b[^{{}}]*?)(?<!:) +((?:{_ACTS})\b(?!.*\{{$).*)", "a block stands in braces, also if it is one statement", r"\1 { \2 }"),
    Habit(r"^(case [^(]*?) *(?:,|\bor\b|\|\|) *", "patterns are joined by `|`", r"\1 | "),
    Habit(r"\b((?:catch|raises|on) +[\w, ]*?\w) *(?:\|+|\bor\b) *", "errors are listed with commas", r"\1, "),
    Habit(r"for *\(?(?:\w+ +)?(\w+) *:?= *0; *\1 *< *([^;]+);[^{]*", "a loop counts with `range`", r"for \1 in range(\2) "),
    Habit(r"for *\((?:\w+ +)?(\w+) +(?:of|in|:) +(.*)\)(?= *\{)", _LOOP, r"for \1 in \2"),
    Habit(r"for +(?:_, *)?([\w, ]+?) *:= *range\b", _LOOP, r"for \1 in"),
    Habit(r"^parallel +(for [^{]*)", "the loop comes first, and `parallel` behind it", r"\1parallel "),
    Habit(_S + r"(?:loop|forever|for|do|repeat) *\{", "every loop has a condition and a bound", "while true max … {"),
    Habit(_S + r"until +([^{]*?) *\{", "a loop runs while its condition holds", r"while not (\1) max … {"),
    Habit(_S + r"unless +([^{]*?) *\{", "there is no `unless`", r"if not (\1) {"),
    Habit(r"^(while .*)\blimit\b", "the bound of a loop is `max`", r"\1max"),
    Habit(_VALUE + r"([^?]+?) +\? +([^:]+?) *: *", _CHOICE, r"if \1 then \2 else "),
    Habit(_VALUE + r"(\S.*?) +if +(.+?) +else +", _CHOICE, r"if \2 then \1 else "),
    Habit(r"^(?:default|otherwise|else|_)\b(?= *[:{])", "the case that takes anything is `case _`", "case _"),
    Habit(r"^(?:case +)?(\S+) *[=-]> *([^{ ].*?),?$", "a case has the word `case` and a block", r"case \1 { \2 }"),
    Habit(r"catch *\(? *([a-z]\w*)(?: *: *(?:any|unknown|Error))? *\)?(?= *\{)", "a caught error gets its name by `as`", r"catch as \1"),
    Habit(r"catch *\(?([A-Z]\w*) +([a-z]\w*)\)?(?= *\{)", "a caught error gets its name by `as`", r"catch \1 as \2"),
    Habit(r"(catch|retry|timeout|limit|max) *\(([\w, ]*)\)", r"`\1` has no parentheses", r"\1 \2"),
    # Operators
    Habit(r"\b(?i:is (not )?null)\b", "a missing value is tested by `is none`", lambda no: f"is {no.lower()}none", safe=True),
    Habit(r"\$?\{\{ *(.*?) *\}\}|\$\{(.*?)\}|\$\.?([a-z]\w*)", r"outside of a text, `\1\2\3` needs no signs around it", r"\1\2\3"),
    Habit(r"^((?:(?:let|var|const|checkpoint|compute) +)?\w+ *)==", "`==` compares; a value is given by `=`", r"\1="),
    _operator("&&", "and"), _operator(r"\|\|", "or"), _operator("===", "=="), _operator("!==|<>", "!="),
    Habit(r"\|\|", "texts and lists are joined by `+`", "+"),
    Habit(r"\|\||\?:", "a default stands behind `??`", "??"),
    Habit(r"(\b(?:if|while|require|expect) [^{(]*)=([<>])", r"this comparison is written `\2=`", r"\1\2="),
    _advice(r"[\w)\]]!(?!=)", "there is no `!` for a value that may be none", "test it with `is not none`, or give a default with `??`"),
    _advice(_PATH + r" +(?i:i?like|matches|=~) .*", "there is no `like`, and there are no patterns", r'`starts_with(\1, "a")`, or `"a" in \1`'),
    Habit(r"\[(?:\.\.\.|\*)([\w.]+), *([^][]*)\]", "lists are joined by `+`", r"\1 + [\2]"),
    Habit(r"(?<=\{)\*\*", "a copy with changes begins with `...`", "..."),
    Habit(_PATH + r" +as +([A-Z]\w*|int|string|bool)\b", "there are no casts; `decode` checks a value", r"decode(\2, \1)"),
    Habit("::", "names are joined by a dot", "."),
    Habit(r"(?<![\w)\]])!(?!=) *", "`!` is written `not`", "not "),
    Habit(r" *;+", "statements need no `;`", "", safe=True),
    Habit(_S + r"(\w+) *([-+*/])= *(.+?)" + _E, r"there is no `\2=`", _compound_assignment, safe=True),
    Habit(_S + r"(\w+)([-+])\2", r"there is no `\2\2`", r"\1 = \1 \2 1", safe=True),
    Habit(_S + r"(\w+) *:=", "a new name begins with `let`", r"let \1 ="),
    Habit(_S + r"(\w+: *[\w<>?, ]+ =)", "a new name begins with `let`", r"let \1"),
    Habit(_S + r"(\w+)\.(\w+) *=(?!=) *(.+?)" + _E, "a value never changes; assign a copy with the new field", r"\1 = {...\1, \2: \3}"),
    Habit(_S + r'(\w+)\[(?:("_*")|([^"{}\]]+))\] *=(?!=) *(.+?)' + _E, "a value never changes; assign a copy", _with_entry),
    _advice(_S + r"(\w+)\[.*\] *=(?!=)", "a value never changes; assign a copy", r'of a map: `\1 = {...\1, "{key}": value}`; of a list: `[... for i, x in \1]`'),
    Habit(_S + r"(\w+)\.(?:append|push|add)\(" + _ARGS + r"\)", "a list never changes; make a longer one with `+`", r"\1 = \1 + [\2]"),
    Habit(_PATH + r"\.map\(\(?(\w+)\)? *=> *" + _ARGS + r"\)", _MAPPED, r"[\3 for \2 in \1]"),
    Habit(_PATH + r"\.filter\(\(?(\w+)\)? *=> *" + _ARGS + r"\)", _MAPPED, r"[\2 for \2 in \1 if \3]"),
    Habit(r"\) *(?::|=>|-->|-|>|returns\b)? *(?=\w[\w<>, ?.]*(?:\{|$))(?<![-=]>)(?!(?:raises|search|timeout|limit|deadline|retry|idempotent)\b)", "the type of a result stands behind `->`", ") -> "),
    _advice(r"\blambda\b.*|[\w)] *=> *[^{ ].*", "functions are no values here", '`[x.id for x in xs if x.ok]`, `sort(xs, by: "id")`, or a `for` loop'),
    Habit(r"(?<!if )(?<!while )([({,] *|^)(\w+) *=(?![=>]) *", "an argument or a key is named with `:`", r"\1\2: "),
    Habit(rf"\b({_CLAUSES}) *([:=]) *", r"`\1` has no `\2` behind it", r"\1 "),
    Habit(r"(\b(?:if|while|require|expect|and|or)\b[^={]*[^=!<>{])=(?![=>])", "`=` assigns; two values are compared by `==`", r"\1==", safe=True),
    Habit(r"([<>]=? *)([\w.]+) *(?=[<>])", "comparisons are not chained", r"\1\2 and \2 "),
    Habit(_PATH + r" +(?i:between) +(\S+) +(?i:and)\b", "there is no `between`", r"\1 >= \2 and \1 <="),
    Habit(r"(?<![\w)] )(?<![\w)])\(([^()]+,[^()]+)\)|(?<=in )\(([^()]+)\)", "a list stands in square brackets", r"[\1\2]"),
    _advice(r"\*\*|\^", "there is no power", "multiply, or let an activity compute it"),
    # Types and definitions
    Habit(r"(?:Optional|Option|Maybe)[\[<]" + _TYPE + r"[\]>]", _OPTIONAL, r"\1?", safe=True),
    Habit(r" *\| *(?:None|none|null|undefined)\b", _OPTIONAL, "?", safe=True),
    Habit(r"\?: *" + _TYPE, _OPTIONAL, r": \1?", safe=True),
    Habit(rf"\[\]{_TYPE}|{_TYPE}\[\]|\b(?:[Ll]ist|Array|Vec)[\[<]{_TYPE}[\]>]|(?<=[:>] )\[{_TYPE}\]", _LIST, r"list<\1\2\3\4>"),
    Habit(rf"\b(?:[Dd]ict|[Mm]ap|Record)[\[<]\w+(?:, *{_TYPE}[\]>]|\]{_TYPE})", "the type of a map is `map<string, T>`", r"map<string, \1\2>"),
    Habit(r"(?i:(?:var)?char)\(\d+\)", "a text of any length is a `string`", "string"),
    Habit(r"(?i:decimal|numeric)\([\d, ]+\)", "a `decimal` has no size", "decimal"),
    Habit(r" +(?i:not null|required)\b", "a field is never none, unless its type ends in `?`", ""),
    Habit(r"(?<=: )[*?]" + _TYPE, _OPTIONAL, r"\1?"),
    Habit(r"\b(int|string|bool|decimal|[A-Z]\w*) +([a-z]\w*)(?=[,)]|$)", "the name comes first, and its type behind `:`", r"\2: \1"),
    Habit(r"^type +(\w+) *= *(.*\|.*)", "one of several cases is an `enum`", lambda name, cases: f"enum {name} {{ {' '.join(re.findall('[A-Za-z]+', cases.title()))} }}"),
    Habit(r'\b([A-Z]\w*) *= *(?:\d+|"_*")', "a case of an enum is only a name", r"\1"),
    _advice(r"^(?:record|error|enum) \w+ *(?:extends\b|[:<]).*", "a type has no parent and no parameters", "list all its fields, or hold the other record in a field"),
    Habit(r"\b(idempotent|at_most_once|parallel|outcomes) *[:=]? *(?i:true|yes)\b", r"`\1` stands alone", r"\1"),
    Habit(r"^(?:type|struct|class|interface|message|data) +(\w+)(?: +struct| *=)?", "a type with fields is a `record`", r"record \1"),
    Habit(r"^(error|record) +(\w+) *\((.+)\)", r"the fields of `\2` stand in braces", r"\1 \2 { \3 }"),
    Habit(r"^enum +(\w+) *= *(.*)", "the cases of an enum stand in braces", lambda name, cases: f"enum {name} {{ {cases.replace(' |', '')} }}"),
    Habit(r"\b([A-Z]\w*) ?\{ *(\w+:.*?) *\}", "a record is made with parentheses", r"\1(\2)"),
    Habit(r"^(record|enum|error) +([a-z]\w*)", "the name of a type begins with a capital", lambda word, name: f"{word} {name.title().replace('_', '')}"),
    Habit(_S + r"(?:const|val|final)\b", "inside a block a value gets its name by `let`", "let"),
    Habit(r"^(?:(?:const|let|var) +)?(\w+)(?= *=)", "outside of a block a value is a `const`, with a name in capitals", lambda name: f"const {name.upper()}"),
    Habit(r"^(fn|let|var|checkpoint|workflow|activity|signal|branch|policy) +([A-Z]\w*)", "only types and constants begin with a capital", lambda word, name: f"{word} {re.sub('(?<=[a-z])(?=[A-Z])', '_', name).lower()}"),
    Habit(r"^(?:from +\.?(\w+) +import .*|import +(\w+)$)", "a file is imported whole, under a name", r'import "\1\2.rwf" as \1\2'),
    _advice(r'^(?:from .* import|import .* from|import "_*"$).*', "a file is imported whole, under a name", '`import "shop.rwf" as shop`, and then `shop.Order`'),
    _advice(r"^@.*", "there are no decorators", "remove this line; a definition begins with `workflow` or `activity`"),
    _advice(r"^(package|module|namespace|use|using) .*", r"there is no `\1`", "remove this line; a name may have dots: `workflow shop.order`"),
    _advice(r"^activity .*\{", "an activity is only declared here", "remove the block; its code is a Python function of your application"),
    _advice(r"^(?:activity|workflow) .* retry\b.*", "`retry` is a clause of `compute`", "write it at each call, or name it once: `policy gentle = 3 backoff 1s..1m`"),
    _advice(r"^workflow .*\) .*\b(?:timeout|deadline|limit)\b", "a workflow has no limit of its own", "`race { branch work { ... } after 2d { fail Timeout() } }`"),
    Habit(r"^(error|record|enum) +(\w+)\([A-Z]\w*\)", r"`\1` has no parent type", r"\1 \2"),
    Habit(r"^signal(?= .*->)", "a message that is answered is an `update`", "update"),
    Habit(r" *\bidempotent\b", "`idempotent` belongs to the declaration of an activity", ""),
    # Statements
    Habit(r"(?<![\w.])(?:except|unless|on not|not on|never on)(?= [A-Z][\w, ]*(?!.*[{:]$))", "errors that are not retried stand behind `never`", "never"),
    Habit(r"\b((?:await|on) +\w+ +as +\w+ +)(?:if|when)\b", "the condition of a signal stands behind `where`", r"\1where"),
    Habit(r"^((?:at .* )?(?:signal|update) +[\w.]+)$", "a signal or an update has `()`, also without fields", r"\1()", safe=True),
    _advice(r"^(?:let|var|checkpoint) +(\w+).*= *match .*\{$", "`match` is a statement, and has no value", r"declare `var \1` before it and assign that in each case, or move it into a `fn`"),
    Habit(r"\bawait +(\w+) *= *(\w+)\b(?![.(])", "what comes of it gets its name by `as`", r"await \2 as \1"),
    Habit(r"^(await .*) (?:on[ _][Tt]imeout|otherwise|catch)\b", "what happens when the time is up stands behind `else`", r"\1 else"),
    Habit(_S + r"time\.Sleep\((\d+) *\* *time\.(\w+)\)", "`sleep` is a statement, and its time has a unit", lambda n, unit: f"sleep {_unit(n, unit)}"),
    _advice(r"^(?:end|stop|exit|terminate|done)$", r"there is no `\0`", "a block ends with `}`, and a run with `return` or `fail`"),
    Habit(_S + rf"(?:{_FAILS})\(" + _ARGS + r"\)", "an error is raised by `fail`", r"fail \1"),
    Habit(r"\bawait +(sleep|compute|call|parallel|race)\b", r"`\1` waits by itself", r"\1"),
    _advice(r"\bawait +(\w+) *(?:\bor\b|\|+|,) *(\w+)", "the first of several signals is taken by a `race`", r"`race { on \1 { ... } on \2 { ... } }`"),
    Habit(r"^after(?= \w+ (?:signal|update|callback|crash|cancel))", "in a test, a time follows `at`", "at"),
    Habit(_S + r"(?:print(?:ln)?|echo|console\.\w+|fmt\.Print\w*|log(?:ger|ging)?\.\w+)\(" + _ARGS + r"\)", "a line is written by `log`", r"log \1"),
    Habit(_S + r"(?:await +)?(?:time|asyncio)\.sleep\((\d+)\)", "`sleep` is a statement, and its time has a unit", r"sleep \1s"),
    Habit(_S + r"(?:wait|await|delay|pause|sleep|timer)(?: +for)? +(?=\d|until\b)", "time is waited for by `sleep`", "sleep "),
    Habit(_S + r"(?:wait|await|receive|wait_for)(?: +for)?(?: +signal)? +(\w+)(?:\(\))?", "a signal is waited for by `await` and its name", r"await \1"),
    Habit(_BIND + r"(?:await|yield(?: from)?|compute) +(?=[\w.]+\()", _COMPUTE, r"compute \1 = "),
    Habit(_BIND + r"(call|start) +", r"`\2` comes first, and then the name of the result", r"\2 \1 = "),
    Habit(_BIND + r"(await +\w+|race|parallel)", "what comes of it gets its name by `as`", r"\2 as \1"),
    Habit(_S + r"(compute|call|start) +([\w.]+\(" + _ARGS + r"\)) *(?:as|->|into) +(\w+)", "the name of the result comes first", r"\1 \4 = \2"),
    _advice(r"(?<=\S) *\b(?<!\{ )(?:compute|await|call) +([\w.]+)\(", "a step cannot stand inside an expression", r"give it a line of its own: `compute x = \1(...)`, and use `x` here"),
    _advice(_S + r"(?:compute |let |var )?\w+, *\w+ *:?=", "there is one name for one result", "put several values into a record; an error goes to `try { ... } catch as e { ... }`"),
    Habit(_S + rf"(?:{_FAILS})(?: +new)?\b(?!\()", "an error is raised by `fail`", "fail", safe=True),
    Habit(_S + r"(?:(?:await|yield(?: from)?|task|run|do|step|exec(?:ute)?|invoke|activity) +)?(?=[\w.]+\()", _COMPUTE, "compute "),
    Habit(_S + r"(?:assert|ensure|check|require) +(?!.* else\b)(.+?)(?:, *(\"_*\"))?" + _E, "`require` says behind `else` what the run fails with", lambda test, why: f"require {test} else {why or '…'}"),
    Habit(r"\breturn" + _E, "`return` needs a value", "return none"),
    Habit(r"\bretry\b(?! +\d)", "`retry` needs the number of attempts", "retry …", "for example `retry 3 backoff 1s..1m`"),
    Habit(r"(?<=\d) +(times|attempts)\b", r"the number needs no `\1`", ""),
    Habit(r"\bbranch(?= *\{)", "a branch has a name, which is its place in the history", "branch …"),
    Habit(r"^(require .* else) +(?:fail (.*)|\{ *fail (.*?) *\})", "`require` fails by itself, without `fail`", r"\1 \2\3"),
    Habit(r"\bcompensate +(?:\{ *(?:compute )?(.*?) *\}|(?:compute|with) +)", "`compensate` is followed by one activity", r"compensate \1"),
    Habit(r"^expect +(?:fails?|error|raises|throws)\b", "a run that fails is expected with `failure`", "expect failure"),
    Habit(r"^(mock [\w.]+(?:\(.*?\))?) +(?:raises|throws)\b", "a mock with an error `fails`", r"\1 fails"),
    Habit(r"^(mock [\w.]+(?:\(.*?\))?) *(?:[-=]>|=|return\b)", "a mock says what the activity `returns`", r"\1 returns"),
    Habit(r"^given +(?!\()\{? *(.*?) *\}?$", "the input of a test stands in parentheses", r"given (\1)"),
    _advice(r"^(query \w+) *=", "a query says what type it answers", r"`\1 -> string = ...`"),
    Habit(_S + r"(log|fail) +([A-Za-z]+(?: [A-Za-z]+)+)" + _E, "a text stands between double quotes", r'\1 "\2"'),
    Habit(r"^- +", "a statement has no `-` before it", ""),
    _advice(r"^(?:steps|tasks|jobs|do|states|body):$", r"statements stand in the block itself, without `\0`", "remove this line"),
    _advice(_S + r"(?:pass|noop|\.\.\.)" + _E, r"`\0` is no statement; a block may be empty", "remove it"),
    _advice(_S + r"defer .*", "what must happen at the end stands in `finally`", "`try { ... } finally { compute ... }`"),
    _advice(_S + r"(?:go|spawn) .*|\b(?:Promise\.all|asyncio\.gather)\(.*", "work side by side stands in `parallel`", _BRANCHES),
    _advice(_S + r"(?:goto|jump) .*", "there are no jumps", "repeat with `while c max 10 { ... }`, and leave with `break` or `return`"),
    _advice(r"\bcompensate *\{", "a step is taken back by one activity", "`compensate stock.release(reservation)`"),
    Habit(r"\b(async|export|public|private|pub|static|new|set|declare|mut) +", r"there is no `\1`", ""),
    _word("def|function|func|fun", "fn", safe=True), _word("elif|elsif|elseif", "else if", safe=True),
    _word("except|rescue", "catch", safe=True), _word("switch", "match", safe=True), _word("foreach|for each|forall", "for"),
    _word("select|first", "race"), _word("fork|concurrent(?:ly)?|gather|all", "parallel"), _word("transaction|atomic", "saga"),
    _word("process|flow|pipeline|job|procedure", "workflow"), _word("task|service|action|step", "activity"),
    _word("retries|attempts|max_attempts|max_retries|tries", "retry"), _word("throws", "raises"), _word("exception", "error"),
    _word("event|message", "signal"), _word("rollback|undo", "compensate"), _word("rollback", "undo"), _word("queue|max|concurrency", "limit"),
    _word("where|when", "if"), _word("when", "case"), _word("of", "in"), _word("timeout|sleep", "after"), _word("await|case|when", "on"),
    _word("within|after", "timeout"), _word("yield", "give"), _word("assert", "expect"), _word("print|echo", "log"), _word("null|nil|undefined", "none"),
)

_FUNCTIONS: Final = {
    "len": "length|size|count", "text": "str|string|String|toString|to_string|format_duration", "whole": "int",
    "trim": "strip", "count": "count_if", "sort": "sorted", "reverse": "reversed", "distinct": "set|unique",
    "upper": "toUpperCase", "lower": "toLowerCase", "starts_with": "startswith|startsWith", "number": "float|parseFloat|decimal",
}
_TYPES: Final = {
    "string": "str|text|varchar|uuid", "decimal": "float(?:32|64)?|double|numeric", "int": "number|integer|long|u?int(?:32|64)",
    "timestamp": "date(?:time)?|time|instant", "duration": "timedelta|interval", "bool": "boolean", "json": "object|any|dict",
}

MEANING: Final = (
    _word("None|null|NULL|nil|undefined", "none", safe=True), _word("True|TRUE", "true", safe=True), _word("False|FALSE", "false", safe=True),
    *(_word(f"(?i:{foreign})(?![(:])", native) for native, foreign in _TYPES.items()),
    *(_word(rf"(?:{foreign})(?=\()", native) for native, foreign in _FUNCTIONS.items()),
    *(Habit(_PATH + rf"\.(?:{foreign}|{native})\b(?:\(\))?(?!\()", f"values have no methods; the function is `{native}`", native + r"(\1)") for native, foreign in _FUNCTIONS.items()),
    Habit(_PATH + r"\.(?:contains|includes|has)\(" + _ARGS + r"\)", "this is asked by `in`", r"\2 in \1"),
    Habit(_PATH + r"\.(\w+)\(" + _ARGS + r"\)", "values have no methods", lambda value, name, rest: f"{name}({value}{rest and ', '}{rest})"),
    Habit(r"\benumerate\(" + _ARGS + r"\)", "a loop with two names counts by itself, without `enumerate`", r"\1"),
    Habit(r"\.(?:items|entries)\(\)", "a loop with two names goes through keys and values", ""),
    Habit(r"\b(?i:coalesce|ifnull)\(([^,]+), *" + _ARGS + r"\)", "a default stands behind `??`", r"\1 ?? \2"),
    Habit(_BIND + r"(?=[\w.]+\()", _COMPUTE, r"compute \1 = "),
    Habit(_BIND + r"(?=[\w.]+\()", "it is a workflow, which is called by `call`", r"call \1 = "),
    Habit(_BIND + r"(\w+)\(\)", r"`\2` is a signal, which is waited for by `await`", r"await \2 as \1"),
    Habit(_S + r"(?:call|start)\b", "it is an activity, which is called by `compute`", "compute"),
    Habit(_S + r"compute\b", "it is a workflow, which is called by `call`", "call"),
    Habit(_S + r"compute\b", "it is a function, whose value is named by `let`", "let"),
    _word("yes", "true"), _word("no", "false"), _word("this", "self"),
    Habit(r"\breturn(?= [A-Z])", "an error is raised by `fail`, not returned", "fail"),
    Habit(_S + r"return\b", "a branch ends with `give`", "give"),
    Habit(r"^(workflow [\w.]+)(?=\()", "the first one is `version 1`", r"\1 version 1 ", safe=True),
    Habit(_S + r"give\b", "a workflow or a function ends with `return`", "return"),
    Habit(_S + r"(?:checkpoint|var|let) +(\w+)(?= *=)", "declare it once, and then only assign it", r"\1"),
    Habit(r'\["(_+)"\]|\.get\("(_+)"\)', "a field of a record is read with a dot", r".\1\2"),
    Habit(r"\.get\(([^,()]*)(?:, *([^()]*))?\)", "a map is read with square brackets", lambda key, default: f"[{key}]{default and ' ?? '}{default}"),
    Habit(r"\bappend\((\w+), *" + _ARGS + r"\)", "lists are joined by `+`", r"\1 + [\2]"),
    Habit(r'("_*")(?: % |\.format(?=\())(\(.*\)|[\w.]+)|fmt\.Sprintf\(("_*"),(.*)\)', "a text takes values in braces", lambda a, b, c, d: _interpolated(a + c, b + d)),
    Habit(r"(\d+) *\* *time\.(\w+)|timedelta\((\w+): *(\d+)\)", _DURATION, lambda n, a, b, m: _unit(n + m, a + b)),
    Habit(r"\bbackoff [a-z]+\b", "a backoff is a duration, or two for pauses that grow", "backoff 1s..1m"),
    Habit(r"^expect *\((.*)\)\.to(?:Be|Equal)\((.*)\)", "an expectation is a comparison with `==`", r"expect \1 == \2"),
    Habit(r"\b(?:Math|math|strings|Object)\.", r"a built-in function has no `\0` before it", ""),
    Habit(r"\b(fails? [A-Z]\w*|else [A-Z]\w*)" + _E, "an error is made with parentheses", r"\1()"),
    Habit(r"\bretry (?:forever|always|infinite|unlimited|indefinitely)\b", "a step has at most 10,000 attempts", "retry 10_000"),
    Habit(r"(?<!/)/(?!/)", "`//` divides into a whole number", "//"),
    Habit(r"(?<= )//(?= )", "`//` is for whole numbers; `/` divides the others", "/"),
    Habit(r" (or) ", "a default stands behind `??`", " ?? "),
    Habit(r"([=!])= *(?i:none|null|nil)\b", "none is asked for with `is`", lambda sign: "is none" if sign == "=" else "is not none"),
    Habit(r"\b(sleep|timeout|after|deadline|heartbeat|backoff)[ (](\d+)\)?(?![\w.])", _DURATION, r"\1 \2s"),
    Habit(r'\b(sleep|timeout|after|deadline|heartbeat|backoff) "(_+)"', "a duration has no quotes", r"\1 \2"),
    Habit(r"\bP(\d+[DW])?(?:T(\w+))?\b", _DURATION, lambda days, time: (days + time).lower()),
    Habit(r"\b(sleep|after) (?!until)", "a moment is waited for with `until`", r"\1 until "),
    Habit(r"\b(if|while|require) (not )?([\w.]+)(?= (?:\{|max|else))", "only a bool is true or false", lambda word, no, value: f"{word} len({value}) {'==' if no else '>'} 0"),
    Habit(r"\b(if|while|require) (not )?([\w.]+)(?= (?:\{|max|else))", "only a bool is true or false", lambda word, no, value: f"{word} {value} is {'' if no else 'not '}none"),
    Habit(r'(?<=" \+ )([\w.]+)', "nothing becomes a string by itself", r"text(\1)"),
    Habit(r'(")(_+)"', "a value in a text stands in one pair of braces", lambda _, inside: '"' + re.sub(r"\$?\{\{ *(.*?) *\}\}", r"{\1}", inside) + '"'),
    Habit(r"(?<= )//+ ?(.*)", _COMMENT, r"# \1"),
    Habit(r" *-> *(?:void|None|none|unit)\b", "without a result there is no `->`", ""),
    Habit(r"\b(?:Error|Exception|ValueError)\((\"_*\")\)", "a run can fail with a plain text", r"\1"),
    Habit(r"\bcatch (?:Exception|Error)\b", "`catch` alone takes every error", "catch"),
    Habit(_S + r"(?=\w+ *=[^=])", "a new name begins with `let`", "let "),
    Habit(_S + r"(?=\w+ *=[^=])", "a new name that changes later begins with `var`", "var "),
)
# fmt: on
