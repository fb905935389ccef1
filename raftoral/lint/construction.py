"""Check the code that a library runs when a workflow builds or dumps a model, such as default factories.

The workflow's own line looks deterministic, but gives another id in each replay:

    @dataclass
    class Ticket:
        id: str = field(default_factory=lambda: str(uuid4()))

    ticket = Ticket()    # RPY11; `Ticket(id="x")` is accepted

A *model* is a class with declared fields. Its validators and serializers are checked too, which run in ``Ticket(...)``
and in ``ticket.model_dump()``.

`findings` is the entry point. It reports a factory that is a lambda, a library's function, inherited, or in a nested
model. The remaining case, a class's own factory that is a function of the project, is reported by `raftoral.lint.uses`
if the class is called directly.

`validators_digest` has a separate job: it hashes the source of the validators.

A *cause* is a lint code with a message, such as ("RPY11", "`uuid4` returns a different id each time"). `Model` reads
the declaration of a class. ``names`` resolves an expression to a `Class` or `Function` of the project, or to something
`External`: ``names.target`` inside the checked function, and ``names.top`` at the top level of a module. `per_project`
caches a function's results.
"""

from __future__ import annotations

import ast
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from raftoral.lint import rules
from raftoral.lint.findings import Findings, findings_of
from raftoral.lint.kinds import Names
from raftoral.lint.models import Model, Serializer
from raftoral.lint.modules import Class, Function, own_nodes, per_project
from raftoral.lint.names import External
from raftoral.lint.pieces import classes_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lint.modules import Module, Project

# Pydantic's class methods that build an object.
_BUILDERS: Final = ("model_validate", "model_validate_json", "model_construct")
_DIFFERENT_RESULTS: Final = ("RPY10", "RPY11", "RPY12")
"""The codes for the clock, randomness and I/O."""


@per_project
def findings(project: Project, function: Function) -> tuple[list[Diagnostic], list[Diagnostic]]:
    """Return the diagnostics of the models that differ in each replay, and of those that may differ."""
    names = Names.of(project, function)
    certain, possible = Findings(function), Findings(function)
    for owner, call, node in _constructions(names):
        model = Model(owner, names)
        # `Ticket(**data)` may pass the field, so that its factory never runs. The difference is then only possible.
        has_starred = any(isinstance(each, ast.Starred) for each in call.args)
        has_double_starred = any(not each.arg for each in call.keywords)
        is_exact = not (has_starred or has_double_starred)
        _report_defaults(certain if is_exact else possible, names, model, owner, call, node)
        # The hooks are the validators and the post-init methods that a library calls.
        for hook in model.hooks():
            for code, cause in _causes_in(names, hook):
                # Whether a validator reaches that line depends on the data, so the difference is not certain.
                possible.report(
                    code,
                    f"`{owner.node.name}.{hook.node.name}` runs in each replay: {cause}",
                    node,
                    help=("build the object in an activity, whose result is recorded",),
                )
    for owner, call in _dumps(names):
        for is_certain, code, cause in _causes_of_dump(project, names, owner, call):
            (certain if is_certain else possible).report(
                code,
                f"the dump of `{owner.node.name}` differs in each replay: {cause}",
                call,
                help=("pass the object itself to an activity, and dump it there",),
            )
    return certain.diagnostics, possible.diagnostics


def _report_defaults(
    found: Findings, names: Names, model: Model, owner: Class, call: ast.Call, node: ast.expr
) -> None:
    """Report each field that a call leaves to a factory whose results differ.

    ``call`` shows the fields that are passed, and ``node`` is the call in the source; see `_constructions`.
    """
    # `base` is the class that declares the field: `owner` itself, or one that it inherits from.
    for base, field, factory in model.factories():
        if model.is_passed(field, call):
            continue
        # For `Ticket()` with `default_factory=new_id` in `Ticket` itself, `raftoral.lint.uses` reports the line in
        # `new_id`. Do not report that twice.
        is_named = isinstance(names.top(base.module, factory), Function)
        is_own_field, is_direct_call = base is owner, call is node
        if is_named and is_own_field and is_direct_call:
            continue
        for code, cause in _causes(names, base.module, factory, owner):
            found.report(
                code,
                f"the default of `{owner.node.name}.{ast.unparse(field.target)}` differs in each replay: {cause}",
                node,
                help=("pass that field explicitly, with a value from a step, `Now()` or `Uuid()`",),
            )


def _causes_of_dump(
    project: Project, names: Names, owner: Class, call: ast.Call
) -> Iterator[tuple[bool, str, str]]:
    """Yield (whether it certainly does, code, message) for each way in which a dump may differ between replays."""
    # `outer` belongs to the dumped model itself, and `serializer` may be in a model nested in it. The dump's options
    # `include` and `exclude` name the outer field.
    for outer in _serializers(project, owner):
        for serializer, code, cause in _dump_causes(names, outer, owner):
            is_called = _dump_calls(serializer, outer.field, call)
            may_be_called = is_called is not False
            if may_be_called:
                yield is_called is True, code, cause


def validators_digest(read: Sequence[Names]) -> str:
    """Return a digest of the validators and post-init methods of the models that a workflow can encounter."""
    # `read` has an entry for each function that the lint has reached from the workflow.
    classes = classes_of(read) if read else []
    texts = {text for owner in classes for text in _validators(read[0].project, owner)}
    return sha256("\n".join(sorted(texts)).encode()).hexdigest()


@per_project
def _validators(project: Project, owner: Class) -> list[str]:
    """Return the source of a model's validators and post-init methods, and of the functions that they call."""
    names = Names.at_top(project, owner.module)
    hooks = filter(None, [*Model(owner, names).hooks(), names.method(owner, "__post_init__")])
    return [ast.unparse(each.node) for hook in hooks for each in _with_callees(names, hook)]


def _constructions(names: Names) -> Iterator[tuple[Class, ast.Call, ast.Call]]:
    """Yield each class that a function builds, a call that shows the given fields, and the call in the source.

    For ``Ticket(id=1)`` the two calls are the same. For ``Ticket.model_validate({"id": 1})``, the first is made up
    here, as if the source said ``Ticket(id=1)``.
    """
    for node in own_nodes(names.function.node):
        if not isinstance(node, ast.Call):
            continue
        if isinstance(node.func, ast.Attribute) and node.func.attr in _BUILDERS:
            owner = names.target(node.func.value)
            # `model_validate` takes the data as one argument, and `model_construct` takes keywords.
            call = (
                _as_call(node, node.args[0])
                if node.args
                else ast.Call(node.func, [], node.keywords)
            )
        else:
            owner, call = names.target(node.func), node
        pending = [(owner, call)] if isinstance(owner, Class) else []
        # `Order(ticket={"id": 1})` builds a `Ticket` too. The loop appends such nested models to the list.
        for outer, given in pending:
            yield outer, given, node
            for each in given.keywords:
                if each.arg and isinstance(each.value, ast.Dict):
                    inner = Model(outer, names).class_of(each.arg)
                    if inner:
                        pending.append((inner, _as_call(node, each.value)))


def _as_call(node: ast.Call, data: ast.expr) -> ast.Call:
    """Return a call with the keys of ``data`` as its keywords. Unknown keys become ``**``."""
    pairs = (
        zip(data.keys, data.values, strict=True) if isinstance(data, ast.Dict) else [(None, data)]
    )
    keywords = [
        ast.keyword(str(key.value) if isinstance(key, ast.Constant) else None, value)
        for key, value in pairs
    ]
    return ast.Call(node.func, [], keywords)


def _dumps(names: Names) -> Iterator[tuple[Class, ast.Call]]:
    """Yield each call that dumps an object of a known class."""
    for node in own_nodes(names.function.node):
        match node:
            case ast.Call(ast.Attribute(value, "model_dump" | "model_dump_json")):
                # `kind` infers the class of the object.
                if isinstance(owner := names.kind(value), Class):
                    yield owner, node
            case _:
                pass


@per_project
def _serializers(project: Project, owner: Class) -> list[Serializer]:
    """Return what runs when a model is dumped: its serializers, and the models that are nested in it."""
    return [*Model(owner, Names.at_top(project, owner.module)).serializers()]


def _dump_causes(
    names: Names, outer: Serializer, owner: Class
) -> Iterator[tuple[Serializer, str, str]]:
    """Yield each serializer whose results differ, at any depth, with a code and a message."""
    pending, seen = [outer], {owner}
    for serializer in pending:  # The list grows during iteration.
        # The code is a nested model, a method, or an expression such as the lambda in `PlainSerializer(lambda ...)`.
        match serializer.code:
            case Class() as inner:
                if inner not in seen:
                    seen.add(inner)
                    pending += _serializers(names.project, inner)
            case Function() as method:
                for code, cause in _causes_in(names, method):
                    yield serializer, code, f"in `{method.qualname}`, {cause}"
            case function:
                for code, cause in _causes(names, serializer.module, function, owner):
                    yield serializer, code, f"in the serializer of `{serializer.field}`, {cause}"


def _dump_calls(serializer: Serializer, field: str, dump: ast.Call) -> bool | None:
    """Return whether a dump runs a serializer that is in ``field``; None if its options do not show that."""
    # An option that is no literal, as in `model_dump(exclude=hidden)`, could have any value.
    try:
        options = {each.arg: ast.literal_eval(each.value) for each in dump.keywords}
    except ValueError, TypeError:
        return None
    # The source of the decorator or the annotation that declares the serializer.
    declared = ast.unparse(serializer.node)
    is_json = options.get("mode") == "json" or ast.unparse(dump.func).endswith("_json")
    # Pydantic skips a serializer with `when_used="json"` or `"json-unless-none"` unless it dumps JSON.
    if "when_used='json" in declared and not is_json:
        return False
    # Both of these options leave computed fields out.
    if "computed_field" in declared and (
        options.get("exclude_computed_fields") or options.get("round_trip")
    ):
        return False
    included, excluded = options.get("include") or {field}, options.get("exclude") or set()
    # These options may also be nested dicts, which are not interpreted here.
    if not (isinstance(included, set) and isinstance(excluded, set)):
        return None
    # An empty `field` stands for a serializer of the whole model.
    return not field or field in included - excluded


def _causes(
    names: Names, module: Module, factory: ast.expr, owner: Class
) -> Iterator[tuple[str, str]]:
    """Yield the code and the message of each reason why the results of a factory in ``owner`` differ."""
    pending, seen = [(module, factory)], set[ast.expr]()
    for module, factory in pending:  # The list grows during iteration.
        # Check a factory once, and not once for each path between the models.
        if factory in seen:
            continue
        seen.add(factory)
        calls = (each for each in ast.walk(factory) if isinstance(each, ast.Call))
        # The library calls the factory itself, without arguments. If it is a lambda, the calls in its body run too.
        for call in (ast.Call(factory, [], []), *calls):
            match names.top(module, call.func):
                case External("functools.partial") if call.args:
                    pending.append((module, call.args[0]))
                # `rule_of` returns the rule that refuses a library's name, or None. Its `does` is like "reads the
                # clock".
                case External(dotted) if (rule := rules.rule_of(dotted)) is not None:
                    if rule.code in _DIFFERENT_RESULTS:
                        yield rule.code, f"`{ast.unparse(call.func)}` {rule.does}"
                case Function() as function:
                    yield from _causes_in(names, function)
                # The factory builds another model, whose own factories run for the fields that it does not pass.
                case Class() as inner if inner is not owner:
                    model = Model(inner, names)
                    for base, field, each in model.factories():
                        if not model.is_passed(field, call):
                            pending.append((base.module, each))
                case _:
                    pass


def _causes_in(names: Names, function: Function) -> Iterator[tuple[str, str]]:
    """Yield the lint's errors for the clock, randomness and I/O in a function and in those that it calls."""
    for each in _with_callees(names, function):
        for found in _findings_of_plain(names.project, each).diagnostics:
            if found.code in _DIFFERENT_RESULTS and found.severity == "error":
                yield found.code, found.message


def _findings_of_plain(project: Project, function: Function) -> Findings:
    """Return the results of all of the lint's checks for an ordinary function: its diagnostics and its callees."""
    is_known_to_yield_effects = False
    return findings_of(project, function, is_known_to_yield_effects)


def _with_callees(names: Names, function: Function) -> list[Function]:
    """Return a function, and the project's functions that it uses at any depth."""
    reached, seen = [function], {function}
    for each in reached:  # The list grows during iteration.
        callees = _findings_of_plain(names.project, each).callees
        reached += [callee for callee in callees if callee not in seen]
        seen.update(callees)
    return reached
