"""Every command that the product advises is accepted by the real parser."""

import re
import shlex
from functools import cache

import pytest
import typer
from typer.main import get_command

from raftoral.cli.root import app_for
from tests.cli.advice import VALUE, all_advice, commands_in

# Texts that the scan cannot complete, each with the commands for which it stands.
EXPANSIONS = {
    "VALUE VALUE": ["resume RUN", "cancel RUN", "terminate RUN"],
    "VALUE VALUE VALUE --payload JSON": [
        f"{verb} RUN NAME --payload JSON" for verb in ("signal", "update")
    ],
    "schedules VALUE VALUE": [f"schedules {verb} ID" for verb in ("trigger", "pause", "resume")],
    "certs issue VALUE --forceVALUE": ["certs issue NAME --force --host HOST"],
    "list VALUE": ["list --limit 5 --after ID"],
    "resend --since VALUE": ["resend --since 2026-05-01T09:30:00Z"],
    "start --tls": ["start --tls FOLDER"],
    "start --encryption": ["start --encryption FILE"],
    # A refusal by `apply`, whose text is part of the format.
}
NO_ADVICE = {
    *("VALUE (Python VALUE", "VALUE failed", "--node"),  # prose
    *("VALUE", "repl --script", "__complete"),  # handled before the parser
    "@ VALUE",  # a requirement
    "VALUE VALUE --reason WHY",  # a builder of the console, whose calls are scanned
}


@cache
def _root_for(name):
    return get_command(app_for([name]))


def problem_of(line, is_docstring=False):
    """Return why the parser refuses a command, or None. Nothing is run.

    A docstring, and a bare name such as `raftoral fork`, may leave out what is required.
    """
    words = shlex.split(re.sub(rf"{VALUE}|\b[A-Z][A-Z_]*\b", "3", line), comments=True)
    command, context = _root_for(words[0]), None
    try:
        while words:
            context = command.make_context(command.name, [*words], context)
            if not hasattr(command, "commands") or words[0].startswith("-"):
                break
            _, command, words = command.resolve_command(context, words)
    except typer.Exit:  # --help
        pass
    except Exception as error:
        message = getattr(error, "format_message", error.__str__)()
        if not (is_docstring and re.search("^Missing |requires an argument", message)):
            return message
    return None


@pytest.mark.long
def test_every_advised_command_is_parsed():
    """The scan finds new advice by itself."""
    advice = {*all_advice()}
    assert len(advice) > 200
    assert {*EXPANSIONS} <= {line for _, line, _ in advice}
    problems = [
        f"{file}: raftoral {command}: {problem}"
        for file, line, is_docstring in sorted(advice)
        if line not in NO_ADVICE and not re.fullmatch(r"bundle \d+", line)  # file headers
        for command in EXPANSIONS.get(line, [line])
        if (problem := problem_of(command, is_docstring))
    ]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ('"see `raftoral repair`"', "No such command"),
        ('"see `raftoral nodes " "drop 2`"', "No such command"),
        ('f"raftoral retry {run}" + " --force" * is_sure', "No such option"),
        ('f"then: raftoral fork --at {at}"', "Missing argument"),
        ('f"`raftoral fork {run} --at end`"', "Invalid value"),
        ('"`raftoral run NAME --key KEY`"', "no effect"),
        ('_run_action(run, "resume", "act", effect, "now")', "extra argument"),
    ],
)
def test_wrong_advice_is_found(source, problem):
    """Each form of a message, with another kind of mistake."""
    assert any(problem in str(problem_of(*each)) for each in commands_in(f"print({source})"))
