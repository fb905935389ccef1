"""The one list of public names. It feeds docs/stability.md, the record of each release, and the API reference."""

import pkgutil

EXPORTED, EXCEPTIONS = "all in `__all__`", "all exceptions"

MODULES = {
    "raftoral": EXPORTED,
    "raftoral.types": EXPORTED,
    "raftoral.errors": EXCEPTIONS,
    "raftoral.testing": EXPORTED,
    "raftoral.testing.histories": ["load"],
    "raftoral.testing.running": ["Options"],
    "raftoral.django": EXPORTED,
    "raftoral.django.models": ["Message"],
    "raftoral.django.tasks": ["Backend"],
    "raftoral.security.keys": ["Codec", "KeyRing"],
    "raftoral.security.tls": ["TlsFiles"],
    "raftoral.sqlalchemy": EXPORTED,
    "raftoral.agents": ["Durable", "RunAgent", "ToolCall"],
    "raftoral.otel": ["Tracing"],
}

NEEDS_SETTINGS = ("raftoral.django.models", "raftoral.django.tasks")
"""It can be imported only in a Django project."""

RETURNED = {
    *(
        "Activity",
        "ActivityContext",
        "BlockingRun",
        "Cell",
        "Covered",
        "Definition",
        "HistoryBatch",
    ),
    *("Page", "Pending", "Run", "Steps", "StreamItem", "Tested", "Verdict", "Workflow"),
    *("FailureCount", "VersionRuns"),
}
"""Classes that the library constructs, like all views: their members are public, their constructors are not."""

PLUMBING = {
    "World": "paced propose reader random_below is_limited repetition held_step wait_at",
    "Activity": "with_arguments",
    "Call": "of_activity of_ask of_child",
    "Coverage": "begin",
    "Compute": "of as_undo",
    "Ask": "as_undo",
}
"""Members that only the library calls. They keep working, but the reference omits them."""

UNNAMED = {
    "an effect that is only yielded": "AwaitCallback Group Respond SetCell Work",
    "an alias of built-in or public types": """
        ArgumentForm Code ErrorFilter ExitHook Isolation Millis Position Public Query RetryReason RunId Secret
        NodeId Severity Testable
    """,
    "only passed between the library's own parts": """
        Attachment CheckedTest Compiled Event Fault Invocation Limits MessageView Notation Observer Schemas
        TargetStart
    """,
    "the base of one public class": "DeclaredSchedule",
    "another library's type of the same name": "Engine Literal Model Path",
}
"""The types in public signatures that no user must name, by the reason."""


def found(name):
    """Return what ``module:name`` is in the installed release, or None."""
    try:
        return pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return None


def names_of(module):
    """Return the public names of a listed module, in the installed release."""
    rule = MODULES[module]
    if rule == EXPORTED:
        return [*getattr(found(module), "__all__", ())]
    if rule == EXCEPTIONS:
        classes = {
            name: each for name, each in vars(found(module)).items() if isinstance(each, type)
        }
        return [name for name, each in classes.items() if issubclass(each, BaseException)]
    return rule


def paths():
    """Return every public name as ``module:name``."""
    return [f"{module}:{name}" for module in MODULES for name in names_of(module)]


def is_returned(name):
    """Return whether only the library constructs the class of this name."""
    return name in RETURNED or name.endswith("View")


def table(modules):
    """Return a table of docs/stability.md."""
    rows = ["| module | public names |", "| --- | --- |"]
    for module, rule in modules.items():
        names = rule if isinstance(rule, str) else ", ".join(f"`{name}`" for name in rule)
        rows.append(f"| `{module}` | {names} |")
    return "\n".join(rows)
