"""Tests how results get their amounts and balances if a server is older or reports them only in part."""

import asyncio
import copy
import pickle
from collections import deque
from typing import Any

import grpc

from engine.rpc import faults
from postingengine import AMOUNT_ALL, AsyncClient, Client, Flag, NotAllowed, Outcome, Result, Transfer, new_id
from postingengine.common.amounts import int128
from postingengine.common.ids import as_id
from postingengine.v1 import posting_service_pb2 as messages
from postingengine.v1.transfer_pb2 import TransferBalances
from tests.support.clients.fakes import FakePosting, serving

A, B = new_id(), new_id()
BUSY = faults.unavailable(faults.Reason.NOT_READY, "retry")
DENIED = faults.Fault(faults.PERMISSION_DENIED, faults.Reason.ROLE_MISSING, "no role")


class OlderServer(FakePosting):
    async def GetTransferBalances(self, _: Any, context: Any) -> Any:  # noqa: N802 - the contract names it
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "")


class ScriptedServer(FakePosting):
    """Reports the next list of `amounts` with each batch, and the next list of `balances` with each read."""

    def __init__(self, amounts: list[list[int]], balances: list[list[TransferBalances]] | None = None) -> None:
        super().__init__()
        self._amounts, self._balances = deque(amounts), deque(balances or ())

    def _answer(self, records: list[bytes]) -> messages.PostTransfersResponse:
        response = super()._answer(records)
        response.packed_moved = b"".join(amount.to_bytes(16, "little") for amount in self._amounts.popleft())
        return response

    async def GetTransferBalances(self, *_: Any) -> Any:  # noqa: N802 - the contract names it
        return messages.GetTransferBalancesResponse(balances=self._balances.popleft())


def sweep() -> Transfer:
    return Transfer(A, B, 100, 1, flags=Flag.BALANCING_DEBIT)


async def test_client_infers_moved_amounts_from_its_requests_if_an_older_server_omits_them() -> None:
    fake, refused = OlderServer(), Transfer(A, B, 5, 1)
    fake.refuse[as_id(refused.id)] = Outcome.INSUFFICIENT_FUNDS
    transfers = [Transfer(A, B, 1 << 70, 1), refused, sweep()]

    def post_each(address: str) -> list[Result]:
        with Client(address) as client:
            return [client.post_transfer(transfer, balances=True) for transfer in transfers]

    async with serving(fake) as address, AsyncClient(address) as client:
        batch = await client.post_batch(transfers, balances=True)
        for results in (batch.results(), await asyncio.to_thread(post_each, address)):
            assert [(result.posted, result.moved) for result in results] == [(True, 1 << 70), (False, 0), (True, None)]
            assert [result.debit_balance for result in results] == [None] * 3
            assert ["older version" in str(result.balances_fault) for result in results] == [True, False, True]


async def test_client_retries_to_fetch_a_missing_moved_amount_without_marking_the_result_replayed() -> None:
    async with serving(ScriptedServer([[AMOUNT_ALL], [7]])) as address, AsyncClient(address) as client:
        result = await client.post_transfer(sweep())
    assert (result.moved, result.replayed) == (7, False)


async def test_client_fetches_the_parts_of_a_payment_although_their_lookup_fails_several_times() -> None:
    script = [[AMOUNT_ALL, AMOUNT_ALL], [3, AMOUNT_ALL], [AMOUNT_ALL, AMOUNT_ALL], [AMOUNT_ALL, 97]]

    def pay(address: str) -> list[Result]:
        with Client(address) as client:
            return client.post_from([A, new_id()], B, 100, ledger=1)

    async with serving(ScriptedServer(2 * script)) as address, AsyncClient(address) as client:
        for results in (await client.post_from([A, new_id()], B, 100, ledger=1), await asyncio.to_thread(pay, address)):
            assert [(result.moved, result.replayed) for result in results] == [(3, False), (97, False)]


async def test_result_keeps_its_outcome_if_the_amount_is_not_reported_before_the_deadline() -> None:
    async with serving(ScriptedServer([[AMOUNT_ALL]] * 100)) as address, AsyncClient(address) as client:
        result = await client.post_transfer(sweep(), timeout_s=2)
    assert (result.posted, result.moved) == (True, None)


async def test_batch_results_keep_each_transfers_moved_amount_across_partial_retries() -> None:
    fake, transfers = ScriptedServer([[3, 0, 0], [9, 0], []]), [sweep(), sweep(), Transfer(A, B, 4, 1)]
    for transfer, failures in zip(transfers[1:], (1, 2), strict=True):
        fake.item_faults[as_id(transfer.id)] = deque([BUSY] * failures)
    async with serving(fake) as address, AsyncClient(address) as client:
        assert [result.moved for result in (await client.post_batch(transfers)).results()] == [3, 9, 4]


async def test_result_balance_reads_retry_transient_errors_and_a_denial_affects_only_its_leg() -> None:
    busy, denied = (TransferBalances(fault=faults.fault_to_status(fault)) for fault in (BUSY, DENIED))
    known = TransferBalances(debit_balance=int128(-5), credit_balance=int128(0))
    fake = ScriptedServer([[]], [[busy, denied], [known, denied]])
    async with serving(fake) as address, AsyncClient(address) as client:
        first, second = await client.post_chain([Transfer(A, B, 5, 1), Transfer(A, B, 6, 2)], balances=True)
    assert (first.moved, first.debit_balance, first.credit_balance, first.balances_fault) == (5, -5, 0, None)
    assert (second.posted, second.debit_balance, type(second.balances_fault)) == (True, None, NotAllowed)
    for duplicate in (copy.copy(first), pickle.loads(pickle.dumps(first)), first._replace(group=0)):
        assert (len(duplicate), duplicate, duplicate.moved, duplicate.debit_balance) == (6, first, 5, -5)
