"""Helpers for the tests of totals, account filters, account histories and reversed statements."""

from collections.abc import AsyncIterator, Awaitable, Callable
from sys import modules
from typing import Any
from unittest import mock

import grpc
import pytest

from engine.rpc.faults import fault_from_rpc_error
from engine.storage.views.views import Views
from tests.equality.acts import read_lines
from tests.equality.cluster import Layout, StepwiseViews, cluster
from tests.equality.play import CALL_S, Player


def run(layout: Layout, script: str, test: Callable[[Player], Awaitable[None]]) -> None:
    """Play a script on a new cluster, and then run a test on it."""

    async def start_and_test() -> None:
        await player.cluster.start()
        await play(player, script)
        await test(player)

    with mock.patch("engine.service.reading.statements.Views", StepwiseViews), cluster(1, layout) as simulated:
        player = Player(simulated)
        simulated.loop.run_until_complete(start_and_test())
        assert not simulated.raised


async def play(player: Player, script: str) -> None:
    """Play a script, and compare the responses with those that it expects."""
    lines = read_lines(script)
    for line, response in zip(lines, await player.play_on(lines), strict=True):
        assert not response.startswith("no answer"), line
        assert response.startswith(line.right or ""), (line, response)


async def call(player: Player, request: Any) -> Any:
    """Send a request to the router."""
    rpc = type(request).__name__.removesuffix("Request")
    return await player.cluster.call(rpc, request, getattr(modules[type(request).__module__], f"{rpc}Response"), CALL_S)


async def read_reason(player: Player, request: Any) -> str:
    """Return the reason for which the router rejects a request."""
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await call(player, request)
    return fault_from_rpc_error(error.value).reason


async def iterate_pages(player: Player, request: Any) -> AsyncIterator[Any]:
    """Yield all pages of a list."""
    while True:
        yield (page := await call(player, request))
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


def store_runs(player: Player) -> None:
    """Make every group store the tail of its views as a run."""

    def store_run(views: Views) -> None:
        views.wait(0, 0.0)
        if views.indexer._tail_has_rows(1):
            assert views.indexer._make_run()

    for node in player.cluster.begun:
        node.replica.machine.save()
        node._models.run_on_views(store_run)
