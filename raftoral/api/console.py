"""Serve `raftoral.console` over HTTP: access control, sign-in, and the updates of an open page.

The console is the web interface for operators. An open page polls its own URL with the header ``x-raftoral-live``, and
gets an *update*: the same page, perhaps without its static parts.

A *view* is what the node returns for a query, such as the description of a run. A caller's token has *scopes*, which
say which *operations* of the API it may use, and whether it may see the values in a view.

Invariant: pages obtain views only through `Console._read`, which redacts them for the caller.
"""

from __future__ import annotations

import asyncio
import re
import time
from contextlib import suppress
from functools import partial
from hashlib import sha256
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from starlette.responses import HTMLResponse, RedirectResponse, Response

from raftoral.api import access, bodies
from raftoral.api.endpoints import path_param
from raftoral.api.failures import error_response, problem_of, status_of
from raftoral.api.guard import host_of
from raftoral.api.privacy import route
from raftoral.errors import Forbidden, LimitExceeded, RaftoralError, Unauthenticated, Unavailable
from raftoral.interface.operations import arguments, grants
from raftoral.interface.operations.base import BY_NAME, Need
from raftoral.runtime.history.rhx import write_rhx
from raftoral.security.tokens import digest_of
from raftoral.transport.addresses import is_loopback

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request
    from starlette.routing import Route

    from raftoral.console.pages import Method
    from raftoral.runtime.node import Served

HEADERS: Final = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cache-control": "no-store",
}
PAGES: Final = {
    "/": "runs",
    "/runs/{id}": "run",
    "/runs/{id}/events": "events",
    "/workflows": "workflows",
    "/workflows/{id}": "workflows",
    "/approvals": "approvals",
    "/schedules": "schedules",
    "/cluster": "cluster",
}
"""The name of the page at each path. `raftoral.console.pages` has a function of that name, which loads its data."""
_MAIN_OPERATIONS: Final = {
    "runs": "list",
    "run": "show",
    "events": "history",
    "workflows": "definitions",
    "approvals": "list_approvals",
    "schedules": "list_schedules",
    "cluster": "status",
}
"""To open a page, a caller must be allowed this operation. Each read that the page then makes is checked too."""
_OPERATIONS: Final = {
    "approvals": "list_approvals",
    "schedules": "list_schedules",
}
"""The node's methods whose operation has another name than the method."""
KNOWN: Final = "x-raftoral-known"
"""Each update has its digest in this header, and the page sends that back with its next poll. An ETag would not do,
because proxies change it when they compress."""
CACHE_SIZE: Final = 256
READ_TIMEOUT_S: Final = 90.0
_AGE_PER_DURATION: Final = 5
"""For each second that a read has taken, its result is reused for this many seconds more."""
_MEDIA: Final = {"css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}


def console_routes(node: Served) -> list[Route]:
    """Return the console's routes."""
    console = Console(node)
    return [
        *(route(path, partial(console.page, name)) for path, name in PAGES.items()),
        route("/runs", console.go_to_run),
        route("/runs/{id}/export", console.export),
        route("/static/{id}", console.asset),
        route("/session", console.sign_in, "POST"),
    ]


class Console:
    """Serves the pages of one node. Open pages share cached reads, so additional viewers add little load."""

    def __init__(self, node: Served) -> None:
        self._node = node
        self._cache: dict[object, tuple[float, asyncio.Task[tuple[object, float]]]] = {}
        """For each read: when it started, and the task that returns its result and its duration."""
        self._render: Any = None

    async def _load_renderer(self) -> Any:
        """Return `raftoral.console.render`, importing it in a thread on first use."""
        self._render = self._render or await asyncio.to_thread(
            import_module, "raftoral.console.render"
        )
        return self._render

    async def page(self, name: str, request: Request) -> Response:
        """Return a page, or an update of an open one. An update has no body if the page has it already."""
        try:
            live = "x-raftoral-live" in request.headers
            page = HTMLResponse(await self._render_html(name, request, live=live), headers=HEADERS)
            if live:
                page.headers[KNOWN] = sha256(page.body).hexdigest()
                if page.headers[KNOWN] == request.headers.get(KNOWN):
                    return Response(status_code=204, headers=HEADERS)
        except Exception as error:
            return await self._error_page(name, request, error)
        return page

    async def _error_page(self, name: str, request: Request, error: Exception) -> Response:
        """Return the page that says why the page ``name`` cannot be shown."""
        status = status_of(error) if isinstance(error, RaftoralError) else 500
        variables = _common_variables(request, live=False) | {
            "status": status,
            **problem_of(error, f"page {name}"),
        }
        response = HTMLResponse(
            await (await self._load_renderer()).render_page("problem", variables),
            status,
            HEADERS,
        )
        # The token in the cookie is no longer valid, so sign the browser out.
        if isinstance(error, Unauthenticated) and access.cookie_token(request):
            _set_cookie(request, response, "")
        return response

    async def go_to_run(self, request: Request) -> Response:
        """Redirect to the page of a run. Spaces around its id are dropped, unless a run has just that id."""
        typed = request.query_params.get("id", "")
        run_id = typed.strip()
        # An id may really start or end with a space, so first look for the run as it was typed.
        if run_id and run_id != typed:
            # If there is no such run, or the caller may not know, use the id without spaces.
            with suppress(RaftoralError):
                (await access.caller_of(self._node, request)).require(_need("show"))
                run_id = (await self._node.show(typed)).id
        path = f"runs/{quote(run_id, safe='')}" if run_id else ""
        return RedirectResponse(f"{_base_path(request)}/{path}", 303)

    async def _render_html(self, name: str, request: Request, *, live: bool) -> str:
        """Authorize the caller, load the data of the page ``name``, and render it.

        With ``live``, the page is an update, and templates may omit static parts.
        """
        caller = request.state.caller = await access.caller_of(self._node, request)
        query = _query_for(caller, name, request.query_params)
        caller.require(_need_of_page(name, query))
        render, read = await self._load_renderer(), partial(self._read, request)
        variables = _common_variables(request, live=live)
        variables["query"] = _query_for_links(query)
        # The cluster's clock may be set ahead, as in development. Every page shows its times by that clock, so it is
        # read whatever the caller's scopes.
        variables["clock"] = clock = await self._node.show_clock()
        variables["now"] += clock.offset_ms
        # The `{id}` in the path, such as a run's id.
        subject = path_param(request) if request.path_params else ""
        variables |= await getattr(render.pages, name)(read, subject, query)
        # The list of nodes is optional on a page.
        with suppress(Unavailable, TimeoutError, Forbidden):
            async with asyncio.timeout(0.5):  # A node that hangs must not delay every page.
                variables["nodes"] = (await read("status", max_age_s=5)).nodes
        return str(await render.render_page(name, variables))

    async def _read(
        self,
        request: Request,
        method: Method,
        *args: Any,
        max_age_s: float = 0,
        cache_key: object = None,
        **kwargs: Any,
    ) -> Any:
        """Call the node's ``method`` and return the result, redacted for the caller of ``request``.

        A result of the same call with the same ``cache_key`` is reused for about ``max_age_s``; 0 disables caching.

        ``method`` is the name of a node's method, the class of an operation, or a function that takes the node.
        """
        caller: access.Caller = request.state.caller
        await self._authorize(caller, method, args, kwargs)
        # A filter on values that the caller may not see would let it guess them.
        caller.check_filter(kwargs.get("where", ""))
        # The page's script sends this header after an operator's action, whose effect a cached read would not show.
        wants_fresh = bool(request.headers.get("x-raftoral-fresh"))
        task = self._task_for(method, args, kwargs, cache_key, max_age_s, wants_fresh=wants_fresh)
        try:
            # Other viewers may wait for a cached read, so one that leaves must not cancel it.
            result, _duration_s = await (asyncio.shield(task) if max_age_s else task)
            return caller.redacted(result)
        except RaftoralError as error:
            raise caller.redacted_error(error) from None

    def _task_for(
        self,
        method: Method,
        args: Any,
        kwargs: Any,
        cache_key: object,
        max_age_s: float,
        *,
        wants_fresh: bool,
    ) -> asyncio.Task[tuple[object, float]]:
        """Return the task of a read: the cached one, which may still be running, or else a new one."""
        key, now = (method, args, *kwargs.items(), cache_key), time.monotonic()
        # The entry is removed here and added again below, which keeps the least recently used one first.
        started, task = self._cache.pop(key, (now, None))
        if wants_fresh or not max_age_s or _is_stale(task, now - started, max_age_s):
            started, task = now, asyncio.create_task(self._timed_call(method, args, kwargs))
            # Retrieve the error, so that asyncio does not log it if every viewer has left.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        assert task is not None
        if max_age_s:
            self._cache[key] = started, task
            if len(self._cache) > CACHE_SIZE:
                del self._cache[next(iter(self._cache))]
        return task

    async def _authorize(
        self, caller: access.Caller, method: Method, args: Any, kwargs: Any
    ) -> None:
        """Raise `Forbidden` unless the caller may make the request that one of the node's methods stands for."""
        if isinstance(method, type):
            await caller.require_for(method(*args, **kwargs), self._node._perform)  # noqa: SLF001
            return
        # A function has no operation of its own, and needs the permission to read histories.
        name = _OPERATIONS.get(method, method) if isinstance(method, str) else "history"
        if name in BY_NAME:
            caller.require(_need(name, _target_of(name, args, kwargs)))
        else:
            # The API has no operation for this method.
            caller.require(Need("read"))

    async def _timed_call(self, method: Method, args: Any, kwargs: Any) -> tuple[object, float]:
        """Call the node's ``method``, and return its result and duration in seconds."""
        started = time.monotonic()
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                return await self._call(method, args, kwargs), time.monotonic() - started
        except TimeoutError:
            raise LimitExceeded("the query timed out; filter by workflow or status") from None

    async def _call(self, method: Method, args: Any, kwargs: Any) -> object:
        if isinstance(method, type):
            return await self._node._perform(method(*args, **kwargs))  # noqa: SLF001
        if isinstance(method, str):
            return await getattr(self._node, method)(*args, **kwargs)
        return await method(self._node, *args, **kwargs)

    async def asset(self, request: Request) -> Response:
        """Return a static file. Pages add a digest to its URL, so browsers may cache it."""
        name = path_param(request)
        if (data := (await self._load_renderer()).load_assets().get(name)) is None:
            return Response(status_code=404)
        headers = HEADERS | {"cache-control": "max-age=3600"}
        return Response(data, 200, headers, _MEDIA[name.rpartition(".")[2]])

    async def export(self, request: Request) -> Response:
        """Return a history as a file for the debugger."""
        try:
            (await access.caller_of(self._node, request)).require(_need("history"), access.VALUES)
            # `.rhx` is the file format of an exported history.
            data = write_rhx(await self._node.history(path_param(request)))
        except Exception as error:
            return error_response(error, "export")
        return Response(data, 200, HEADERS, "application/octet-stream")

    async def sign_in(self, request: Request) -> Response:
        """Store a valid token in an HttpOnly cookie. An empty token signs out."""
        try:
            submitted = (await bodies.read_body(request)).get("token", "")
            if token := arguments.check_argument("token", arguments.text, submitted).strip():
                await self._node.check_token(digest_of(token))
        except RaftoralError as error:
            return error_response(error, "sign in")
        response = Response(b"{}", 200, HEADERS, "application/json")
        _set_cookie(request, response, token)
        return response


def _need(operation: str, target: str = "") -> Need:
    return BY_NAME[operation].spec.need(target)


def _need_of_page(page: str, query: Mapping[str, str]) -> Need:
    """Return the permission that a page requires. A caller who may list only `refund` can open `?workflow=refund`."""
    spec = BY_NAME[_MAIN_OPERATIONS.get(page, "status")].spec
    # Only an operation with a `target` can be granted for a single workflow.
    return spec.need(query.get("workflow", "") if spec.target else "")


def _target_of(operation: str, args: Any, kwargs: Any) -> str:
    """Return what a call of a node's method is about, such as a workflow's name; empty if nothing.

    A caller's grant may be limited to such *targets*.
    """
    spec = BY_NAME[operation].spec
    # `spec.target` names the field that holds the target. It may be passed by position, in the order of `spec.fields`.
    given = dict(zip((each.name for each in spec.fields), args, strict=False)) | kwargs
    return str(given.get(spec.target) or "")


def _query_for(caller: access.Caller, page: str, query: Mapping[str, str]) -> Mapping[str, str]:
    """Return the query of a page. A caller who may list only some workflows starts with the first of those."""
    operation = _MAIN_OPERATIONS.get(page, "status")
    workflows = grants.targets_of(operation, caller.scopes)
    if query.get("workflow") or not workflows or caller.has(_need(operation)):
        return query
    return {**query, "workflow": workflows[0]}


def _query_for_links(query: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters that the links on a page inherit.

    An open list of runs polls with ``top``, a time, so that runs which start later do not shift its rows. A link must
    not have that limit.
    """
    return {name: text for name, text in query.items() if name != "top"}


def _is_stale(
    task: asyncio.Task[tuple[object, float]] | None, age_s: float, max_age_s: float
) -> bool:
    """Return whether a cached read must be repeated. Slow reads are cached longer, to limit the load on the node."""
    if task is None:
        return True
    # A read in flight is shared.
    if not task.done():
        return False
    if task.cancelled() or task.exception() is not None:
        return True
    _value, duration_s = task.result()
    return age_s > max_age_s + _AGE_PER_DURATION * duration_s


def _base_path(request: Request) -> str:
    """Return the URL prefix under which the API is mounted, without a trailing slash."""
    return quote(request.scope.get("root_path", "")).rstrip("/")


def _common_variables(request: Request, *, live: bool) -> dict[str, Any]:
    """Return the template variables that every page needs."""
    return {
        "base": _base_path(request),
        "reader": getattr(request.state, "caller", None),
        "query": _query_for_links(request.query_params),
        "now": time.time_ns() // 10**6,
        "nodes": [],
        "clock": None,
        "live": live,
    }


def _is_local_http(request: Request) -> bool:
    """Return whether the browser itself uses plain HTTP on loopback, where a cookie need not be Secure.

    A loopback Host header does not prove this, because by default nginx sets it to the upstream's address. The
    forwarding headers need not be trusted, since they can only make the cookie stricter.
    """
    headers = request.headers
    hosts = [headers.get("host", ""), *headers.getlist("x-forwarded-host")]
    if origin := headers.get("origin", "").partition("://")[2]:
        hosts.append(origin)
    schemes = [
        request.scope["scheme"],
        headers.get("origin", "").partition(":")[0],
        *headers.getlist("x-forwarded-proto"),
        *re.findall(r'(?i)\bproto="?(\w+)', ",".join(headers.getlist("forwarded"))),
    ]
    return "https" not in ",".join(schemes).lower() and all(
        is_loopback(host_of(each)) for each in hosts
    )


def _set_cookie(request: Request, response: Response, token: str) -> None:
    """Store ``token`` in the console's cookie, or delete the cookie if ``token`` is empty."""
    response.set_cookie(
        access.cookie_name(request),
        token,
        max_age=None if token else 0,
        path=_base_path(request) or "/",
        secure=not _is_local_http(request),
        httponly=True,
        samesite="strict",
    )
