"""Adapter for TigerBeetle in the comparison benchmark: three replicas of a user-supplied binary.

TigerBeetle's Python client creates an object per transfer and per result. Single posts use that API. Batches and their
results are passed as raw memory, because otherwise the benchmark would measure the client.

The server is not available from a package registry, so the tests cover only record layouts and result handling.
"""

import asyncio
import ctypes
import subprocess
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import cache
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt
import tigerbeetle as tb

from bench.accounts import CODE, LEDGER
from bench.cluster import stop
from bench.harness.balances import ACCOUNTS_PER_CALL, Ids
from bench.peers.peer import DEADLINE_S, BlockingPoster, Call, NotPosted, Poster, Servers
from engine.core.formats.records import RECORD_BYTES, Kind, Words, extract_kinds
from operations.common.cluster_file import LOOPBACK, find_free_ports

CLUSTER: Final = 0
REPLICAS: Final = 3
BATCH_CALLERS_MAX: Final = 32
"""Most callers that each get their own TigerBeetle client. A client has only one request in flight.

If there are more callers, they all share one client, which batches their requests.
"""
RESULT: Final = np.dtype([("timestamp", "<u8"), ("status", "<u4"), ("reserved", "<u4")])
FLAGS: Final = {
    Kind.POST: tb.TransferFlags.NONE,
    Kind.RESERVE: tb.TransferFlags.PENDING,
    Kind.COMMIT: tb.TransferFlags.POST_PENDING_TRANSFER,
}
_CODE_SHIFT: Final = 32
_FLAGS_SHIFT: Final = 48
_HIGH_HALF: Final = np.uint64(0xFFFF_FFFF << 32)


def to_tigerbeetle_records(words: Words) -> Words:
    """Convert `n` packed transfers of the same kind to TigerBeetle's record layout. Both arrays hold 64-bit words and
    have shape (n, 16).

    The id, accounts, amount and original transfer are at the same offsets. They are followed by three user-data words
    (the last has the timeout in its upper half), a word with ledger, code and flags, and the timestamp that the server
    assigns.
    """
    records = words.copy()
    records[:, 10:16] = 0
    records[:, 13] = words[:, 14] & _HIGH_HALF
    flags = FLAGS[Kind(int(extract_kinds(words[:1, 15])[0]))]
    records[:, 14] = LEDGER | CODE << _CODE_SHIFT | int(flags) << _FLAGS_SHIFT
    return records


class _Structure(ctypes.Structure):
    """A ctypes structure that passes a whole batch through the client as if it were a single item."""

    @classmethod
    def from_param(cls, packed: bytes) -> _Structure:
        """Copy a packed batch into the structure."""
        return cls.from_buffer_copy(packed)

    def to_python(self) -> bytes:
        """Return the packed results as bytes."""
        return bytes(self)


@cache
def raw_bytes_type(size: int) -> type[_Structure]:
    """Return a ctypes structure type of `size` raw bytes."""
    return type("Whole", (_Structure,), {"_fields_": [("bytes", ctypes.c_uint8 * size)]})


class TigerBeetlePeer:
    """Calls a TigerBeetle cluster at the given addresses."""

    def __init__(self, addresses: str) -> None:
        self._addresses = addresses

    def prepare_call(self, words: Words) -> Call:
        """Convert the engine's packed transfers into TigerBeetle's packed records, or into a `tb.Transfer` if there is
        only one transfer.
        """
        records = to_tigerbeetle_records(words)
        if len(words) > 1:
            return records.tobytes()
        row = words[0]
        return tb.Transfer(
            id=_id_as_int(row[0:2]),
            debit_account_id=_id_as_int(row[2:4]),
            credit_account_id=_id_as_int(row[4:6]),
            amount=int(row[6]),
            ledger=LEDGER,
            code=CODE,
        )

    @asynccontextmanager
    async def callers(self, count: int) -> AsyncIterator[Sequence[Poster]]:
        """Connect one client per caller, or one shared client if there are more than `BATCH_CALLERS_MAX` callers."""
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(tb.ClientAsync(CLUSTER, self._addresses))
                for _ in range(count if count <= BATCH_CALLERS_MAX else 1)
            ]
            yield [_create_poster(clients[caller_index % len(clients)]) for caller_index in range(count)]

    @contextmanager
    def blocking_caller(self) -> Iterator[BlockingPoster]:
        """Connect a blocking client."""
        with tb.ClientSync(CLUSTER, self._addresses) as client:

            def post(call: tb.Transfer) -> None:
                _require_posted(client.create_transfers([call]))

            yield post

    async def create_accounts(self, ids: Ids) -> None:
        """Create the accounts, waiting for the cluster to start if necessary."""
        accounts = [tb.Account(id=_id_as_int(row), ledger=LEDGER, code=CODE) for row in ids]
        async with asyncio.timeout(DEADLINE_S), tb.ClientAsync(CLUSTER, self._addresses) as client:
            for start in range(0, len(accounts), ACCOUNTS_PER_CALL):
                results = await client.create_accounts(accounts[start : start + ACCOUNTS_PER_CALL])
                if any(result.status != tb.CreateAccountStatus.CREATED for result in results):
                    raise RuntimeError(f"an account was not created: {results[0]}")

    async def balances(self, ids: Ids) -> npt.NDArray[np.int64]:
        """Read the net balances in the order of `ids`."""
        net_balances: list[int] = []
        async with asyncio.timeout(DEADLINE_S), tb.ClientAsync(CLUSTER, self._addresses) as client:
            for start in range(0, len(ids), ACCOUNTS_PER_CALL):
                accounts = await client.lookup_accounts(
                    [_id_as_int(row) for row in ids[start : start + ACCOUNTS_PER_CALL]]
                )
                net_balances += [account.credits_posted - account.debits_posted for account in accounts]
        return np.array(net_balances, np.int64)


def _id_as_int(id_words: npt.NDArray[np.uint64]) -> int:
    return int.from_bytes(id_words.tobytes(), "little")


def _create_poster(client: tb.ClientAsync) -> Poster:
    async def post(call: Call) -> None:
        if isinstance(call, tb.Transfer):
            return _require_posted(await client.create_transfers([call]))
        transfers = len(call) // RECORD_BYTES
        results = raw_bytes_type(transfers * RESULT.itemsize)
        (packed_results,) = await client._submit(
            tb.Operation.CREATE_TRANSFERS, [call], raw_bytes_type(len(call)), results
        )
        return require_created(packed_results)

    return post


def require_created(packed: bytes) -> None:
    """Raise `NotPosted` unless every result of a batch has the status CREATED."""
    statuses = np.frombuffer(packed, RESULT)["status"]
    if (statuses != tb.CreateTransferStatus.CREATED).any():
        raise NotPosted(f"statuses {np.unique(statuses).tolist()}")


def _require_posted(results: Sequence[tb.CreateTransferResult]) -> None:
    if [result.status for result in results] != [tb.CreateTransferStatus.CREATED]:
        raise NotPosted(str(results))


@contextmanager
def run_tigerbeetle(binary: Path, folder: Path) -> Iterator[Servers]:
    """Format and run three new replicas."""
    addresses = ",".join(f"{LOOPBACK}:{port}" for port in find_free_ports(REPLICAS))
    with ExitStack() as stack:
        pids = {}
        for replica_index in range(REPLICAS):
            data = folder / f"{CLUSTER}_{replica_index}.tigerbeetle"
            _format(binary, data, replica_index)
            output = stack.enter_context((folder / f"{replica_index}.txt").open("wb"))
            command = [str(binary), "start", f"--addresses={addresses}", str(data)]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            stack.callback(stop, process)
            pids[f"replica {replica_index + 1}"] = process.pid
        yield Servers(TigerBeetlePeer(addresses), pids, folder)


def _format(binary: Path, data: Path, number: int) -> None:
    options = [f"--cluster={CLUSTER}", f"--replica={number}", f"--replica-count={REPLICAS}"]
    process = subprocess.run([binary, "format", *options, data], capture_output=True, check=False, timeout=DEADLINE_S)
    if process.returncode:
        raise RuntimeError(f"{binary} did not format a data file: {process.stderr.decode(errors='replace')[-2000:]}")
