"""Shell completion: the scripts that `completion` prints, and `raftoral __complete`, which they call.

Typer's completion is not used. Its zsh script evaluates the candidates, which here include untrusted ids, and its
bash script needs bash 4.4 and splits ids at `:` and `@`.
"""

from __future__ import annotations

import os
import re
import shlex
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftoral.cli.argv import Line, scan
from raftoral.cli.root import app_for
from raftoral.cli.shared.options import DEFAULT_URL, node_url
from raftoral.errors import RaftoralError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftoral.client.clients import Client

Candidates = dict[str, str]
"""Maps each candidate word to its description."""

TIMEOUT_S: Final = 2.0
RUNS_MAX: Final = 200


class Shell(StrEnum):
    """The supported shells."""

    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


_SCRIPTS: Final = {
    Shell.BASH: """\
_raftoral() {
    local word
    COMPREPLY=()
    while IFS= read -r word; do
        COMPREPLY+=("$word")
    done < <("${1/#\\~/$HOME}" __complete bash "${COMP_LINE:0:COMP_POINT}" "$2" 2>/dev/null)
}
complete -o default -F _raftoral raftoral""",
    Shell.ZSH: """\
#compdef raftoral
_raftoral() {
    local -a found
    found=(${(f)"$(${(Q)~words[1]} __complete zsh "${(@Q)words[2,CURRENT-1]}" "${(Q)PREFIX}" 2>/dev/null)"})
    [[ $PREFIX == --*=* ]] && compset -P 1 '*='
    if (( $#found )); then _describe raftoral found; else _files; fi
}
if [[ $funcstack[1] == _raftoral ]]; then _raftoral "$@"; else compdef _raftoral raftoral; fi""",
    Shell.FISH: """\
function __raftoral_complete
    set -l words (commandline -opc)
    set -l current (commandline -ct | string unescape)
    set -l program $words[1]
    set -e words[1]
    set -l found ($program __complete fish $words "$current" 2>/dev/null)
    if set -q found[1]
        printf '%s\\n' $found
    else
        __fish_complete_path "$current"
    end
end
complete -c raftoral -f -a '(__raftoral_complete)'""",
}


def completion(
    shell: Annotated[Shell, typer.Argument(metavar="SHELL", help="bash, zsh or fish.")],
) -> None:
    """Print the completion script for bash, zsh or fish.

    It completes commands and options, and fetches workflows, versions, run ids, signals, schedules, queues and
    nodes from the node. To enable it, add the line for your shell:

    \b
    ~/.bashrc                   eval "$(raftoral completion bash)"
    ~/.zshrc, after compinit    eval "$(raftoral completion zsh)"
    ~/.config/fish/config.fish  raftoral completion fish | source
    """  # noqa: D301 - click does not rewrap a paragraph that starts with \b
    print(_SCRIPTS[shell])


def complete(shell: str, words: Sequence[str]) -> None:
    """Print the candidates for the last of ``words``, in the format that the shell's script expects.

    For bash, ``words`` is instead the whole line, followed by the part of it that bash will replace.
    """
    if shell == Shell.BASH:
        (_program, *typed), quote = _split(words[0])
        current = typed[-1] if typed else ""
        # Bash also splits words at `:`, `@` and `=`. For `order@2` it may replace only the end, so each candidate is
        # printed without the part that stays.
        (*_, replaced), _ = _split(quote + words[1])
        for word in candidates(typed):
            if current.startswith("--") and "=" in current:
                word = f"{current.partition('=')[0]}={word}"
            print(_escape(word[len(current) - len(replaced) :], quote))
        return
    # zsh takes lines of WORD:DESCRIPTION, with colons escaped. fish takes WORD<tab>DESCRIPTION, and replaces the whole
    # word, including an `--option=` before the value.
    flag = re.match(r"(--[^=]+=)?", words[-1])
    for word, text in candidates(words).items():
        if shell == Shell.ZSH:
            print(re.sub(r"[:\\]", r"\\\g<0>", word) + (text and f":{text}"))
        else:
            print(f"{flag[0] if flag else ''}{word}\t{text}")


def _split(line: str) -> tuple[list[str], str]:
    """Split an incomplete line. Return its words (the last may be empty) and the unclosed quote, if any."""
    # Try each way of closing the line until it parses. The added "x" keeps an empty last word from vanishing.
    for quote in ("", "'", '"'):
        with suppress(ValueError):
            *words, last = shlex.split(f"{line}x{quote}")
            return [*words, last[:-1]], quote
    return [""], ""


def _escape(word: str, quote: str) -> str:
    """Escape a word for bash, for use inside ``quote``, or unquoted if ``quote`` is empty."""
    if quote == "'":
        return word.replace("'", "'\\''")
    return re.sub(r'[$`"\\]' if quote else r"[^\w@%+=:,./-]", r"\\\g<0>", word)


def candidates(words: Sequence[str]) -> Candidates:
    """Return the completions of the last of ``words``. For ``--option=value``, return only the values."""
    *before, current = words or [""]
    if current.startswith("--") and "=" in current:
        flag, _, current = current.partition("=")
        before.append(flag)
    # Match the words so far to a command and its parameters. `pending` is an option that still needs its value,
    # `options_ended` means that `--` was given, and `expected()` is the parameter that the next word would fill.
    line = scan(typer.main.get_command(app_for(before)), before)
    if current.startswith("-") and not (line.pending or line.options_ended):
        options = {
            flag: each.help or "" for flag, each in line.options().items() if not each.hidden
        }
        options["--help"] = "Show the help."
    elif param := line.expected():
        options = _complete_value(line, param, current)
    else:
        commands = getattr(line.command, "commands", {})
        options = {name: each.help or "" for name, each in commands.items()}
    # Keep the first line of each description. An id with control characters must not reach the terminal.
    return {
        word: " ".join(text.partition("\n")[0].split())
        for word, text in options.items()
        if word.startswith(current) and word.isprintable()
    }


def _complete_value(line: Line, param: Any, current: str) -> Candidates:
    """Return the candidates for a parameter's value: its fixed choices, or else names fetched from the node."""
    if choices := getattr(param.type, "choices", None):
        return {str(each): "" for each in choices}
    name = param.opts[0]
    if choices := _static_choices(name):
        return dict.fromkeys(choices, "")
    source = _BY_PARAMETER.get((line.name, name)) or _BY_METAVAR.get(
        (param.metavar or "").rstrip(".")
    )
    if source is None:
        return {}
    from raftoral.client.clients import Client

    node_option = line.given.get("--node", [os.environ.get("RAFTORAL_NODE", "")])[-1]
    url = node_url(node_option or DEFAULT_URL, is_default=not node_option)
    # Offer no candidates if the node is unreachable or denies access. `patience=0` turns retries off.
    with suppress(RaftoralError), Client(url, timeout=TIMEOUT_S, patience=0) as client:
        return source(client, line, current)
    return {}


def _static_choices(option: str) -> Sequence[str]:
    from raftoral.cli.runs.listing import STATUSES
    from raftoral.cli.runs.starting import POLICIES

    return {
        "--status": STATUSES,
        "--policy": POLICIES,
        "--overlap": ("skip", "buffer_one", "allow", "cancel_other", "terminate_other"),
        "--trust": ("none", "user", "all"),
        "--tls-mode": ("accept", "prefer", "require"),
    }.get(option, ())


# ------------------------------------------------------------------ candidates fetched from a node
def _complete_runs(client: Client, _: Line, current: str) -> Candidates:
    from raftoral.convert import to_json

    # Filtering on the node finds runs that are older than one page. In a filter's string, a brace would start an
    # interpolation, so the prefix ends before the first one.
    prefix = re.split(r"[{}]", current)[0]
    # All ids with the prefix sort between it and the prefix followed by one of the highest code points.
    low, high = (to_json(each).decode() for each in (prefix, f"{prefix}\U0010fffd"))
    views = client.list(limit=RUNS_MAX, where=prefix and f"id >= {low} and id < {high}")
    return {view.id: f"{view.name}, {view.status}" for view in views}


def _complete_runs_or_files(client: Client, line: Line, current: str) -> Candidates:
    """Complete run ids, but offer none for an empty word, so that the shell completes file names."""
    return _complete_runs(client, line, current) if current else {}


def _complete_workflows(client: Client, *_: object) -> Candidates:
    return {view.name: "" for view in client.definitions()}


def _complete_versions(client: Client, *_: object) -> Candidates:
    return {f"{view.name}@{view.version}": view.state for view in client.definitions()}


def _complete_messages(client: Client, line: Line, _: str) -> Candidates:
    """Return the signal or update names of the run on the command line."""
    run = client.show(line.given["run_id"][0])
    # The command's name, `signal` or `update`, selects the schemas of "signals" or "updates".
    return dict.fromkeys(client.describe(run.name, run.version).schemas[f"{line.name}s"], "")


def _complete_schedules(client: Client, *_: object) -> Candidates:
    return {view.id: "" for view in client.schedules()}


def _complete_queues(client: Client, *_: object) -> Candidates:
    return {view.name: "" for view in client.queues()}


def _complete_activities(client: Client, *_: object) -> Candidates:
    return {view.name: "" for view in client.workers().activities if view.offered}


def _complete_nodes(client: Client, *_: object) -> Candidates:
    return {str(view.id): view.address for view in client.nodes()}


_BY_METAVAR: Final[dict[str, Callable[[Client, Line, str], Candidates]]] = {
    "RUN": _complete_runs,
    "FILE|RUN": _complete_runs_or_files,
    "NAME@VERSION": _complete_versions,
    "NAME[@VERSION]": _complete_workflows,
    "SCHEDULE": _complete_schedules,
    "QUEUE": _complete_queues,
    "ACTIVITY": _complete_activities,
    "NODE": _complete_nodes,
}
"""How to complete a parameter, by the placeholder that the help shows for it."""
_BY_PARAMETER: Final[dict[tuple[str, str], Callable[[Client, Line, str], Candidates]]] = {
    ("run", "name"): _complete_workflows,
    ("run", "--queue"): _complete_queues,
    ("list", "--name"): _complete_workflows,
    ("migrate", "name"): _complete_workflows,
    ("migrate", "--run"): _complete_runs,
    ("bulk migrate", "name"): _complete_workflows,
    ("versions", "--name"): _complete_workflows,
    ("versions diff", "name"): _complete_workflows,
    ("schedules put", "name"): _complete_workflows,
    ("signal", "name"): _complete_messages,
    ("signal", "--start"): _complete_workflows,
    ("signal", "--queue"): _complete_queues,
    ("update", "name"): _complete_messages,
    ("update", "--start"): _complete_workflows,
    ("update", "--queue"): _complete_queues,
}
"""How to complete particular parameters, by ``(command, parameter)``. This takes precedence."""
