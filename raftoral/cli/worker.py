"""The `worker` command."""

from __future__ import annotations

from typing import Annotated, Final

import typer

from raftoral.cli.options import refuse
from raftoral.errors import UsageError
from raftoral.runtime.settings import STOP_GRACE_S

LINGER_S: Final = 0.5
"""How long interrupted steps have to clean up. Then their owners are notified, and the process exits."""


def worker(
    app: Annotated[
        str,
        typer.Option(
            metavar="FILE.py[:NAME]", envvar="RAFTORAL_APP", help="The activities to run."
        ),
    ],
    node: Annotated[
        str,
        typer.Option(
            metavar="URL[,URL]",
            envvar="RAFTORAL_NODE",
            help="The URLs of any nodes of the cluster.",
        ),
    ],
    slots: Annotated[int, typer.Option(help="How many steps to run at once.")] = 64,
    stop_grace: Annotated[
        float, typer.Option(metavar="SECONDS", help="How long steps have to finish after SIGTERM.")
    ] = STOP_GRACE_S,
) -> None:
    """Run activities for a cluster, without joining it."""
    import asyncio

    from raftoral.cli import logs
    from raftoral.cli.process import until_signal
    from raftoral.client.worker import Worker
    from raftoral.registry.apps import load_app

    async def serve() -> None:
        made = Worker(load_app(app), node.split(","), slots=slots, stop_grace=stop_grace)
        made._linger_s = LINGER_S  # noqa: SLF001
        async with made:
            print(
                f"worker {made.name} has {slots} slots for {', '.join(made.registry.activities)}",
                flush=True,
            )
            raise await made.failed()

    logs.set_up("info")
    try:
        asyncio.run(until_signal(serve(), stop_grace))
    except UsageError as error:
        refuse(str(error))
