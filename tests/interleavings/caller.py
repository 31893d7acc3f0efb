"""A caller that uses only the public API, and retries each request through alternating routers until it is final."""

import asyncio
from itertools import count
from typing import Any, Final

import grpc

from chaos.generator.operations import Expire, Merge
from engine.core.outcomes import Outcome
from engine.rpc.faults import fault_from_rpc_error
from postingengine import wire
from postingengine.v1 import admin_service_pb2, posting_service_pb2, statement_pb2, transfer_pb2
from tests.equality.acts import Batch, Grow, Open, Opening, Read, Split, Statement, Transfer, Update, Wait
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Cluster
from tests.equality.orders import is_invalid
from tests.equality.play import ASKED, Player, id_of, name_of, number, outcome_of, transfers_of
from tests.interleavings.history import FAULT, History, Item, Request, Step
from tests.interleavings.model import NOT_FOUND, POSTED, REFUSED, format_entries, summarize
from tests.interleavings.scenario import Command, Until

ATTEMPT_TIMEOUT_S: Final = 3.0
RETRY_PAUSE_S: Final = 0.1
GIVE_UP_S: Final = 45.0
"""How long a caller retries. This outlasts the 30 seconds after which a group aborts a stuck transaction."""
FINAL_FAULTS: Final = frozenset(
    {
        "ACCOUNT_CLOSED",
        "ACCOUNT_NOT_FOUND",
        "ACCOUNT_SPLIT_ALREADY",
        "BALANCING_OUT_OF_REACH",
        "TRANSFER_NOT_FOUND",
    }
)
"""The faults, besides those of invalid requests, after which a caller does not retry."""


def items_of(command: Command) -> list[Item]:
    """Return the parts of a command that the model can check."""
    if isinstance(command, Batch):
        return list(command.chains)
    return [command] if isinstance(command, Opening | Update | Expire | Read | Transfer | Statement) else []


def _is_final(response: str) -> bool:
    return not response.startswith(FAULT) or is_invalid(response) or response.removeprefix(FAULT) in FINAL_FAULTS


class Caller(Player):
    """Sends requests and records their responses in a history."""

    def __init__(self, cluster: Cluster, history: History) -> None:
        super().__init__(cluster)
        self._history, self._patience_s = history, ATTEMPT_TIMEOUT_S

    async def complete(self, request: Request, may_retry: asyncio.Event | None = None) -> None:
        """Send a request until each item has a final response. Retries wait for `may_retry`."""
        loop, command, router = self.cluster.loop, request.operation.command, request.operation.router
        for attempt in count(1):
            responses = await self.attempt(command, router, attempt)
            self._record(request, responses)
            request.end_s, request.last_response = loop.time(), " ; ".join(responses)
            # A merge may fail for as long as a reservation is open, so it gets one attempt.
            request.is_finished = isinstance(command, Merge) or all(map(_is_final, responses))
            if request.is_finished or loop.time() > max(request.start_s, request.calm_s) + GIVE_UP_S:
                return
            if may_retry is not None:
                await may_retry.wait()
            await asyncio.sleep(RETRY_PAUSE_S * min(attempt, 10))
            router = OTHER_ROUTER if router == ROUTER else ROUTER

    async def attempt(self, command: Command, router: str, attempt: int = 1) -> list[str]:
        """Send a command once, and return one response per item, or a single response if it has no items."""
        ASKED.set(router)
        try:
            if isinstance(command, Batch):
                return await self._post_batch(command, attempt)
            return [await self._send(command, attempt)]
        except grpc.aio.AioRpcError as error:
            fault = fault_from_rpc_error(error)
            return [f"{FAULT}{fault.reason if fault else error.code().name}"] * max(1, len(items_of(command)))

    def _record(self, request: Request, responses: list[str]) -> None:
        recorded = {step.index: step for step in request.steps}
        for index, (item, response) in enumerate(zip(items_of(request.operation.command), responses, strict=False)):
            step = recorded.get(index)
            if step is None and _is_final(response):
                recorded[index] = Step(request, index, item, response, self.cluster.loop.time())
            elif step is not None and step.response.startswith(FAULT) and not response.startswith(FAULT):
                step.response, step.end_s = response, self.cluster.loop.time()
            elif step is not None and not response.startswith(FAULT) and response != step.response:
                self._history.errors.append(("outcome changed", f"`{step}` got {step.response}, and then {response}"))
        request.steps = [recorded[index] for index in sorted(recorded)]

    async def _send(self, command: Command, attempt: int) -> str:
        if isinstance(command, Until | Wait):
            now_s = self.cluster.loop.time()
            await self.cluster.wait_until(command.time_s if isinstance(command, Until) else now_s + command.seconds)
        elif isinstance(command, Grow):
            return await self._add_group()
        elif isinstance(command, Split):
            # While a group is being added, the caller cannot know whether the router already counts it.
            buckets = len(self.cluster.begun) if attempt % 3 else len(self.cluster.nodes)
            split = admin_service_pb2.SplitAccountRequest(account=id_of(command.name), buckets=buckets)
            await self._administer("SplitAccount", split)
        elif isinstance(command, Merge):
            await self._administer("MergeAccount", admin_service_pb2.MergeAccountRequest(account=id_of(command.name)))
        elif isinstance(command, Opening | Update | Expire | Read | Transfer | Statement | Open):
            return await self._answer(command)
        else:
            raise ValueError(f"the checker does not support this command: {command}")
        return ""

    async def _administer(self, rpc: str, request: Any) -> None:
        response_type = getattr(admin_service_pb2, f"{rpc}Response")
        await self.cluster.call(rpc, request, response_type, ATTEMPT_TIMEOUT_S, ASKED.get())

    async def _add_group(self) -> str:
        for node in self.cluster.new[:1]:
            if node.takes:
                node.take = lambda: None  # An earlier attempt has started the cutover.
            node.takes = True  # A restarted process resumes the cutover by itself.
        try:
            await self.cluster.grow()
        except AssertionError:
            return f"{FAULT}the new group has no accounts"
        return ""

    async def _post_batch(self, batch: Batch, attempt: int) -> list[str]:
        rows = [row for chain in batch.chains for row in transfers_of(chain)]
        request = posting_service_pb2.PostTransfersRequest(transfers=rows, attempt=attempt)
        results = iter((await self._call(wire.POST_TRANSFERS, request)).results)
        responses = []
        for chain in batch.chains:
            outcomes = [outcome_of(next(results)) for _ in chain]
            faults = [outcome for outcome in outcomes if outcome.startswith(FAULT)]
            responses.append(faults[0] if faults else summarize(outcomes))
        return responses

    async def _open_holds(self, act: Open) -> str:
        """Return the ids of the open cross-group transactions, including those that move money between buckets."""
        pages = self._pages(act, "ListOpen", admin_service_pb2.ListOpenRequest(), admin_service_pb2.ListOpenResponse)
        return " ".join(sorted({repr(chain.id.rstrip(b"\0")) async for page in pages for chain in page.chains}))

    async def _transfer(self, act: Transfer) -> str:
        request = posting_service_pb2.GetTransfersRequest(ids=[id_of(act.id)])
        result = (await self._call(wire.GET_TRANSFERS, request)).transfers[0]
        if fault := self._fault(result):
            return fault
        if result.stored.chain_state == transfer_pb2.CHAIN_STATE_OPEN:
            return NOT_FOUND  # An undecided transfer has not taken effect yet.
        if result.stored.outcome == Outcome.POSTED:
            is_release = result.stored.transfer.kind == transfer_pb2.TRANSFER_KIND_RELEASE
            return f"{POSTED} {0 if is_release else number(result.stored.moved)}"
        is_reason_hidden = not result.stored.outcome or act.id in self._linked_ids()
        return REFUSED if is_reason_hidden else Outcome(result.stored.outcome).name

    def _linked_ids(self) -> set[str]:
        batches = (command for command in self._history.scenario.commands() if isinstance(command, Batch))
        return {leg.id for batch in batches for chain in batch.chains if len(chain) > 1 for leg in chain}

    async def _statement(self, act: Statement) -> str:
        request = posting_service_pb2.ListEntriesRequest(account=id_of(act.name))
        entries = []
        async for page in self._pages(act, wire.LIST_ENTRIES, request, posting_service_pb2.ListEntriesResponse):
            for entry in page.entries:
                sign = -1 if entry.side == statement_pb2.ENTRY_SIDE_DEBIT else 1
                entries.append((name_of(entry.transfer_id), sign * number(entry.amount)))
        return format_entries(entries)
