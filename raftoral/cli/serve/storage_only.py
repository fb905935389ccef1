"""Checks the settings of `raftoral start --storage-only`.

An application on two machines needs a third node for a majority. A *storage-only* node stores data and votes, but has
none of the application's code or keys. If its settings were copied from an application node, such as ``--app``, the
error names all that must go, and gives the corrected command.

A `ResolvedSetting` is a setting's declaration (``setting``) with its ``value`` and its ``source``: "default",
"argument", or another place, such as a file. ``shown`` is the value as it may be printed.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

from raftoral.cli.shared.options import refuse
from raftoral.runtime.settings import FLAG, MEMORY, format_value

if TYPE_CHECKING:
    from raftoral.runtime.settings import ResolvedSetting

_REQUIRED: Final = {"data": "FOLDER", "join": "HOST:PORT"}
"""The settings that such a node needs, each with its placeholder in the corrected command."""
_REFUSED: Final = {
    "runs no application": "app dev activity_processes activity_process_max_calls allow_incompatible_runs deploy_key",
    "needs no key": "encryption plain_cells",
    "joins a running cluster": "expect groups replicas",
    "leaves decisions to the application nodes": "retention id_retention remove_lost_after",
}
"""The settings that such a node does not take, by the reason."""


def check_settings(found: list[ResolvedSetting], *, bootstrap: bool) -> None:
    """Exit with the right command if a storage-only node lacks a setting, or has one of an application node."""
    # The settings that the user has given. An empty value counts as none, and so does data that is kept in memory.
    stated = {
        each.setting.name: each
        for each in found
        if each.source != "default" and each.value not in (None, "", [], MEMORY)
    }
    problems = ["joins a running cluster, so remove --bootstrap"] if bootstrap else []
    for reason, names in _REFUSED.items():
        for name in names.split():
            # Taking it out of `stated` also keeps it out of the corrected command. A flag that is turned off is
            # harmless.
            if (setting := stated.pop(name, None)) and setting.value is not False:
                source = "" if setting.source == "argument" else f" (from {setting.source})"
                problems.append(f"{reason}, so remove {setting.setting.option}{source}")
    command = ["raftoral", "start", "--storage-only"]
    for each in stated.values():
        if each.source == "argument":
            command += _arguments(each)
    for file in {each.source for each in stated.values() if each.is_from_file}:
        command += ["--config", file]
    for name, placeholder in _REQUIRED.items():
        if name not in stated:
            problems.append(f"needs --{name}")
            command += [f"--{name}", placeholder]
    if problems:
        refuse(f"a storage-only node {'; it '.join(problems)}. Run `{shlex.join(command)}`")


def _arguments(found: ResolvedSetting) -> list[str]:
    """Return the words that give a setting on the command line, such as ``["--data", "/var/node"]``."""
    option = found.setting.option
    if found.setting.kind is FLAG:
        return [option if found.value else option.replace("--", "--no-")]
    if isinstance(found.value, list):
        return [option, ",".join(found.value)]
    return [option, format_value(found.shown)]
