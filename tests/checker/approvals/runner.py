"""Adds an `Office` to any mode that plays a disaster history."""

import asyncio
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any
from unittest import mock

from engine.rpc.faults import outcome_unknown
from postingengine.v1.admin_service_pb2 import UnlockPeriodRequest
from tests.checker import period_locks
from tests.checker.approvals.office import Office
from tests.checker.approvals.routers import serve_proposals
from tests.checker.caller import Attempt, send
from tests.checker.disasters.books import Books
from tests.checker.history import History
from tests.checker.scenario import Operation, Scenario


def run_with_proposals(
    run: Callable[[Scenario, int], Iterable[History]], scenario: Scenario, seed: int
) -> list[History]:
    """Play a disaster history in which writes are proposed, and further proposals are decided."""
    original = {name: getattr(Books, name) for name in ("write", "_send", "note_loss", "resend_all", "move_lock")}
    offices, proposing = list[Office](), set[Books]()

    @cache
    def find_office(books: Books) -> Office:
        offices.append(Office(books._cluster, books, seed))
        return offices[-1]

    async def write(books: Books, operation: Operation) -> None:
        async def write_proposed() -> None:
            proposing.add(books)  # `Books.write` calls `_send` before it first waits.
            await original["write"](books, operation)

        await asyncio.gather(write_proposed(), find_office(books).advance())

    def send_write(books: Books, request: Any, *options: Any) -> Any:
        attempts = original["_send"](books, request, *options)
        if books not in proposing:
            return attempts
        proposing.remove(books)
        return find_office(books).send_approved(request, attempts)

    async def move_lock(books: Books, lock: Any) -> None:
        find_office(books)
        await original["move_lock"](books, lock)

    async def send_unlock(cluster: Any, router: str, request: Any, timeout_s: float) -> Attempt:
        if isinstance(request, UnlockPeriodRequest) and not await offices[-1].unlock(request):
            return Attempt(cluster.loop.time(), None, outcome_unknown("the proposal to unlock is not done"))
        return await send(cluster, router, request, timeout_s)

    def note_loss(books: Books, loss: Any) -> None:
        original["note_loss"](books, loss)
        find_office(books).note_loss(loss)

    async def resend_all(books: Books) -> None:
        await find_office(books).check()
        await original["resend_all"](books)
        await books.check_lock()

    replacements = {"write": write, "_send": send_write, "note_loss": note_loss, "resend_all": resend_all}
    with (
        serve_proposals(),
        mock.patch.multiple(Books, move_lock=move_lock, **replacements),
        mock.patch.object(period_locks, "send", send_unlock),
    ):
        return list(run(scenario, seed))
