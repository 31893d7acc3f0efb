"""A load generator that independently records which transfers were acknowledged and which are in doubt.

It shares no code with the engine or the client, so its checks are independent evidence. It sends transfers
through the generated gRPC stubs and computes the expected balances itself.
"""

import asyncio
import random
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import grpc

from postingengine.v1 import (
    account_pb2,
    posting_service_pb2,
    posting_service_pb2_grpc,
    transfer_pb2,
    types_pb2,
)
from tests.support.processes.calls import (
    CALL_S,
    HEAL_S_MAX,
    LEDGER,
    PATIENT_CALL_S,
    POSTED,
    create_accounts,
    open_channel,
    tried,
    until_answered,
)

FOUND_A_CALL: Final = 500
PACKED_POST: Final = struct.Struct("<16s16s16sQ24x16s16xI4xHB5x")
"""The id, accounts, amount, reference, ledger, code and kind of a packed transfer."""
PACKED_OUTCOME: Final = struct.Struct("<16xH6x")


@dataclass
class Books:
    """The caller's own record of its transfers, keyed by id and divided into acknowledged and unanswered ones."""

    acknowledged: dict[bytes, transfer_pb2.Transfer] = field(default_factory=dict)
    unknown: dict[bytes, transfer_pb2.Transfer] = field(default_factory=dict)
    acknowledged_ns: dict[bytes, int] = field(default_factory=dict)
    """The time at which each transfer was acknowledged, on the machine-wide monotonic clock."""
    were_unknown: int = 0
    """The number of transfers that were ever unanswered. Zero means that the test only killed idle processes."""

    def balances(self) -> dict[bytes, int]:
        """Return each account's credits minus debits, computed from the acknowledged transfers only."""
        total: dict[bytes, int] = {}
        for transfer in self.acknowledged.values():
            total[transfer.debit_account] = total.get(transfer.debit_account, 0) - transfer.amount.low
            total[transfer.credit_account] = total.get(transfer.credit_account, 0) + transfer.amount.low
        return total


def _pack(post: transfer_pb2.Transfer) -> bytes:
    accounts = post.debit_account, post.credit_account
    return PACKED_POST.pack(post.id, *accounts, post.amount.low, post.reference, post.ledger, post.code, post.kind)


def _read_outcomes(response: posting_service_pb2.PostTransfersResponse) -> list[int | None]:
    """Return the outcome of each typed transfer or of a single packed one, or None in place of a fault."""
    if response.packed_results:
        return [None if response.faults else PACKED_OUTCOME.unpack(response.packed_results)[0]]
    return [None if result.WhichOneof("answer") == "fault" else result.outcome for result in response.results]


class Caller:
    """Posts random transfers between a few accounts, from several tasks, through one address."""

    def __init__(self, address: str, *, seed: int, accounts: int = 20, is_packed: bool = False) -> None:
        """Derive all random choices from `seed`. The accounts are not created yet.

        With `is_packed`, single transfers are sent packed, as a leader's short path requires.
        """
        self.is_packed = is_packed
        self.address, self.random, self.books = address, random.Random(seed), Books()
        self.accounts = [self.random.randbytes(16) for _ in range(accounts)]
        self.calls_open = 0
        """The number of calls that are awaiting a response."""
        self.answered_begun_s = 0.0
        """The monotonic start time of the latest call that had a transfer acknowledged."""

    def open(self) -> grpc.aio.Channel:
        """Open a channel with a very short reconnect backoff."""
        return open_channel(self.address)

    async def create_accounts(self) -> None:
        """Create the accounts, retrying for up to `HEAL_S_MAX`."""
        accounts = [account_pb2.Account(id=one, ledger=LEDGER, code=1) for one in self.accounts]
        async with asyncio.timeout(HEAL_S_MAX), self.open() as channel:
            await create_accounts(posting_service_pb2_grpc.PostingServiceStub(channel), accounts)

    async def post_until(self, stopped: asyncio.Event, *, tasks: int = 8, batch: int = 20) -> None:
        """Post batches from `tasks` tasks until the event is set. Unanswered transfers are recorded in `unknown`."""
        async with self.open() as channel:
            stub = posting_service_pb2_grpc.PostingServiceStub(channel)
            await asyncio.gather(*(self._post_batches(stub, stopped, batch) for _ in range(tasks)))

    async def until_acknowledged(self, load: asyncio.Task[None], *, begun_s: float) -> None:
        """Wait until a transfer sent after `begun_s` is acknowledged, ignoring responses that were already in flight.

        `load` is the posting task. If it fails, its exception is raised here.
        """
        await self._until(lambda: self.answered_begun_s >= begun_s, load)

    async def until_called(self, load: asyncio.Task[None]) -> None:
        """Wait until a call is in flight, because killing an idle cluster tests nothing."""
        await self._until(lambda: self.calls_open > 0, load)

    async def _until(self, met: Callable[[], bool], load: asyncio.Task[None]) -> None:
        async with asyncio.timeout(HEAL_S_MAX):
            while not met():
                if load.done():
                    load.result()
                await asyncio.sleep(0.005)

    async def settle(self) -> None:
        """Retry every unanswered transfer with its original id. Raises TimeoutError after `HEAL_S_MAX`."""
        async with asyncio.timeout(HEAL_S_MAX), self.open() as channel:
            stub = posting_service_pb2_grpc.PostingServiceStub(channel)
            while self.books.unknown:
                chosen = list(self.books.unknown.values())[:FOUND_A_CALL]
                await self._post(stub, chosen, PATIENT_CALL_S)
                await asyncio.sleep(0.02)

    async def differences(self, since: int = 0) -> list[str]:
        """Compare the cluster with the caller's record using linearizable reads, and describe each difference.

        The first `since` acknowledged transfers are not looked up again, but they still count toward the balances.
        """
        async with asyncio.timeout(HEAL_S_MAX), self.open() as channel:
            stub = posting_service_pb2_grpc.PostingServiceStub(channel)
            return await self._wrong_transfers(stub, since) + await self._wrong_balances(stub)

    async def _post_batches(
        self, stub: posting_service_pb2_grpc.PostingServiceStub, stopped: asyncio.Event, batch: int
    ) -> None:
        while not stopped.is_set():
            if not await self._post(stub, [self._transfer() for _ in range(batch)]):
                await asyncio.sleep(0.02)

    def _transfer(self) -> transfer_pb2.Transfer:
        debit, credit = self.random.sample(self.accounts, 2)
        return transfer_pb2.Transfer(
            id=self.random.randbytes(16),
            debit_account=debit,
            credit_account=credit,
            amount=types_pb2.Uint128(low=self.random.randint(1, 1000)),
            ledger=LEDGER,
            kind=transfer_pb2.TRANSFER_KIND_POST,
            code=7,
            reference=self.random.randbytes(16),
        )

    async def _post(
        self,
        stub: posting_service_pb2_grpc.PostingServiceStub,
        transfers: list[transfer_pb2.Transfer],
        call_s: float = CALL_S,
    ) -> bool:
        books = self.books
        fresh = [one for one in transfers if one.id not in books.unknown]
        books.unknown.update({one.id: one for one in transfers})
        self.calls_open += 1
        begun_s = time.monotonic()
        if self.is_packed and len(transfers) == 1:
            request = posting_service_pb2.PostTransfersRequest(packed=_pack(transfers[0]), attempt=1 if fresh else 2)
        else:
            request = posting_service_pb2.PostTransfersRequest(transfers=transfers)
        answer = await tried(stub.PostTransfers(request, timeout=call_s))
        self.calls_open -= 1
        if answer is None:
            books.were_unknown += len(fresh)
            return False
        now_ns = time.monotonic_ns()
        for transfer, outcome in zip(transfers, _read_outcomes(answer), strict=True):
            if outcome is None:
                continue
            if outcome != POSTED:
                raise AssertionError(f"transfer {transfer.id.hex()} between unlimited accounts ended as {outcome}")
            books.acknowledged[transfer.id] = books.unknown.pop(transfer.id, transfer)
            books.acknowledged_ns.setdefault(transfer.id, now_ns)
            self.answered_begun_s = max(self.answered_begun_s, begun_s)
        return True

    async def _wrong_transfers(self, stub: posting_service_pb2_grpc.PostingServiceStub, since: int) -> list[str]:
        wrong, ids = [], list(self.books.acknowledged)[since:]
        for start in range(0, len(ids), FOUND_A_CALL):
            chosen = ids[start : start + FOUND_A_CALL]
            answer = await until_answered(
                lambda chosen=chosen: stub.GetTransfers(
                    posting_service_pb2.GetTransfersRequest(ids=chosen), timeout=PATIENT_CALL_S
                )
            )
            for one, found in zip(chosen, answer.transfers, strict=True):
                wrong += self._wrong_transfer(one, found)
        return wrong

    def _wrong_transfer(self, one: bytes, found: posting_service_pb2.TransferAnswer) -> list[str]:
        if found.WhichOneof("answer") != "stored":
            return [f"acknowledged transfer {one.hex()} is not there: {found.fault.message}"]
        asked, stored = self.books.acknowledged[one], found.stored.transfer
        fields = ("id", "debit_account", "credit_account", "amount", "ledger", "kind", "code", "reference")
        return [
            f"field {name} of transfer {one.hex()} differs"
            for name in fields
            if getattr(asked, name) != getattr(stored, name)
        ]

    async def _wrong_balances(self, stub: posting_service_pb2_grpc.PostingServiceStub) -> list[str]:
        request = posting_service_pb2.GetAccountsRequest(ids=self.accounts)
        answer = await until_answered(lambda: stub.GetAccounts(request, timeout=PATIENT_CALL_S))
        expected = self.books.balances()
        found = {
            one: state.state.balances.credits_posted.low - state.state.balances.debits_posted.low
            for one, state in zip(self.accounts, answer.accounts, strict=True)
        }
        return [
            f"account {one.hex()} has {found[one]}, not {expected.get(one, 0)}"
            for one in self.accounts
            if found[one] != expected.get(one, 0)
        ]
