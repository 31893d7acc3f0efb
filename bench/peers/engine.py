"""This engine: a cluster that `posting-engine up` starts, or one that runs already; callers use the Python client."""

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import grpc
import numpy as np
import numpy.typing as npt

from apps.common.connection import Server
from bench.bulk import balances, create_accounts, open_stub
from bench.cluster import BenchCluster, running_cluster
from bench.peers.peer import DEADLINE_S, LEDGER, BlockingPoster, Call, Ids, NotPosted, Peer, Poster
from bench.usage import FamilyUsage, family_usage
from engine.core.batch_io import RESULT
from engine.core.records import Words
from postingengine import AsyncClient, Client
from postingengine.certificates import credentials_of
from postingengine.results import TOOK_EFFECT_MAX, Result
from postingengine.v1 import posting_service_pb2, posting_service_pb2_grpc, transfer_pb2, types_pb2

ANSWER_S_MAX: Final = 10.0


class Certificates(NamedTuple):
    """Files that a secure cluster wants to see."""

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None


class Single(NamedTuple):
    """One transfer, as a service has it."""

    id: bytes
    debit: bytes
    credit: bytes
    amount: int


class EnginePeer:
    """The engine behind a router's address."""

    def __init__(self, address: str, certificates: Certificates | None = None) -> None:
        self._address, self._certificates = address, certificates

    def _credentials(self) -> grpc.ChannelCredentials | None:
        """Read them where they are used: gRPC's own object cannot go to another process."""
        return None if self._certificates is None else credentials_of(*self._certificates)

    def prepared(self, words: Words) -> Call:
        """Return packed records, or one transfer."""
        if len(words) > 1:
            return words.tobytes()
        row = words[0]
        return Single(row[0:2].tobytes(), row[2:4].tobytes(), row[4:6].tobytes(), int(row[6]))

    @asynccontextmanager
    async def callers(self, count: int) -> AsyncIterator[Sequence[Poster]]:
        """Let all callers share one client, as it is meant."""
        async with AsyncClient(self._address, credentials=self._credentials(), timeout_s=DEADLINE_S) as client:

            async def post(call: Call) -> None:
                if isinstance(call, Single):
                    return _require(await client.post(call.debit, call.credit, call.amount, ledger=LEDGER, id=call.id))
                results = await client.post_batch(call)
                outcomes = np.frombuffer(results.packed, RESULT)["outcome"]
                if outcomes.min() == 0 or outcomes.max() > TOOK_EFFECT_MAX:
                    raise NotPosted(f"outcomes {np.unique(outcomes).tolist()}, {len(results.faults)} faults")
                return None

            yield [post] * count

    @contextmanager
    def blocking_caller(self) -> Iterator[BlockingPoster]:
        """Connect a blocking client."""
        with Client(self._address, credentials=self._credentials(), timeout_s=DEADLINE_S) as client:

            def post(call: Single) -> None:
                _require(client.post(call.debit, call.credit, call.amount, ledger=LEDGER, id=call.id))

            yield post

    async def create_accounts(self, ids: Ids) -> None:
        """Create them; raises RuntimeError if one is there already."""
        channel, stub = open_stub(self._address, self._credentials())
        async with channel:
            await create_accounts(stub, ids, ledger=LEDGER)

    async def balances(self, ids: Ids) -> npt.NDArray[np.int64]:
        """Read them, linearizable."""
        channel, stub = open_stub(self._address, self._credentials())
        async with channel:
            return await balances(stub, ids)


class StandardGrpcPeer(EnginePeer):
    """The same engine, called as any language would: by code that gRPC generates from the proto."""

    @contextmanager
    def blocking_caller(self) -> Iterator[BlockingPoster]:
        """Open a channel and post by the generated stub."""
        shown = self._credentials()
        opened = grpc.insecure_channel(self._address) if shown is None else grpc.secure_channel(self._address, shown)
        with opened as channel:
            stub = posting_service_pb2_grpc.PostingServiceStub(channel)

            def post(call: Single) -> None:
                transfer = transfer_pb2.Transfer(
                    id=call.id,
                    debit_account=call.debit,
                    credit_account=call.credit,
                    amount=types_pb2.Uint128(low=call.amount),
                    ledger=LEDGER,
                    kind=transfer_pb2.TRANSFER_KIND_POST,
                )
                request = posting_service_pb2.PostTransfersRequest(transfers=[transfer])
                answer = stub.PostTransfers(request, timeout=DEADLINE_S)
                if not answer.results or not 1 <= answer.results[0].outcome <= TOOK_EFFECT_MAX:
                    raise NotPosted(str(answer))

            yield post


def _require(result: Result) -> None:
    if not result.posted:
        raise NotPosted(f"a transfer ended as {result.outcome.name}")


class EngineServers:
    """A cluster that was started for the benchmark."""

    def __init__(self, cluster: BenchCluster, peer: Peer) -> None:
        self._cluster, self.peer = cluster, peer

    def usage(self) -> Mapping[str, FamilyUsage]:
        """Return it for each replica and router."""
        cluster = self._cluster
        named = {f"replica {number}": pid for number, pid in enumerate(cluster.node_pids, 1)}
        named |= {f"router {number}": pid for number, pid in enumerate(cluster.router_pids, 1)}
        return {name: family_usage(pid) for name, pid in named.items()}

    def data_bytes(self) -> int:
        """Sum all replicas' folders."""
        return self._cluster.data_bytes()


class Engine:
    """One group of three replicas and a router."""

    def __init__(self, callers: type[EnginePeer] = EnginePeer) -> None:
        self._callers = callers

    @contextmanager
    def running(self, folder: Path) -> Iterator[EngineServers]:
        """Start it by the product's own command."""
        with running_cluster(folder, replicas=3) as cluster:
            yield EngineServers(cluster, self._callers(cluster.router))


def require_server(address: str, certificates: Certificates | None) -> None:
    """Raise `EngineStopped`, which says what to do, unless a cluster with the ledger of the benchmarks answers."""
    credentials = None if certificates is None else credentials_of(*certificates)
    with Server(address, ANSWER_S_MAX, credentials) as server:
        server.ledger(str(LEDGER))


class RunningEngine:
    """A cluster that runs already, of which only the address is known: what it uses, and on which disks, is not."""

    def __init__(self, address: str, certificates: Certificates | None, callers: type[EnginePeer] = EnginePeer) -> None:
        self.peer: Peer = callers(address, certificates)

    @contextmanager
    def running(self, folder: Path) -> Iterator["RunningEngine"]:
        """Leave it running."""
        yield self

    def usage(self) -> Mapping[str, FamilyUsage]:
        """Know nothing."""
        return {}

    def data_bytes(self) -> None:
        """Know nothing."""
