"""Adapter for this engine in the comparison benchmark, on a new or an already running cluster."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import grpc
import numpy as np
import numpy.typing as npt

from bench.accounts import CODE, create_accounts
from bench.cluster import running_cluster
from bench.harness.balances import Ids, read_balances
from bench.harness.batches import extract_outcomes
from bench.harness.local_cluster import BenchCluster
from bench.harness.usage import ProcessTreeUsage, read_tree_usage
from bench.peers.peer import DEADLINE_S, LEDGER, BlockingPoster, Call, Certificates, NotPosted, Peer, Poster
from engine.core.formats.records import Words
from operations.common.connection import Server
from postingengine import Account, AsyncClient, Client
from postingengine.certificates import credentials_of
from postingengine.results import TOOK_EFFECT_MAX, Result

RESPONSE_S_MAX: Final = 10.0


class SingleTransfer(NamedTuple):
    """The fields of one transfer, as a service would pass them to the client."""

    id: bytes
    debit: bytes
    credit: bytes
    amount: int


class EnginePeer:
    """Calls the engine through a router with the Python client."""

    def __init__(self, address: str, certificates: Certificates | None = None) -> None:
        self._address, self._certificates = address, certificates

    def _credentials(self) -> grpc.ChannelCredentials | None:
        """Load the credentials on demand, because gRPC credential objects cannot be sent to another process."""
        return None if self._certificates is None else credentials_of(*self._certificates)

    def prepare_call(self, words: Words) -> Call:
        """Convert packed transfers into one request for the client: their bytes, or a `SingleTransfer` if there is only
        one transfer.
        """
        if len(words) > 1:
            return words.tobytes()
        row = words[0]
        return SingleTransfer(row[0:2].tobytes(), row[2:4].tobytes(), row[4:6].tobytes(), int(row[6]))

    @asynccontextmanager
    async def callers(self, count: int) -> AsyncIterator[Sequence[Poster]]:
        """Yield `count` callers that share one client, which is the intended usage."""
        ca, cert, key = self._certificates or Certificates()
        async with AsyncClient(self._address, ca=ca, cert=cert, key=key, timeout_s=DEADLINE_S) as client:

            async def post(call: Call) -> None:
                if isinstance(call, SingleTransfer):
                    return _require_posted(
                        await client.post(call.debit, call.credit, call.amount, ledger=LEDGER, id=call.id)
                    )
                results = await client.post_batch(call)
                outcomes = extract_outcomes(results)
                if outcomes.min() == 0 or outcomes.max() > TOOK_EFFECT_MAX:
                    raise NotPosted(f"outcomes {np.unique(outcomes).tolist()}, {len(results.faults)} faults")
                return None

            yield [post] * count

    @contextmanager
    def blocking_caller(self) -> Iterator[BlockingPoster]:
        """Connect a blocking client."""
        ca, cert, key = self._certificates or Certificates()
        with Client(self._address, ca=ca, cert=cert, key=key, timeout_s=DEADLINE_S) as client:

            def post(call: SingleTransfer) -> None:
                _require_posted(client.post(call.debit, call.credit, call.amount, ledger=LEDGER, id=call.id))

            yield post

    async def create_accounts(self, ids: Ids) -> None:
        """Create the accounts. Raise RuntimeError if any account is not created."""
        async with AsyncClient(self._address, credentials=self._credentials(), timeout_s=DEADLINE_S) as client:
            await create_accounts(client, (Account(row.tobytes(), LEDGER, CODE) for row in ids))

    async def balances(self, ids: Ids) -> npt.NDArray[np.int64]:
        """Read the net balances with linearizable reads."""
        with Client(self._address, credentials=self._credentials(), timeout_s=DEADLINE_S) as client:
            return (await asyncio.to_thread(read_balances, client, ids))[:, 0]


def _require_posted(result: Result) -> None:
    if not result.posted:
        raise NotPosted(f"a transfer ended as {result.outcome.name}")


class EngineServers:
    """A cluster that was started for the benchmark."""

    def __init__(self, cluster: BenchCluster, peer: Peer) -> None:
        self._cluster, self.peer = cluster, peer

    def usage(self) -> Mapping[str, ProcessTreeUsage]:
        """Return the resource usage of each replica and router."""
        cluster = self._cluster
        pids_by_name = {f"replica {process_number}": pid for process_number, pid in enumerate(cluster.node_pids, 1)}
        pids_by_name |= {f"router {process_number}": pid for process_number, pid in enumerate(cluster.router_pids, 1)}
        return {name: read_tree_usage(pid) for name, pid in pids_by_name.items()}

    def data_bytes(self) -> int:
        """Return the disk space used by all replicas."""
        return self._cluster.data_bytes()


class EngineSystem:
    """Starts this engine as one group of three replicas and a router."""

    @contextmanager
    def running(self, folder: Path) -> Iterator[EngineServers]:
        """Run the cluster with `posting-engine up` for the duration of the block."""
        with running_cluster(folder, replicas=3) as cluster:
            yield EngineServers(cluster, EnginePeer(cluster.router))


def require_server(address: str, certificates: Certificates | None) -> None:
    """Raise `EngineStopped` with advice unless the cluster responds and has the benchmark's ledger."""
    credentials = None if certificates is None else credentials_of(*certificates)
    with Server(address, RESPONSE_S_MAX, credentials) as server:
        server.ledger(str(LEDGER))


class RunningEngine:
    """An existing cluster that is known only by its address, so its resource usage cannot be measured."""

    def __init__(self, address: str, certificates: Certificates | None) -> None:
        self.peer: Peer = EnginePeer(address, certificates)

    @contextmanager
    def running(self, folder: Path) -> Iterator[RunningEngine]:
        """Yield this object without starting or stopping anything."""
        yield self

    def usage(self) -> Mapping[str, ProcessTreeUsage]:
        """Return no usage, because the servers' processes are unknown."""
        return {}

    def data_bytes(self) -> None:
        """Return None, because the servers' data folders are unknown."""
