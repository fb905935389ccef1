"""What a client needs on its way to a node: credentials, extra headers, a forward proxy and trusted certificates.

Each option is an argument or else an environment variable, so that commands and the debugger have it too. Errors
never quote a header's value or a password.
"""

from __future__ import annotations

import os
import re
from base64 import b64encode
from collections.abc import Mapping
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import httpx2

from raftoral import __version__
from raftoral.advice import slips
from raftoral.client.certificates import ClientTls
from raftoral.client.wire import DEFAULT_URL, Proxy, TransportWire, parse_address, without_password
from raftoral.errors import UsageError
from raftoral.runtime.unused_settings import unknown_variables
from raftoral.system.platforms import IS_PYODIDE, require_sockets

if TYPE_CHECKING:
    from collections.abc import Sequence
    from ssl import SSLContext

    from raftoral.client.wire import Address, Wire

PROXY_VARIABLE: Final = "RAFTORAL_PROXY"

# The characters that HTTP allows in a header's name.
_HEADER_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_RESERVED_HEADERS: Final = frozenset(
    {"accept", "accept-encoding", "content-length", "content-type", "transfer-encoding"}
)


def resolve(
    url: str | Sequence[str],
    *,
    token: str | None,
    tls: str | Path | None,
    headers: Mapping[str, str] | None,
    proxy: str | None,
    has_transport: bool,
) -> tuple[list[Address], dict[str, str]]:
    """Return the nodes' addresses, and the headers for every request to one over TCP.

    The arguments are those of `AsyncClient`. Raises `UsageError` if one is invalid.
    """
    # Warn of a misspelt variable such as RAFTORAL_TOKN, at the application's line that creates the client.
    for warning in unknown_variables():
        slips.warn(warning, slips.caller())
    # `is` tells an omitted argument from an equal URL. Someone who has set RAFTORAL_NODE probably expects the client to
    # use it, and would silently reach the wrong node.
    uses_default_node = url is DEFAULT_URL and not has_transport
    if uses_default_node and _names_other_node(os.environ.get("RAFTORAL_NODE", "")):
        raise UsageError(
            f"RAFTORAL_NODE names another node than {url}, and only commands read it; pass the node's URL"
        )
    nodes = [parse_address(each) for each in ([url] if isinstance(url, str) else url)]
    if not nodes:
        raise UsageError(f"a client needs the URL of a node; an example is {DEFAULT_URL}")
    extra = _resolve_headers(headers)
    if not IS_PYODIDE:  # A browser sends its own.
        extra.setdefault("user-agent", f"raftoral/{__version__}")
    if token := _resolve_token(token):
        if "authorization" in extra:
            raise UsageError(
                "the token is sent in the header Authorization, so that header cannot be set too; "
                'give the proxy its credentials in another header, or pass token=""'
            )
        extra["authorization"] = f"Bearer {token}"
    if has_transport and proxy:
        raise UsageError("pass either `proxy` or `transport`, which makes its own connections")
    # A supplied transport makes its own connections, so RAFTORAL_PROXY does not apply to it.
    via = None if has_transport else _resolve_proxy(proxy, extra)
    context = _resolve_tls(tls, nodes)
    # An address with a `path` is a Unix socket, which no proxy can reach.
    return [each._replace(tls=context, proxy=None if each.path else via) for each in nodes], extra


def _names_other_node(variable: str) -> bool:
    """Return whether a value of ``RAFTORAL_NODE`` is set, and is no spelling of the default URL."""
    url = variable.strip().lower().rstrip("/").replace("//localhost:", "//127.0.0.1:")
    return bool(variable) and url != DEFAULT_URL


def async_wire(transport: httpx2.AsyncBaseTransport | None) -> Wire:
    """Return the *wire*, the adapter for an HTTP library, that an async client uses.

    That is one for ``transport``, or else this platform's. It is imported late, because the CLI does not need it.
    """
    if transport is not None:
        return TransportWire(transport)
    if IS_PYODIDE:
        from raftoral.client.fetch import FetchWire

        return FetchWire()
    from raftoral.client.aio import AiohttpWire

    return AiohttpWire()


def _resolve_token(explicit: str | None) -> str:
    token = (os.environ.get("RAFTORAL_TOKEN", "") if explicit is None else explicit).strip()
    if not (token.isascii() and token.isprintable()):
        raise UsageError("the token contains invalid characters; copy it again")
    return token


def _resolve_headers(explicit: Mapping[str, str] | None) -> dict[str, str]:
    """Return the extra headers with lowercase names, from ``explicit`` or else ``RAFTORAL_HEADERS``."""
    pairs: list[tuple[Any, Any]] = []
    if explicit is None:
        label = "RAFTORAL_HEADERS"
        for line in filter(str.strip, os.environ.get(label, "").splitlines()):
            name, colon, value = line.partition(":")
            if not colon:
                raise UsageError(f"each line of {label} must have the form `Name: value`")
            pairs.append((name.strip(), value))
    elif isinstance(explicit, Mapping):
        label, pairs = "headers", [*explicit.items()]
    else:
        raise UsageError(f"headers must map names to values, not be a {type(explicit).__name__}")
    for number, (name, value) in enumerate(pairs, 1):
        if not isinstance(name, str) or not _HEADER_NAME.fullmatch(name):
            raise UsageError(f"header {number} in {label} has an invalid name")
        if name.lower() in _RESERVED_HEADERS:
            raise UsageError(f"the client sets the header {name} itself; remove it from {label}")
        if not isinstance(value, str) or not (value.isascii() and value.strip().isprintable()):
            raise UsageError(f"the value of {name} in {label} must be one line of ASCII text")
    return {name.lower(): value.strip() for name, value in pairs}


def _resolve_proxy(explicit: str | None, headers: dict[str, str]) -> Proxy | None:
    """Return the proxy from ``explicit``, or else from ``RAFTORAL_PROXY``; None if there is none.

    A Proxy-Authorization header is moved from ``headers`` to the proxy, because nodes see ``headers``.
    """
    label = PROXY_VARIABLE if explicit is None else "proxy"
    text = os.environ.get(PROXY_VARIABLE, "") if explicit is None else explicit
    if not text:
        return None
    require_sockets(f"`{label}`")
    try:
        url = httpx2.URL(text)
    except httpx2.InvalidURL, TypeError, ValueError:
        # An empty URL fails the check below, whose message does not quote the password.
        url = httpx2.URL()
    if url.scheme != "http" or not url.host or url.raw_path != b"/" or url.fragment:
        raise UsageError(
            f"{label} must look like http://proxy:3128 or http://USER:PASSWORD@proxy:3128, with special "
            f"characters percent-encoded, not {without_password(str(text))!r:.80}"
        )
    authorization = headers.pop("proxy-authorization", "")
    if url.userinfo:
        authorization = f"Basic {b64encode(f'{url.username}:{url.password}'.encode()).decode()}"
    return Proxy(f"http://{url.netloc.decode()}", authorization)


def _resolve_tls(folder: str | Path | None, nodes: Sequence[Address]) -> ClientTls | None:
    """Return the TLS context from ``folder``, or else ``RAFTORAL_CLIENT_TLS``; None if no node needs one."""
    if folder := folder or os.environ.get("RAFTORAL_CLIENT_TLS"):
        require_sockets("`tls`")
        from raftoral.security.tls import TlsFiles, client_context

        path = Path(folder).absolute()  # The application may change its working folder.
        files = TlsFiles.of_folder(path)
        return ClientTls(partial(client_context, path), files.ca, files.cert, files.key)
    if IS_PYODIDE or not any(each.base.startswith("https:") for each in nodes):
        return (
            None  # A browser has its own certificates. Elsewhere, loading them would waste 20 ms.
        )
    file, directory = os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR")
    if not (file or directory):
        return ClientTls(_public_context)
    # `ClientTls` takes a function that builds the context, and the files whose change makes it do so again.
    watched = [str(Path(file).absolute())] if file else []
    return ClientTls(partial(_context_with, directory, *watched), *watched)


def _context_with(directory: str | None, file: str | None = None) -> SSLContext:
    """Return a context that trusts the public CAs, and those in ``SSL_CERT_DIR`` and ``SSL_CERT_FILE``."""
    context = httpx2.create_ssl_context(trust_env=False)
    try:
        context.load_verify_locations(file, directory or None)
    except OSError as error:
        raise UsageError(
            f"the certificates in SSL_CERT_FILE, {file}, cannot be used: {error.strerror or error}; "
            "name a PEM file, or unset the variable"
        ) from None
    return context


@cache
def _public_context() -> SSLContext:
    return httpx2.create_ssl_context(trust_env=False)
