"""Adapter for this engine in the comparison benchmark, on a new or an already running cluster."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bench.accounts import CODE, LEDGER, create_accounts
from bench.cluster import running_cluster
from bench.harness.balances import Ids, read_balances
from bench.harness.batches import extract_outcomes
from bench.harness.local_cluster import BenchCluster
from bench.peers.peer import DEADLINE_S, BlockingPoster, Call, Certificates, NotPosted, Poster, Servers
from engine.config import SecurityConfig
from engine.core.formats.records import Words
from engine.rpc.tls.certificates import AUTHORITY_FILE, certificate_paths
from operations.common.cluster_file import load_folder_config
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

    def _connect[C: (Client, AsyncClient)](self, client_type: type[C]) -> C:
        """Create a client from the paths, because gRPC credential objects cannot be sent to another process."""
        ca, cert, key = self._certificates or Certificates()
        return client_type(self._address, ca=ca, cert=cert, key=key, timeout_s=DEADLINE_S)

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
        async with self._connect(AsyncClient) as client:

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
        with self._connect(Client) as client:

            def post(call: SingleTransfer) -> None:
                _require_posted(client.post(call.debit, call.credit, call.amount, ledger=LEDGER, id=call.id))

            yield post

    async def create_accounts(self, ids: Ids) -> None:
        """Create the accounts. Raise RuntimeError if any account is not created."""
        async with self._connect(AsyncClient) as client:
            await create_accounts(client, (Account(row.tobytes(), LEDGER, CODE) for row in ids))

    async def balances(self, ids: Ids) -> npt.NDArray[np.int64]:
        """Read the net balances with linearizable reads."""
        with self._connect(Client) as client:
            return (await asyncio.to_thread(read_balances, client, ids))[:, 0]


def _require_posted(result: Result) -> None:
    if not result.posted:
        raise NotPosted(f"a transfer ended as {result.outcome.name}")


def describe_servers(cluster: BenchCluster, certificates: Certificates | None = None) -> Servers:
    """Return the replicas and routers of a cluster that was started for the benchmark."""
    pids = {f"replica {number}": pid for number, pid in enumerate(cluster.node_pids, 1)}
    pids |= {f"router {number}": pid for number, pid in enumerate(cluster.router_pids, 1)}
    return Servers(EnginePeer(cluster.router, certificates), pids, cluster.folder)


def find_certificates(cluster: BenchCluster, name: str) -> Certificates | None:
    """Return the TLS files of a process or client of the cluster, or None if the cluster does not use TLS."""
    security = load_folder_config(cluster.folder).security
    if not isinstance(security, SecurityConfig):
        return None
    return Certificates(Path(security.folder) / AUTHORITY_FILE, *certificate_paths(Path(security.folder), name))


@contextmanager
def run_engine(folder: Path) -> Iterator[Servers]:
    """Run this engine as one group of three replicas and a router."""
    with running_cluster(folder, replicas=3) as cluster:
        yield describe_servers(cluster)


def require_server(address: str, certificates: Certificates | None) -> None:
    """Raise `EngineStopped` with advice unless the cluster responds and has the benchmark's ledger."""
    credentials = None if certificates is None else credentials_of(*certificates)
    with Server(address, RESPONSE_S_MAX, credentials) as server:
        server.ledger(str(LEDGER))
