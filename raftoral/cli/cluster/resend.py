"""The `resend` command, which works on the application's databases and needs no node.

An application can start and signal runs by writing rows into its *outbox*, a table that nodes deliver. After a restore
from Monday's backup, the cluster lacks a run that the *lost cluster*, the one before the restore, started on Tuesday.
So it may refuse a correct signal for that run, and nodes do not send a refused row again. This command makes such rows
pending again; `raftoral.transactions.refused_rows` selects them.
"""

from __future__ import annotations

from datetime import datetime  # noqa: TC003  # Typer reads the annotation.
from typing import Annotated

import typer

from raftoral.advice.wording import plural
from raftoral.cli.shared.options import Yes, refuse


def resend(
    since: Annotated[
        datetime,
        typer.Option(
            "--since",
            metavar="TIME",
            formats=["%Y-%m-%dT%H:%M:%S%z", "%Y-%m-%dT%H:%M%z"],
            help="The time of the restored backup, as `raftoral doctor` prints it.",
        ),
    ],
    app: Annotated[
        str | None,
        typer.Option(
            "--app",
            metavar="FILE.py[:NAME]",
            envvar="RAFTORAL_APP",
            help="The application; also MODULE:NAME. Default: what pyproject.toml names.",
        ),
    ] = None,
    yes: Yes = False,
) -> None:
    """Resend the outbox rows that were refused around a restore.

    These are the rows that the lost cluster had accepted, the signals after such a start, and the signals whose run
    was unknown. They arrive after any later rows that are delivered already.
    """
    import asyncio

    from raftoral.cli.shared import render
    from raftoral.registry.apps import load_app
    from raftoral.registry.pyproject import find_application
    from raftoral.replay.transactional import outboxes_of
    from raftoral.values import millis_since_epoch

    if app is None and (application := find_application()):
        app = application.app
    if not app:
        refuse("name the application with --app, or in [tool.raftoral] of pyproject.toml")
    # The attachments are the application's databases. Pick those that have an outbox.
    outboxes = outboxes_of(load_app(app).attachments())
    if not outboxes:
        refuse(f"{app} has no outbox")
    with asyncio.Runner() as runner:
        for each in outboxes:
            rows = runner.run(each.resendable_rows(millis_since_epoch(since)))
            # The rows come newest first.
            for row in reversed(rows):
                render.line(f"row {row}: {row.error}")
            print(f"{plural(len(rows), 'row')} to resend")
            if rows and (yes or typer.confirm("Continue?", abort=True, err=True)):
                runner.run(each.resend(rows))
                print("They are pending; `raftoral doctor` names any that are refused again")
