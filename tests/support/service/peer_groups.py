"""Two real groups without a router, and the steps that tests send to them."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec

from engine.commit_driver.steps import StepRequestOptions, send_steps
from engine.config import ClusterConfig, GroupConfig, ReplicaConfig
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.runs.request import RunRequest, encode_runs
from engine.core.cross_group.runs.results import RunResults, decode_results
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import build_steps
from engine.core.cross_group.step_responses import read_states
from engine.core.formats.record_objects import NO_ID, RECORD_STRUCT
from engine.core.formats.records import Kind
from engine.peer.v1.peer_service_pb2 import StepRequest, StepResponse
from engine.rpc.groups.group_client import GroupClient
from engine.rpc.tcp_transport.frames import STEP
from postingengine.v1.admin_service_pb2 import AuditRequest, ListOpenRequest
from postingengine.v1.posting_service_pb2 import GetAccountsRequest
from postingengine.v1.types_pb2 import Consistency
from tests.support.clusters.placement import accounts_of
from tests.support.clusters.running_node import WAIT_S_MAX, Node, cluster, running_node
from tests.support.ports import free_address

GROUPS = 2
NEVER_MS = 3_600_000
EPOCH = 1


def two_groups(folder: Path, **limits: int) -> ClusterConfig:
    """Return the configuration of two groups with one replica each."""
    one = cluster(folder, **limits)
    other = ReplicaConfig(id="a", peer=free_address(), grpc=free_address(), folder=str(folder / "other"))
    return msgspec.structs.replace(one, groups=(one.groups[0], GroupConfig(group=1, replicas=(other,))))


async def send_runs(client: GroupClient, cluster_id: str, runs: RunRequest, epoch: int) -> RunResults:
    """Send runs and settlements in a plain Step request, as a router of the previous release does."""
    payload = encode_runs(runs.runs, len(runs.rows), runs.settlements)
    request = StepRequest(
        cluster_id=cluster_id, group=client.group, placement_epoch=epoch, rows=runs.rows.tobytes(), steps=payload
    )
    response = await client.call(STEP, request.SerializeToString(), time.monotonic() + 30)
    return decode_results(StepResponse.FromString(response).answers, len(runs.rows))


class Groups:
    """Two running nodes, with helpers that send them cross-group transaction steps."""

    def __init__(self, config: ClusterConfig, nodes: list[Node]) -> None:
        self.config, self.nodes = config, nodes
        self.clients = [GroupClient(group, [node.address]) for group, node in enumerate(nodes)]
        self.debit, self.credit = accounts_of(config, 0, 1)[0], accounts_of(config, 1, 1)[0]

    async def open_accounts(self) -> None:
        await self.nodes[0].make_accounts(self.debit)
        await self.nodes[1].make_accounts(self.credit)

    def chain(
        self,
        number: int,
        kind: Kind = Kind.POST,
        timeout_s: int = 0,
        credit: bytes = b"",
        followed: bytes = NO_ID,
    ) -> PlannedTransaction:
        name = (1_000_000 + number).to_bytes(16, "big")
        accounts = self.debit, credit or self.credit
        row = RECORD_STRUCT.pack(name, *accounts, 5, 0, followed, NO_ID, 0, 0, 1, timeout_s, 0, int(kind), 0, 0, 0)
        return build_transaction(row, TransactionPlan((LegGroups(0, 1),), 1))

    async def send(self, group: int, *orders: StepCommand, **options: Any) -> list[TransactionState | None]:
        record = options.pop("record", None) or build_steps(orders)
        cluster_id, epoch = options.pop("cluster_id", self.config.cluster_id), options.pop("epoch", EPOCH)
        client = self.clients[options.pop("to", group)]
        sent_as = StepRequestOptions(options.pop("metadata", ()), epoch, **options)
        replies = await send_steps(client, cluster_id, record, sent_as, time.monotonic() + 10)
        return read_states(replies.answers, [order.transaction for order in orders], group)

    async def reserve(self, chain: PlannedTransaction) -> None:
        (logged,) = await self.send(0, StepCommand(Step.RESERVE, 0, chain))
        assert logged is not None
        assert logged.state is State.RESERVED

    async def states(self, chain: PlannedTransaction) -> list[State]:
        states = [(await self.send(group, StepCommand(Step.ASK, group, chain)))[0] for group in range(GROUPS)]
        return [State.NONE if logged is None else logged.state for logged in states]

    async def are(self, chain: PlannedTransaction, *states: State) -> bool:
        return await self.states(chain) == list(states)

    async def audits(self) -> list[Any]:
        return [(await node.admin.Audit(AuditRequest(), timeout=WAIT_S_MAX)).groups[0] for node in self.nodes]

    async def transits(self) -> list[dict[tuple[int, int], tuple[int, int]]]:
        """Return each group's transit balance and pending amount, keyed by (peer group, ledger)."""
        return [
            {(one.peer_group, one.ledger): (signed(one.balance), signed(one.pending)) for one in audit.transit_balances}
            for audit in await self.audits()
        ]

    async def open_pages(self, group: int, size: int) -> AsyncIterator[Any]:
        token = ""
        while True:
            request = ListOpenRequest(page_size=size, page_token=token)
            page = await self.nodes[group].admin.ListOpen(request, timeout=WAIT_S_MAX)
            yield page
            token = page.next_page_token
            if not token:
                return

    async def at_rest(self) -> bool:
        pages = [page for group in range(GROUPS) async for page in self.open_pages(group, size=100)]
        return not any(page.chains or page.reservations for page in pages)

    async def until(self, holds: Callable[[], Any], what: str) -> None:
        for _ in range(1200):
            if await holds():
                return
            await asyncio.sleep(0.025)
        raise AssertionError(f"not within 30 s: {what}")

    async def balance(self, group: int, account: bytes, consistency: Consistency | None = None) -> tuple[int, int]:
        request = GetAccountsRequest(ids=[account], consistency=consistency)
        answer = await self.nodes[group].posting.GetAccounts(request, timeout=WAIT_S_MAX)
        balances = answer.accounts[0].state.balances
        return balances.credits_posted.low - balances.debits_posted.low, balances.debits_reserved.low


@asynccontextmanager
async def running(folder: Path, clock_ns: Callable[[], int] = time.time_ns, **limits: int) -> AsyncIterator[Groups]:
    config = two_groups(folder, **limits)
    async with AsyncExitStack() as stack:
        starting = (running_node(config, group=group, clock_ns=clock_ns) for group in range(GROUPS))
        nodes = [await stack.enter_async_context(one) for one in starting]
        groups = Groups(config, nodes)
        await groups.open_accounts()
        yield groups
        for client in groups.clients:
            await client.close()


def signed(number: Any) -> int:
    bits: int = number.low | number.high << 64
    return bits - (bits >> 127 << 128)


async def log_index(groups: Groups, group: int) -> int:
    audit = await groups.nodes[group].admin.Audit(AuditRequest(), timeout=WAIT_S_MAX)
    return int(audit.groups[0].read_at.log_index)
