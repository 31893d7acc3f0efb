"""The one reader behind what operators ask: every group by itself, all at once, and none waits for another.

Who takes a partial answer need not wait for the dead (`A_PART_WILL_DO`). What is missing then is named.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

import grpc

from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason
from engine.rpc.group_client import GroupClient
from postingengine.v1 import admin_service_pb2 as messages
from postingengine.v1.day_report_pb2 import ReportDayRequest, ReportDayResponse
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest, SumEntriesResponse
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse, TransferAnswer
from router.fan_out import (
    A_PART_WILL_DO,
    ADMIN,
    POSTING,
    TO_THE_END,
    WHILE_LED,
    AskGroups,
    Caller,
    Patience,
    all_of,
    answers_of,
    by_one_placement,
)
from router.merge_responses import (
    Answered,
    add_decision,
    as_closed,
    ids_to_ask,
    joined_audits,
    joined_description,
    joined_heat,
    not_in_file,
    unreachable_group,
)
from router.replicas import SILENCE_S_MAX, Replicas, leads, now_s

IDS_A_CALL: Final = 1000
_NOT_OURS: Final = faults.invalid(Reason.PAGE_TOKEN_INVALID, "the page token is not one of this call's")


class Survey:
    """DescribeCluster, ListOpen, Audit and ReportHeat of a whole cluster; in routers, and where no router answers."""

    def __init__(
        self,
        clients: Mapping[int, GroupClient],
        replicas: Replicas,
        client_of: Callable[[int], GroupClient] | None = None,
        source_of: Callable[[int], int | None] = lambda _: None,
    ) -> None:
        """Ask these groups. replicas: remembers their answers; client_of: raises `CallFailed` for an unknown group;
        source_of: tells which group one came out of, or raises it."""
        self._clients, self._replicas, self._source_of = clients, replicas, source_of
        self.groups = AskGroups(client_of or self._client_in_file, replicas)

    @property
    def _groups(self) -> list[int]:
        """The groups that have accounts, ascending, or all of the file while nothing is known of them."""
        return sorted(self._replicas.placed.groups or self._clients)

    def _client_in_file(self, group: int) -> GroupClient:
        if group not in self._clients:
            raise CallFailed(not_in_file(group))
        return self._clients[group]

    async def describe(
        self, request: messages.DescribeClusterRequest, caller: Caller
    ) -> messages.DescribeClusterResponse:
        """Ask every replica about itself; one that does not answer is in the description with a fault.

        Raises `CallFailed` if none answers, unless a partial answer will do and one ever answered. Until then they get
        more time with each look: all may be slow. A group that shows no leader has the request's patience.
        """
        groups, look_s, until_s = sorted(self._clients), SILENCE_S_MAX, caller.answer_by_s
        patient_s = min(until_s, now_s() + request.patience_ms / 1000)

        async def look(group: int, least_s: float) -> dict[str, messages.DescribeClusterResponse | None]:
            said = await self._replicas.of_group(self._clients[group], least_s, until_s - now_s())
            if patient_s - now_s() <= least_s or any(leads(one, group, at) for at, one in said.items()):
                return said
            return await self._replicas.of_group(self._clients[group], patient_s - now_s())

        while True:
            began_s = now_s()
            look_s = min(look_s, max(0.0, until_s - began_s))
            found = await asyncio.gather(*(look(group, look_s) for group in groups))
            answers = [
                Answered(group, address, said, self._replicas.last(address))
                for group, of_group in zip(groups, found, strict=True)
                for address, said in of_group.items()
            ]
            if any(one.said or (request.return_partial_success and one.last) for one in answers):
                return joined_description(answers)
            is_nobody_there = look_s > SILENCE_S_MAX > now_s() - began_s
            if is_nobody_there or until_s - now_s() <= look_s:
                raise CallFailed(faults.unavailable(Reason.GROUP_UNREACHABLE, "no replica of any group can be reached"))
            look_s *= 2

    async def list_open(self, request: messages.ListOpenRequest, caller: Caller) -> messages.ListOpenResponse:
        """List group after group; the page token says which group comes next, and which were added behind it: the next
        router may not have heard of them."""
        chosen, (*heard, place) = list(dict.fromkeys(request.groups)), request.page_token.split(":")
        if not all(one.isdecimal() for one in heard):
            raise CallFailed(_NOT_OURS)
        group, token = await self._place_of(place, chosen, caller)

        def part(_: int) -> bytes:
            asked = messages.ListOpenRequest(groups=[group], page_size=request.page_size, page_token=token)
            return asked.SerializeToString()

        found = (await self._each("ListOpen", [group], part, caller, _patience(request)))[group]
        if isinstance(found, bytes):
            answer = messages.ListOpenResponse.FromString(found)
        elif request.return_partial_success and found.code != faults.INVALID_ARGUMENT:
            answer = messages.ListOpenResponse(unreachable=self._unreachable({group: found}))
        else:
            raise CallFailed(found)
        if request.return_partial_success:
            await self._add_states(answer.chains, caller)
        groups = chosen or sorted({group, *self._groups, *map(int, heard)})
        if place := self._next_token(group, groups, answer.next_page_token):
            behind = () if chosen else (one for one in groups if one > int(place.partition("/")[0]))
            added = (one for one in behind if one not in self._clients or self._source_of(one) is not None)
            answer.next_page_token = ":".join((*map(str, added), place))
        return answer

    async def audit(self, request: messages.AuditRequest, caller: Caller) -> messages.AuditResponse:
        """Ask each group's leader."""

        def part(group: int) -> bytes:
            return messages.AuditRequest(groups=[group]).SerializeToString()

        found = await self._each("Audit", request.groups, part, caller, _patience(request))
        return joined_audits(found, self._unreachable(found))

    async def report_heat(self, request: messages.ReportHeatRequest, caller: Caller) -> messages.ReportHeatResponse:
        """Ask each group's leader."""
        count = request.accounts_per_group

        def part(group: int) -> bytes:
            return messages.ReportHeatRequest(groups=[group], accounts_per_group=count).SerializeToString()

        found = await self._each("ReportHeat", request.groups, part, caller, _patience(request))
        return joined_heat(found, self._unreachable(found))

    async def report_day(self, request: ReportDayRequest, caller: Caller) -> ReportDayResponse:
        """Ask each group's leader; raises `CallFailed` if one does not answer: half a report is none."""

        def part(group: int) -> bytes:
            asked = ReportDayRequest(date=request.date, known_at=request.known_at, groups=[group])
            return asked.SerializeToString()

        found = await self._each("ReportDay", request.groups, part, caller, WHILE_LED, with_heirs=True)
        failed = {group: one for group, one in found.items() if isinstance(one, Fault)}
        if failed:  # who is silent, rather than who waits for that one
            raise CallFailed(min(failed.items(), key=lambda one: one[1].group != one[0])[1])
        parts = [one for _, one in sorted(found.items()) if isinstance(one, bytes)]
        days = [day for one in parts for day in ReportDayResponse.FromString(one).groups]
        as_closed(days, self._source_of)
        return ReportDayResponse(groups=[one for one in days if not request.groups or one.group in request.groups])

    async def sum_entries(self, request: SumEntriesRequest, caller: Caller) -> SumEntriesResponse:
        """Ask group after group, as `list_open` does; raises `CallFailed` if one does not answer, or if accounts have
        moved since the first page: then sums would have them twice."""
        epoch, _, place = request.page_token.rpartition(":")
        chosen = sorted(set(request.groups))
        group, token = await self._place_of(place, chosen, caller)

        def part(_: int) -> bytes:
            asked = SumEntriesRequest()
            asked.CopyFrom(request)
            asked.groups[:], asked.page_token = [group], token
            return asked.SerializeToString()

        found = all_of(await self._each("SumEntries", [group], part, caller, WHILE_LED))[group]
        now = self._replicas.placed.epoch
        if epoch not in ("", str(now)):  # asked again as it is, it would be refused for ever
            message = "accounts have moved since the first page: begin again without page_token"
            raise CallFailed(faults.invalid(Reason.PAGE_TOKEN_INVALID, message, field="page_token"))
        answer = SumEntriesResponse.FromString(found)
        following = self._next_token(group, chosen, answer.next_page_token)
        answer.next_page_token = f"{now}:{following}" if following else ""
        return answer

    async def ask(
        self, group: int, method: str, request: bytes, caller: Caller, patience: Patience = WHILE_LED
    ) -> bytes | Fault:
        """Return what a group's leader answers, or why it does not."""
        try:
            return await self.groups.ask(group, method, request, caller, patience)
        except CallFailed as failed:
            return failed.fault

    async def _each(
        self,
        rpc: str,
        asked: Sequence[int],
        part: Callable[[int], bytes],
        caller: Caller,
        patience: Patience,
        *,
        with_heirs: bool = False,
    ) -> dict[int, bytes | Fault]:
        """Ask groups by one placement, or their parts would not add up. Return each one's answer, or why none came.
        with_heirs: also those that came out of them by that placement."""

        async def ask() -> dict[int, bytes | Fault]:
            groups, epoch = list(dict.fromkeys(asked)) or self._groups, self._replicas.placed.epoch
            for group in self._groups if with_heirs else ():  # ascending, as they came
                groups += [group] * (group not in groups and self._source_of(group) in groups)
            placed = caller.by_placement(epoch)
            found = await answers_of(
                {group: self.groups.ask(group, ADMIN + rpc, part(group), placed, patience) for group in groups}
            )
            if epoch != self._replicas.placed.epoch:
                raise CallFailed(faults.stale_placement("accounts have moved while groups were asked: ask again"))
            return found

        learn = partial(self._learn, caller)
        return await by_one_placement(ask, lambda: self._replicas.placed.epoch, learn, caller.answer_by_s)

    async def _learn(self, caller: Caller, group: int | None) -> None:
        """Have a group tell of its placement; it has just answered, however slowly."""
        client = self.groups.client_of(self._groups[0] if group is None else group)
        with contextlib.suppress(grpc.aio.AioRpcError):
            await self._replicas.ask(client, client.leader, max(0.0, caller.answer_by_s - now_s()) / 2)

    async def _place_of(self, token: str, chosen: Sequence[int], caller: Caller) -> tuple[int, str]:
        """Return the group that a page token names, and its own token; raises `CallFailed`. Without chosen groups it
        may be one that only another router has heard of."""
        at, _, rest = token.partition("/")
        if at.isdecimal() and not chosen and int(at) in self._clients.keys() - self._groups:
            await self._learn(caller, int(at))
        groups = chosen or self._groups
        if at and (not at.isdecimal() or int(at) not in groups):
            raise CallFailed(_NOT_OURS)
        return int(at) if at else groups[0], rest

    def _next_token(self, group: int, chosen: Sequence[int], token: str) -> str:
        """Return where to go on, by the groups as they are now: one may have come while this was asked."""
        if token:
            return f"{group}/{token}"
        groups = chosen or sorted({group, *self._groups})
        rest = groups[groups.index(group) + 1 :]
        return f"{rest[0]}/" if rest else ""

    async def _add_states(self, chains: Iterable[messages.OpenChain], caller: Caller) -> None:
        """Ask the coordinators of open chains what became of them; a coordinator that is silent leaves that open."""
        by_decider: dict[int, list[messages.OpenChain]] = {}
        for chain in chains:
            by_decider.setdefault(chain.decider, []).append(chain)
        await asyncio.gather(*(self._add_states_of(decider, own, caller) for decider, own in by_decider.items()))

    async def _add_states_of(self, decider: int, chains: Sequence[messages.OpenChain], caller: Caller) -> None:
        ids = [one for chain in chains for one in ids_to_ask(chain)]
        answers: dict[bytes, TransferAnswer] = {}
        for first in range(0, len(ids), IDS_A_CALL):
            asked = ids[first : first + IDS_A_CALL]
            request = GetTransfersRequest(ids=asked).SerializeToString()
            found = await self.ask(decider, POSTING + "GetTransfers", request, caller, A_PART_WILL_DO)
            if isinstance(found, Fault):
                return
            answers |= dict(zip(asked, GetTransfersResponse.FromString(found).transfers, strict=True))
        for chain in chains:
            add_decision(chain, answers)

    def _unreachable(self, found: Mapping[int, bytes | Fault]) -> list[messages.UnreachableGroup]:
        """Name the groups that gave no answer, but for those that there are not."""
        known = {group: client.addresses for group, client in self._clients.items()}
        known = dict.fromkeys(self._replicas.placed.groups, ()) | known
        return [
            unreachable_group(group, fault, {one: self._replicas.last(one) for one in known[group]})
            for group, fault in found.items()
            if isinstance(fault, Fault) and group in known
        ]


def _patience(request: messages.ListOpenRequest | messages.AuditRequest | messages.ReportHeatRequest) -> Patience:
    return A_PART_WILL_DO if request.return_partial_success else TO_THE_END
