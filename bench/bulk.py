"""Creates accounts, posts prepared batches and reads balances.

Use `bench.uniform_load` for bulk load, unless a benchmark chooses the rows itself or must not pause between two series.
"""

import time
from collections.abc import Sequence
from typing import Final, TypeAlias

import grpc
import numpy as np
import numpy.typing as npt

from apps.bench.batches import account_ids, expected_balances, uniform_batch
from apps.bench.scheduler import Scheduler, Start
from engine.core.batch_io import RESULT_DTYPE
from engine.core.outcomes import Outcome
from engine.rpc.sockets import open_channel
from postingengine.v1 import account_pb2, posting_service_pb2, posting_service_pb2_grpc

CALL_S_MAX: Final = 60
ACCOUNTS_PER_CALL: Final = 4000
ACCOUNTS: Final = 10_000
BATCH_TRANSFERS: Final = 8190
BATCHES_PER_MILLION: Final = -(-1_000_000 // BATCH_TRANSFERS)
CALLS_IN_FLIGHT: Final = 4
LEDGER: Final = 1

Stub: TypeAlias = "posting_service_pb2_grpc.PostingServiceAsyncStub"


def open_stub(address: str, credentials: grpc.ChannelCredentials | None = None) -> tuple[grpc.aio.Channel, Stub]:
    """Open a channel to a router or node; the caller closes it."""
    channel = open_channel(address, credentials)
    return channel, posting_service_pb2_grpc.PostingServiceStub(channel)


async def create_accounts(
    stub: Stub,
    ids: npt.NDArray[np.uint64],
    *,
    ledger: int,
    flags: Sequence["account_pb2.AccountFlag"] = (),
    debit_limits: account_pb2.Limits | None = None,
) -> None:
    """Create accounts in one ledger, with no limits by default. Raise RuntimeError if any account is not created."""
    accounts = [
        account_pb2.Account(id=row.tobytes(), ledger=ledger, code=1, flags=flags, debit_limits=debit_limits)
        for row in ids
    ]
    for start in range(0, len(accounts), ACCOUNTS_PER_CALL):
        request = posting_service_pb2.CreateAccountsRequest(accounts=accounts[start : start + ACCOUNTS_PER_CALL])
        response = await stub.CreateAccounts(request, timeout=CALL_S_MAX)
        if any(int(result.outcome) != Outcome.ACCOUNT_CREATED for result in response.results):
            raise RuntimeError(f"an account was not created: {response.results[0]}")


async def post_batches(stub: Stub, batches: Sequence[bytes], *, in_flight: int = CALLS_IN_FLIGHT) -> float:
    """Send packed batches, and return the seconds taken. Raise RuntimeError unless every transfer is POSTED."""

    async def post(packed: bytes, _: Start) -> None:
        response = await stub.PostTransfers(posting_service_pb2.PostTransfersRequest(packed=packed), timeout=CALL_S_MAX)
        outcomes = np.frombuffer(response.packed_results, RESULT_DTYPE)["outcome"]
        if response.faults or (outcomes != Outcome.POSTED).any():
            raise RuntimeError(f"{len(response.faults)} faults; outcomes {np.unique(outcomes).tolist()}")

    started_s = time.monotonic()
    await Scheduler(in_flight).run(batches, post)
    return time.monotonic() - started_s


async def read_balances(stub: Stub, ids: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
    """Return posted credits minus debits per account in minor units, shape (n,), using linearizable reads."""
    net_balances = []
    for start in range(0, len(ids), ACCOUNTS_PER_CALL):
        requested_ids = [row.tobytes() for row in ids[start : start + ACCOUNTS_PER_CALL]]
        response = await stub.GetAccounts(posting_service_pb2.GetAccountsRequest(ids=requested_ids), timeout=CALL_S_MAX)
        net_balances += [_net_balance(account.state.balances) for account in response.accounts]
    return np.array(net_balances, np.int64)


def _net_balance(totals: account_pb2.Balances) -> int:
    return int(totals.credits_posted.low) - int(totals.debits_posted.low)


class BulkLoad:
    """A reproducible stream of random batches, together with the balances that they should produce."""

    def __init__(self, seed: int, accounts: int = ACCOUNTS) -> None:
        """Set up a reproducible source of random transfer batches.

        The same seed and the same sequence of `take` calls produce the same batches.
        """
        self.ids, self._seed = account_ids(accounts, seed), seed
        self.batches, self.expected = 0, np.zeros(accounts, np.int64)

    def build_batch(self, batch_index: int, rng: np.random.Generator) -> npt.NDArray[np.uint64]:
        """Build the rows of one batch of the stream, shape (n, 16)."""
        return uniform_batch(self.ids, BATCH_TRANSFERS, 1 + batch_index * BATCH_TRANSFERS, ledger=LEDGER, rng=rng)

    def take(self, count: int) -> list[bytes]:
        """Return the next `count` packed batches, and add them to the expected balances."""
        rng = np.random.default_rng([self._seed, self.batches])
        batches = [self.build_batch(batch_index, rng) for batch_index in range(self.batches, self.batches + count)]
        self.batches += count
        self.expected += expected_balances(batches, self.ids)
        return [batch.tobytes() for batch in batches]

    async def post(self, stub: Stub, count: int) -> float:
        """Post the next `count` batches and return the rate in transfers per second."""
        return count * BATCH_TRANSFERS / await post_batches(stub, self.take(count))

    async def count_wrong_balances(self, stub: Stub) -> int:
        """Count the accounts with a wrong balance."""
        return int((await read_balances(stub, self.ids) != self.expected).sum())
