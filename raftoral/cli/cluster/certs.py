"""The `certs` commands: create and revoke TLS certificates, and create deployment signing keys."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from raftoral.cli.shared.options import DEFAULT_URL, Url, client, refuse, split_commas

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
    print(
        f"next, for each node: raftoral certs issue NAME --host HOST --dir {shlex.quote(str(folder))}"
    )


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
    print(f"next, on each node: raftoral start --deploy-key {shlex.quote(str(public))}")


@app.command()
def issue(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the node.")],
    folder: Dir = Path("certs"),
    host: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="HOST",
            help="A host name or address that other nodes use in --join (repeatable, or comma-separated). "
            "Default: the hosts of the certificate that is replaced.",
        ),
    ] = None,
    force: Force = False,
) -> None:
    """Create the key and certificate for a node. Copy the resulting folder to that node."""
    from datetime import UTC, datetime

    from raftoral.errors import UsageError
    from raftoral.security.certificates import hosts_of, inspect, issue

    # The hosts of the node's present certificate. A renewal without --host keeps them.
    former = hosts_of(folder, name)
    try:
        node_folder = issue(
            folder, name, split_commas(host) if host else former, datetime.now(UTC), force=force
        )
        issued = inspect(node_folder / "node.crt")
    except UsageError as error:
        refuse(str(error))
    print(f"node {name}: {node_folder}, valid until {issued.until:%Y-%m-%d}")
    print(f"hosts: {', '.join(issued.hosts) or 'only localhost; --host adds those of the node'}")
    if dropped := [each for each in former if each not in issued.hosts]:
        print(f"no longer valid for: {', '.join(dropped)}")
    print(f"next, on that node: raftoral start --tls {shlex.quote(str(node_folder))}")


@app.command("client")
def client_(
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="The holder's name, for the audit log.")
    ],
    scope: Annotated[
        str,
        typer.Option(
            "--scope",
            help="Comma-separated: read, values, act, operate, admin, work, all; or OPERATION[:TARGET].",
        ),
    ],
    folder: Dir = Path("certs"),
    force: Force = False,
) -> None:
    """Create a certificate that a client presents instead of a token."""
    from datetime import UTC, datetime

    from raftoral.interface.operations.grants import checked_grants
    from raftoral.security import certificates

    # A client's certificate names no hosts. It carries its permissions, which `checked_grants` validates.
    client_folder = certificates.issue(
        folder, name, (), datetime.now(UTC), force=force, scopes=checked_grants(scope)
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
    from raftoral.cli.cluster.tokens import report_revocation
    from raftoral.security.certificates import inspect
    from raftoral.security.tls import AUTHORITY_NOT_REVOCABLE

    if which.isalnum() and not Path(which).exists():
        serial = which
    else:
        certificate = inspect(which)
        # A certificate that also names a node is that node's own, and can be revoked.
        if certificate.is_authority and certificate.node is None:
            refuse(f"{which} {AUTHORITY_NOT_REVOCABLE}")
        serial = certificate.serial
    with client(node) as http:
        report_revocation(f"certificate {serial}", http.revoke_certificate(serial))
