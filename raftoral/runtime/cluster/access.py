"""Tokens and revoked certificates, as one node checks and changes them.

A check reads the node's own copy of group 0, so it also works during an election. The rule it keeps: a node that has
not confirmed its copy for five minutes accepts nothing, because it would not know what was revoked.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from hmac import compare_digest
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError, Unauthenticated, Unavailable
from raftoral.ids import MANAGEMENT
from raftoral.machines import management, tokens
from raftoral.machines.commands import AddToken, Revoke
from raftoral.runtime.views import TokenView

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.ids import Millis, NodeId
    from raftoral.runtime.base.routing import Routing

CUT_OFF_S: Final = 300.0
CONFIRM_EVERY_S: Final = 15.0
CONFIRM_WITHIN_S: Final = 2.0
VALID_FOR_S: Final = 0.05
"""How long a check of a token is reused at most, since the group's clock may jump."""


class Access:
    """All methods but `just_checked` belong to the node's loop; ``now`` is the clock of group 0."""

    def __init__(self, routing: Routing, now: Callable[[], Millis]) -> None:
        self._routing = routing
        self._now = now
        self._loop = asyncio.get_running_loop()
        self._confirmed_at = self._tried_at = -math.inf
        self._task: asyncio.Task[bool] | None = None
        self._checked: dict[str, tuple[TokenView, int, float]] = {}
        """The tokens that were just valid: with which index of group 0, and until when that can be relied on."""
        routing.serve("access.confirm", self._confirm)

    async def add(self, digest: str, name: str, scopes: list[str], lifetime_ms: int) -> TokenView:
        """Store the digest of a new token."""
        await self._routing.propose(
            MANAGEMENT, AddToken(digest, name, scopes, lifetime_ms).encode()
        )
        return next(each for each in await self.all() if digest.startswith(each.id))

    async def all(self) -> list[TokenView]:
        """Return all tokens, the oldest first."""
        await self._routing.barrier(MANAGEMENT)
        return sorted(
            map(self._view, tokens.tokens(self._routing.topology)), key=lambda each: each.created_at
        )

    async def revoke(self, which: str, is_certificate: bool) -> list[int]:
        """Revoke a token or a certificate; return the nodes that have not confirmed it within two seconds."""
        await self._routing.propose(MANAGEMENT, Revoke(which, is_certificate).encode())

        async def confirms(node: NodeId) -> object:
            with suppress(RaftoralError, TimeoutError):
                async with asyncio.timeout(CONFIRM_WITHIN_S):
                    is_here = node == self._routing.node
                    return await (
                        self._confirm()
                        if is_here
                        else self._routing.call(node, "access.confirm", [])
                    )
            return False

        nodes = [each.id for each in management.nodes(self._routing.topology)]
        answers = await asyncio.gather(*map(confirms, nodes))
        return [node for node, has in zip(nodes, answers, strict=True) if not has]

    async def check(self, digest: str) -> TokenView:
        """Return a valid token; `Unauthenticated` for any other, `Unavailable` if this node cannot know."""
        token_id = digest[: tokens.ID_LENGTH]
        # One that is unknown here may have been made a moment ago, at another node.
        await self._require_recent(
            CUT_OFF_S if tokens.find(self._routing.topology, token_id) else 0
        )
        found = tokens.find(self._routing.topology, token_id)
        if found is None or not compare_digest(found.digest.encode(), digest.encode()):
            raise Unauthenticated(
                "this cluster does not know the token; `raftoral tokens create` makes one"
            )
        if (view := self._view(found)).state != "valid":
            raise Unauthenticated(
                f"token {view.id} is {view.state}; `raftoral tokens create` makes a new one"
            )
        now = self._loop.time()
        left = min(
            VALID_FOR_S,
            (found.expires_at - self._now()) / 1_000,
            self._confirmed_at + CUT_OFF_S - now,
        )
        self._checked[digest] = view, self._routing.applied(MANAGEMENT), now + left
        return view

    def just_checked(self, digest: str) -> TokenView | None:
        """Return what `check` has just returned, unless that may have changed. Called from any thread.

        A request is checked up to three times, and each `check` is a trip to the node's loop.
        """
        view, index, until = self._checked.get(digest, (None, 0, 0.0))
        is_current = index == self._routing.applied(MANAGEMENT) and self._loop.time() < until
        return view if is_current else None

    async def check_certificate(self, serial: str) -> None:
        """Raise as `check` does, for a certificate that TLS has verified."""
        await self._require_recent(CUT_OFF_S)
        if serial in tokens.revoked_certificates(self._routing.topology):
            raise Unauthenticated(
                f"certificate {serial} is revoked; `raftoral certs issue` makes a new one"
            )

    def _view(self, token: tokens.Token) -> TokenView:
        state = (
            "revoked" if token.revoked else "valid" if self._now() < token.expires_at else "expired"
        )
        return TokenView(
            token.id, token.name, token.scopes, token.created_at, token.expires_at, state
        )

    async def _require_recent(self, seconds: float) -> None:
        if self._loop.time() - self._confirmed_at >= seconds and not await self._confirm():
            raise Unavailable(
                "this node is cut off from its cluster, so it cannot check who asks; use another node, or the Unix "
                "socket in its data folder"
            )

    async def _confirm(self) -> bool:
        """Return whether this node has everything of group 0 that was committed when it was asked."""
        began = self._loop.time()
        try:
            async with asyncio.timeout(CONFIRM_WITHIN_S):
                await self._routing.barrier(MANAGEMENT)
        except (RaftoralError, TimeoutError):
            return False
        self._confirmed_at = max(self._confirmed_at, began)
        return True

    def tick(self) -> None:
        """Confirm the copy from time to time, if anything is checked against it."""
        if self._loop.time() - self._tried_at >= CONFIRM_EVERY_S:
            self._tried_at = self._loop.time()
            self._checked.clear()
            if self._confirmed_at > -math.inf or any(tokens.tokens(self._routing.topology)):
                self._task = self._loop.create_task(self._confirm())

    def close(self) -> None:
        """Stop."""
        if self._task is not None:
            self._task.cancel()
