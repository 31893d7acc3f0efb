"""Utilities for reading a simulated cluster page by page."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from typing import Any

import pytest

from postingengine.v1.account_pb2 import AccountUpdate
from postingengine.v1.posting_service_pb2 import (
    UpdateAccountsRequest,
    UpdateAccountsResponse,
)
from postingengine.v1.transfer_pb2 import StoredTransfer
from tests.equality.acts import read_lines
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Layout, cluster
from tests.equality.play import (
    CALL_S,
    Player,
    id_of,
    outcome_of,
)

TWO = Layout(2, (("h", 0), ("stays", 0), ("a", 0), ("b", 1)), grows=(0,))
"""A two-group layout in which account "h" moves to a group that is added later."""
ACCOUNTS = "account h\naccount stays\naccount a\naccount b\n"


class Caller(Player):
    """Runs scripted operations through one router and reads through the other, which has not seen them."""

    async def say(self, text: str) -> list[str]:
        return await self.play_on(read_lines(text))

    async def ask(self, request: Any, kind: Any, router: str = OTHER_ROUTER) -> Any:
        return await self.cluster.call(type(request).__name__.removesuffix("Request"), request, kind, CALL_S, router)

    async def pages(self, request: Any, kind: Any, then: str) -> list[Any]:
        """Read all pages of a request, running the operations in `then` after the first page.

        Pages default to one entry.
        """
        request.page_size = request.page_size or 1
        found = [await self.ask(request, kind, ROUTER)]
        await self.say(then)
        while found[-1].next_page_token and len(found) < 20:
            request.page_token = found[-1].next_page_token
            found.append(await self.ask(request, kind, ROUTER))
        return found

    def overtake(self, rpc: str, lines: str, router: str = OTHER_ROUTER) -> None:
        """Run operations just before the router's next call of this RPC is delivered."""
        call = self.cluster.wire.call

        async def overtaken(sender: str, address: str, method: str, *rest: Any) -> bytes:
            if sender == router and method.endswith(f"/{rpc}"):
                self.cluster.wire.call = call  # type: ignore[method-assign]
                await asyncio.create_task(self.say(lines))
            return await call(sender, address, method, *rest)

        self.cluster.wire.call = overtaken  # type: ignore[assignment]

    def overtake_at(self, group: int, rpc: str, *lines: str, router: str = OTHER_ROUTER) -> None:
        """Delay each of the router's next calls of this RPC to one group, and run one of `lines` before
        delivering it.
        """
        call, left, at = self.cluster.wire.call, [*lines], self.cluster.nodes[group].address

        async def overtaken(sender: str, address: str, method: str, *rest: Any) -> bytes:
            if left and (sender, address) == (router, at) and method.endswith(f"/{rpc}"):
                await asyncio.sleep(0.02)
                await asyncio.create_task(self.say(left.pop(0)))
            return await call(sender, address, method, *rest)

        self.cluster.wire.call = overtaken  # type: ignore[assignment]

    def interrupt(self, patches: pytest.MonkeyPatch, owner: object, name: str, lines: str) -> None:
        """Run operations just before the next call of a function inside a node."""
        function, outside = getattr(owner, name), copy_context()

        async def interrupted(*arguments: Any, **options: Any) -> Any:
            patches.undo()
            await outside.run(asyncio.ensure_future, self.say(lines))
            return await function(*arguments, **options)

        patches.setattr(owner, name, interrupted)

    async def update(self, *names: str, **fields: Any) -> list[str]:
        """Update accounts in one call."""
        updates = [
            AccountUpdate(id=id_of(f"u{name}"), account=id_of(name), ledger=1, expected_version=1, **fields)
            for name in names
        ]
        told = await self.ask(UpdateAccountsRequest(updates=updates), UpdateAccountsResponse)
        return [outcome_of(one) for one in told.results]


def without_location(items: list[Any]) -> list[Any]:
    """Clear the journal location of each transfer among `items`, because any of its groups may report a transfer."""
    for item in items:
        if isinstance(item, StoredTransfer):
            item.group = item.position = 0
    return items


def lived(layout: Layout, beginning: str, live: Callable[[Caller], Awaitable[Any]]) -> Any:
    with cluster(1, layout) as one:
        caller = Caller(one)
        one.loop.run_until_complete(caller.play(read_lines(ACCOUNTS + beginning)))
        return one.loop.run_until_complete(live(caller))
