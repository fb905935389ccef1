"""The `certs` commands: create and revoke TLS certificates, and create deployment signing keys."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from raftoral.cli.options import DEFAULT_URL, Url, client, refuse, split_commas

app = typer.Typer(no_args_is_help=True, help="Create the certificates for `raftoral start --tls`.")

Dir = Annotated[
    Path, typer.Option("--dir", metavar="DIR", help="Folder of the certificate authority.")
]
Force = Annotated[bool, typer.Option("--force", help="Overwrite existing files.")]


@app.command()
def init(
    folder: Dir = Path("certs"),
    cluster: Annotated[
        str,
        typer.Option(
            "--cluster", metavar="NAME", help="The name of the cluster, for the certificate."
        ),
    ] = "raftoral",
    force: Force = False,
) -> None:
    """Create the certificate authority of a cluster.

    Anyone who has its key can add nodes to the cluster, so do not copy it to the nodes.
    """
    from datetime import UTC, datetime

    from raftoral.errors import UsageError
    from raftoral.security.certificates import create_authority

    try:
        key, certificate = create_authority(folder, cluster, datetime.now(UTC), force=force)
    except UsageError as error:
        refuse(str(error))
    print(f"certificate authority of {cluster}: {certificate}, key {key} (keep it off the nodes)")
    print(f"next, for each node: raftoral certs issue NAME --host HOST --dir {folder}")


@app.command()
def deployer(folder: Dir = Path("certs"), force: Force = False) -> None:
    """Create the key pair for signing deployments.

    Nodes with `--deploy-key deploy.pub` accept only deployments from `raftoral deploy --sign deploy.key`.
    """
    from raftoral.errors import UsageError
    from raftoral.security.signing import create_keys

    try:
        private, public = create_keys(folder, force=force)
    except UsageError as error:
        refuse(str(error))
    print(f"private key, for signing deployments: {private}")
    print(f"next, on each node: raftoral start --deploy-key {public}")


@app.command()
def issue(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the node.")],
    folder: Dir = Path("certs"),
    host: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="HOST",
            help="A host name or address that other nodes use in --join (repeatable, or comma-separated).",
        ),
    ] = None,
    force: Force = False,
) -> None:
    """Create the key and certificate for a node. Copy the resulting folder to that node."""
    from datetime import UTC, datetime

    from raftoral.errors import UsageError
    from raftoral.security.certificates import inspect, issue

    try:
        node_folder = issue(folder, name, split_commas(host or ()), datetime.now(UTC), force=force)
        until = inspect(node_folder / "node.crt").until
    except UsageError as error:
        refuse(str(error))
    print(f"node {name}: {node_folder}, valid until {until:%Y-%m-%d}")
    print(f"next, on that node: raftoral start --tls {node_folder}")


@app.command("client")
def client_(
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="The holder's name, for the audit log.")
    ],
    scope: Annotated[
        str,
        typer.Option("--scope", help="Comma-separated: read, values, act, operate, admin; or all."),
    ],
    folder: Dir = Path("certs"),
    force: Force = False,
) -> None:
    """Create a certificate that a client presents instead of a token."""
    from datetime import UTC, datetime

    from raftoral.security import certificates, tokens

    client_folder = certificates.issue(
        folder, name, (), datetime.now(UTC), force=force, scopes=tokens.checked_scopes(scope)
    )
    print(
        f"certificate of {name}: {client_folder}; use it with RAFTORAL_CLIENT_TLS={client_folder}"
    )


@app.command()
def revoke(
    which: Annotated[
        str, typer.Argument(metavar="FILE|SERIAL", help="The certificate, or its serial number.")
    ],
    node: Url = DEFAULT_URL,
) -> None:
    """Revoke the certificate of a node or a client permanently.

    A node that still uses the certificate loses its connections, so issue a new one first.
    """
    from raftoral.cli.tokens import report_revocation
    from raftoral.security.certificates import inspect

    serial = which if which.isalnum() and not Path(which).exists() else inspect(which).serial
    with client(node) as http:
        report_revocation(f"certificate {serial}", http.revoke_certificate(serial))
