"""The `start` command, which runs a node until it receives a signal, and `config`, which shows its settings.

Both commands receive ``found``: every node setting with its resolved value and the source of that value. `SETTINGS`
declares them, `find` resolves them from the options, the environment and the --config file (the option `FILE`), and
`arguments` turns them into the keyword arguments of a node.
"""

from __future__ import annotations

import os
import sys
from contextvars import ContextVar
from inspect import Parameter, Signature
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftoral.cli.serve.storage_only import check_settings
from raftoral.cli.shared.options import AsJson, refuse
from raftoral.errors import UsageError
from raftoral.runtime.settings import (
    FILE,
    FLAG,
    PREFIX,
    SETTINGS,
    TEXTS,
    ResolvedSetting,
    arguments,
    find,
    format_value,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftoral.runtime.settings import Setting

project: ContextVar[Mapping[str, Any] | None] = ContextVar("project", default=None)
"""The settings of the Django project that runs this command. Only an option overrides them."""


_ALIASES: Final = {"join": ("--peers", "-p"), "listen": ("-l",), "advertise": ("-a",)}
"""Other names of options, which released scripts may use."""


def _apply_project_settings(settings: list[ResolvedSetting]) -> list[ResolvedSetting]:
    """Override settings with the Django project's values, except those given on the command line."""
    project_settings = project.get() or {}
    return [
        ResolvedSetting(each.setting, _plain(project_settings[each.setting.name]), "the project")
        if _is_overridden(each, project_settings)
        else each
        for each in settings
    ]


def _is_overridden(found: ResolvedSetting, project_settings: Mapping[str, Any]) -> bool:
    """Return whether the Django project's value replaces a setting. It never replaces a command-line argument."""
    name = found.setting.name
    if found.source == "argument" or name not in project_settings:
        return False
    # If the project has the same value, the setting keeps its source, which `config` shows.
    return bool(project_settings[name] != found.value)


def _plain(value: object) -> object:
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _with_settings(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option for each node setting to ``command``.

    ``command`` receives the resolved settings as its first argument, followed by its own options.
    """

    def wrapper(**kwargs: Any) -> None:
        command_args = {name: kwargs.pop(name) for name in parameters if name != "found"}
        try:
            settings = _apply_project_settings(find(kwargs, os.environ))
        except UsageError as error:
            refuse(str(error))
        command(settings, **command_args)

    parameters = Signature.from_callable(command, eval_str=True).parameters
    file = typer.Option(
        f"--{FILE}", metavar="FILE", help=f"A TOML file with settings; or {PREFIX}{FILE.upper()}."
    )
    # (name, annotation, default): the command's own options, one for each setting, and --config.
    options: list[tuple[str, Any, Any]] = [
        *((each.name, each.annotation, each.default) for each in parameters.values()),
        *((each.name, _option_annotation(each), None) for each in SETTINGS),
        (FILE, Annotated[str | None, file], None),
    ]
    wrapper.__signature__ = Signature(  # type: ignore[attr-defined]  # typer reads it
        [
            Parameter(name, Parameter.KEYWORD_ONLY, default=default, annotation=kind)
            for name, kind, default in options
            if name != "found"
        ]
    )
    wrapper.__annotations__ = {}
    wrapper.__doc__ = command.__doc__
    return wrapper


def _option_annotation(setting: Setting) -> Any:
    """Return the annotation from which Typer builds the option for a setting."""
    default = f" [default: {format_value(setting.default)}]" if setting.default else ""
    # A setting's `kind` says how its value is parsed: `FLAG` is a boolean, and `TEXTS` a list of strings.
    is_flag = setting.kind is FLAG
    names = (
        f"{setting.option}/--no-{setting.option.removeprefix('--')}" if is_flag else setting.option
    )
    option = typer.Option(
        names,
        *_ALIASES.get(setting.name, ()),
        metavar=setting.kind.metavar or None,
        help=setting.help + default,
    )
    if is_flag:
        return Annotated[bool | None, option]
    # A setting that is a list becomes a repeatable option. All others arrive as text, which `find` parses.
    return Annotated[list[str] | None if setting.kind.read is TEXTS.read else str | None, option]


@_with_settings
def start(
    found: list[ResolvedSetting],
    bootstrap: Annotated[
        bool,
        typer.Option(
            "--bootstrap",
            "-b",
            help="Bootstrap a new cluster, unless --data already holds one. This is the default without --join.",
        ),
    ] = False,
    storage_only: Annotated[
        bool,
        typer.Option(
            "--storage-only",
            help="Store all data and vote, but run no application: the third node beside two application nodes. "
            "Needs --data and --join. It has no variable, and no key in the --config file.",
        ),
    ] = False,
) -> None:
    """Start a node of a cluster.

    Start all nodes with the same --join and --expect, each with its own addresses and --data. Alternatively,
    start the first node without --join, and pass its address to the others; then add --join to the first
    one too, so that it rejoins if it loses its data.

    Each option can also be set by an environment variable (RAFTORAL_STOP_GRACE for --stop-grace) or in the
    --config file (stop_grace = 8). `raftoral config` shows the effective values.
    """
    if storage_only:
        # Exits if such a node lacks a setting that it needs, or has one that is only for nodes with an application.
        check_settings(found, bootstrap=bootstrap)
    join = next(each for each in found if each.setting.name == "join")
    if bootstrap and join.value:
        refuse(
            f"--bootstrap starts a new cluster, but --join or --peers names an existing one ({join.source}). "
            "Use one of them, or give all nodes the same --join and --expect"
        )
    _run(found, storage_only=storage_only)


@_with_settings
def config(found: list[ResolvedSetting], as_json: AsJson = False) -> None:
    """Show the settings of a node, and where each comes from.

    Exits with 2, like `start`, if the settings are invalid.
    """
    from raftoral.cli.shared import render
    from raftoral.runtime.node import Node
    from raftoral.runtime.unused_settings import unknown_variables

    for warning in unknown_variables():
        print(f"warning: {warning}", file=sys.stderr)
    try:
        # Creating a node checks the settings, and starts nothing.
        Node(**arguments(found))
    except UsageError as error:
        refuse(str(error))
    if as_json:
        render.json(
            {each.setting.name: {"value": each.shown, "source": each.source} for each in found}
        )
        return
    render.table(
        ["setting", "value", "from"],
        [[each.setting.name, format_value(each.shown), each.source] for each in found],
    )


def _run(settings: list[ResolvedSetting], *, storage_only: bool = False) -> None:
    """Run a node until it receives a signal. Exits with 2 if the settings are invalid."""
    if sys.flags.optimize:
        refuse(
            "a node cannot run under `python -O`, which disables the assertions that it relies on"
        )
    from raftoral.cli.serve.process import run_until_signal
    from raftoral.cli.shared import logs

    logs.set_up("info")
    app = next(each.value for each in settings if each.setting.name == "app")
    try:
        # In a Django project, another process may already be the node. This one then stands by (`shared`).
        run_until_signal(
            app, arguments(settings), shared=project.get() is not None, storage_only=storage_only
        )
    except UsageError as error:
        refuse(str(error))
