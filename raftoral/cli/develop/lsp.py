"""The `lsp` command: run the language server for editors."""

from __future__ import annotations

from raftoral.cli.shared.options import fail


def lsp() -> None:
    """Run the language server on standard input and output.

    Editors start this command and use the Language Server Protocol with it. Needs pip install 'raftoral[lsp]'.
    """
    try:
        from raftoral.lsp.server import make
    except ModuleNotFoundError as error:
        # Only the lack of the optional dependency gets the advice. Any other missing module is a real error.
        if (error.name or "").split(".")[0] not in ("pygls", "lsprotocol"):
            raise
        fail("the language server needs pygls: pip install 'raftoral[lsp]'")
    from raftoral import __version__

    make(__version__).start_io()
