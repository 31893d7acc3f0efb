"""Reads cluster-wide status and reports for operators, querying all groups concurrently.

A request that allows partial results does not wait for unavailable groups (`ALLOW_PARTIAL`), and its response lists the
groups that are missing.
"""

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from itertools import batched
from typing import Final

import grpc

from engine.reading.split_advice import withdraw_advice_for_tested_codes
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason
from engine.rpc.groups.group_client import GroupClient
from postingengine.v1 import admin_service_pb2 as messages
from postingengine.v1.day_report_pb2 import ReportDayRequest, ReportDayResponse
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest, SumEntriesResponse
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse, TransferAnswer
from router.admin.merge_responses import (
    ReplicaStatus,
    add_decision,
    fold_added_groups,
    group_not_configured_fault,
    ids_to_look_up,
    merge_descriptions,
    unreachable_group,
)
from router.admin.replicas import REPLICA_TIMEOUT_S, ReplicaStatusCache, includes_leader, now_s
from router.reading.fan_out import (
    ADMIN_METHOD_PREFIX,
    ALLOW_PARTIAL,
    WAIT_WHILE_LED,
    CallerContext,
    GroupFanOut,
    WaitPolicy,
    choose_wait,
    gather_responses,
    require_all,
    result_or_fault,
    retry_on_placement_change,
    separate_faults,
)

IDS_PER_CALL_MAX: Final = 1000
_PartialQuery = messages.ListOpenRequest | messages.AuditRequest | messages.ReportHeatRequest
_GroupQuery = _PartialQuery | ReportDayRequest | SumEntriesRequest
_INVALID_PAGE_TOKEN: Final = faults.invalid(
    Reason.PAGE_TOKEN_INVALID, "the page token was not issued for this request; start again without page_token"
)


class ClusterStatusReader:
    """Serves DescribeCluster, ListOpen, Audit, ReportHeat, ReportDay and SumEntries for the whole cluster.

    Routers use this class, and so does the command line if no router responds.
    """

    def __init__(
        self,
        clients: Mapping[int, GroupClient],
        replicas: ReplicaStatusCache,
        client_of: Callable[[int], GroupClient] | None = None,
        source_of: Callable[[int], int | None] = lambda _: None,
    ) -> None:
        """Create a reader for the groups in `clients`. `replicas` caches the replicas' status.

        `client_of` returns a group's client, and `source_of` returns the source group of an added group. Both raise
        `CallFailed` for an unknown group.
        """
        self._clients, self._replicas, self._source_of = clients, replicas, source_of
        self.fan_out = GroupFanOut(client_of or self._configured_client, replicas)

    @property
    def _groups(self) -> list[int]:
        """The groups that own accounts, in ascending order, or all configured groups until a replica has reported which
        do.
        """
        return sorted(self._replicas.newest_placement.groups or self._clients)

    def _configured_client(self, group: int) -> GroupClient:
        if group not in self._clients:
            raise CallFailed(group_not_configured_fault(group))
        return self._clients[group]

    async def describe(
        self, request: messages.DescribeClusterRequest, caller: CallerContext
    ) -> messages.DescribeClusterResponse:
        """Query every replica and merge their reports. A replica that does not respond is listed with a fault.

        If no replica responds, the query is repeated with a doubled timeout, because all of them may be slow. A group
        without a visible leader gets the request's `patience_ms`. Raises `CallFailed` if no replica responds in time,
        unless partial results are allowed and an earlier report is cached.
        """
        groups, timeout_s, until_s = sorted(self._clients), REPLICA_TIMEOUT_S, caller.group_deadline_s
        leader_wait_until_s = min(until_s, now_s() + request.patience_ms / 1000)

        async def query_group(group: int, timeout_s_min: float) -> dict[str, messages.DescribeClusterResponse | None]:
            description = await self._replicas.describe_group(self._clients[group], timeout_s_min, until_s - now_s())
            if leader_wait_until_s - now_s() <= timeout_s_min or includes_leader(group, description):
                return description
            return await self._replicas.describe_group(self._clients[group], leader_wait_until_s - now_s())

        while True:
            started_s = now_s()
            timeout_s = min(timeout_s, max(0.0, until_s - started_s))
            results = await asyncio.gather(*(query_group(group, timeout_s) for group in groups))
            statuses = [
                ReplicaStatus(group, address, description, self._replicas.last_report(address))
                for group, group_descriptions in zip(groups, results, strict=True)
                for address, description in group_descriptions.items()
            ]
            if any(
                status.description or (request.return_partial_success and status.last_report) for status in statuses
            ):
                return merge_descriptions(statuses)
            all_refused = timeout_s > REPLICA_TIMEOUT_S > now_s() - started_s
            if all_refused or until_s - now_s() <= timeout_s:
                raise CallFailed(
                    faults.unavailable(
                        Reason.GROUP_UNREACHABLE,
                        "no replica of any group can be reached: start the nodes, or check cluster.yml",
                    )
                )
            timeout_s *= 2

    async def list_open(self, request: messages.ListOpenRequest, caller: CallerContext) -> messages.ListOpenResponse:
        """List open cross-group transactions, one group after another.

        The page token names the next group and any added groups after it, because the router that serves the next page
        may not know them yet.
        """
        chosen_groups, (*added_in_token, position) = list(dict.fromkeys(request.groups)), request.page_token.split(":")
        groups_in_token = set(map(_parse_group_number, added_in_token))
        group, token = await self._parse_page_token(position, chosen_groups, caller)
        query = messages.ListOpenRequest(
            groups=[group],
            page_size=request.page_size,
            page_token=token,
            visible_ledgers=request.visible_ledgers,
            only_reservations=request.only_reservations,
        )
        result = (await self._call_each_group("ListOpen", query, caller, choose_wait(request)))[group]
        if isinstance(result, bytes):
            response = messages.ListOpenResponse.FromString(result)
        elif request.return_partial_success and result.code != faults.INVALID_ARGUMENT:
            response = messages.ListOpenResponse(unreachable=self._describe_unreachable({group: result}))
        else:
            raise CallFailed(result)
        if request.return_partial_success:
            coordinators = dict.fromkeys(transaction.decider for transaction in response.chains)
            await asyncio.gather(*(self._add_decisions(number, response.chains, caller) for number in coordinators))
        groups = chosen_groups or sorted({group, *self._groups, *groups_in_token})
        if position := self._next_token(group, groups, response.next_page_token):
            later_groups = [] if chosen_groups else groups[groups.index(int(position.partition("/")[0])) + 1 :]
            added_groups = (
                later for later in later_groups if later not in self._clients or self._source_of(later) is not None
            )
            response.next_page_token = ":".join((*map(str, added_groups), position))
        return response

    async def audit(self, request: messages.AuditRequest, caller: CallerContext) -> messages.AuditResponse:
        """Collect an audit from each group's leader. A group that fails is included with its fault."""
        query = messages.AuditRequest(groups=request.groups)
        results = await self._call_each_group("Audit", query, caller, choose_wait(request))
        response = messages.AuditResponse(unreachable=self._describe_unreachable(results))
        for group, result in results.items():
            if isinstance(result, bytes):
                response.groups.extend(messages.AuditResponse.FromString(result).groups)
            else:
                response.groups.add(fault=faults.fault_to_status(result)).read_at.group = group
        return response

    async def report_heat(
        self, request: messages.ReportHeatRequest, caller: CallerContext
    ) -> messages.ReportHeatResponse:
        """Collect each leader's hot-account statistics. A group that fails is included with its fault."""
        query = messages.ReportHeatRequest(
            groups=request.groups, accounts_per_group=request.accounts_per_group, only_unsplit=request.only_unsplit
        )
        results = await self._call_each_group("ReportHeat", query, caller, choose_wait(request))
        response = messages.ReportHeatResponse(unreachable=self._describe_unreachable(results))
        for group, result in results.items():
            if isinstance(result, bytes):
                response.groups.extend(messages.ReportHeatResponse.FromString(result).groups)
            else:
                response.groups.add(group=group, fault=faults.fault_to_status(result))
        withdraw_advice_for_tested_codes(response.groups)
        return response

    async def report_day(self, request: ReportDayRequest, caller: CallerContext) -> ReportDayResponse:
        """Collect a business day's report from each group's leader.

        Raises `CallFailed` if any group fails, because a partial report would be misleading.
        """
        query = ReportDayRequest(date=request.date, known_at=request.known_at, groups=request.groups)
        results = await self._call_each_group("ReportDay", query, caller, WAIT_WHILE_LED)
        serialized_reports, fault_by_group = separate_faults(dict(sorted(results.items())))
        if fault_by_group:  # Prefer the fault of the unavailable group to that of a group waiting for it.
            raise CallFailed(min(fault_by_group.items(), key=lambda failure: failure[1].group != failure[0])[1])
        days = [day for data in serialized_reports for day in ReportDayResponse.FromString(data).groups]
        fold_added_groups(days, self._source_of)
        return ReportDayResponse(groups=[day for day in days if not request.groups or day.group in request.groups])

    async def sum_entries(self, request: SumEntriesRequest, caller: CallerContext) -> SumEntriesResponse:
        """Return one page of account entry totals (SumEntries), going through the groups one after another.

        Raises `CallFailed` if a group does not respond. It also does so if accounts have moved since the first page,
        because they could be counted twice.
        """
        epoch, _, position = request.page_token.rpartition(":")
        chosen_groups = sorted(set(request.groups))
        group, token = await self._parse_page_token(position, chosen_groups, caller)
        query = deepcopy(request)
        query.groups[:], query.page_token = [group], token
        data = require_all(await self._call_each_group("SumEntries", query, caller, WAIT_WHILE_LED))[group]
        current_epoch = self._replicas.newest_placement.epoch
        if epoch not in ("", str(current_epoch)):  # Not retryable, because this token can never become valid.
            message = "accounts have moved since the first page: begin again without page_token"
            raise CallFailed(faults.invalid(Reason.PAGE_TOKEN_INVALID, message, field="page_token"))
        response = SumEntriesResponse.FromString(data)
        next_token = self._next_token(group, chosen_groups, response.next_page_token)
        response.next_page_token = f"{current_epoch}:{next_token}" if next_token else ""
        return response

    async def _call_each_group(
        self, rpc: str, query: _GroupQuery, caller: CallerContext, wait_policy: WaitPolicy
    ) -> dict[int, bytes | Fault]:
        """Send a query to the leader of each group that it names, or of all groups, and return each response or fault.

        The calls are repeated if accounts move between groups meanwhile, so the results add up. For ReportDay,
        groups that were split off from the requested groups are called too.
        """

        def call_leader(group: int, epoch: int) -> Awaitable[bytes]:
            group_request = deepcopy(query)
            group_request.groups[:] = [group]
            method, request = ADMIN_METHOD_PREFIX + rpc, group_request.SerializeToString()
            return self.fan_out.call_leader(group, method, request, caller.with_placement_epoch(epoch), wait_policy)

        async def call_leaders() -> dict[int, bytes | Fault]:
            groups, epoch = list(dict.fromkeys(query.groups)) or self._groups, self._replicas.newest_placement.epoch
            for group in self._groups if rpc == "ReportDay" else ():  # Ascending order is the order of creation.
                groups += [group] * (group not in groups and self._source_of(group) in groups)
            results = await gather_responses({group: call_leader(group, epoch) for group in groups})
            if epoch != self._replicas.newest_placement.epoch:
                raise CallFailed(
                    faults.stale_placement(
                        "accounts moved to another group while the groups were being read; retry the request"
                    )
                )
            return results

        refresh = partial(self._refresh_placement, caller)
        return await retry_on_placement_change(
            call_leaders, lambda: self._replicas.newest_placement.epoch, refresh, caller.group_deadline_s
        )

    async def _refresh_placement(self, caller: CallerContext, group: int | None) -> None:
        """Fetch the current assignment of accounts to groups from a group that has just responded.

        The group gets half of the remaining time.
        """
        client = self.fan_out.client_of(self._groups[0] if group is None else group)
        with contextlib.suppress(grpc.aio.AioRpcError):
            await self._replicas.fetch_description(
                client, client.leader, max(0.0, caller.group_deadline_s - now_s()) / 2
            )

    async def _parse_page_token(self, token: str, chosen: Sequence[int], caller: CallerContext) -> tuple[int, str]:
        """Return the group that a page token names, and that group's own token. Raises `CallFailed` for an invalid
        token.

        Unless the request selects groups, the token may name a new group that only another router knew.
        """
        group_text, _, group_token = token.partition("/")
        group = _parse_group_number(group_text) if group_text else (chosen or self._groups)[0]
        if not chosen and group in self._clients.keys() - self._groups:
            await self._refresh_placement(caller, group)
        if group not in (chosen or self._groups):
            raise CallFailed(_INVALID_PAGE_TOKEN)
        return group, group_token

    def _next_token(self, group: int, chosen: Sequence[int], token: str) -> str:
        """Return the token for the next page, using the current groups because a group may have been added
        meanwhile.
        """
        if token:
            return f"{group}/{token}"
        groups = chosen or sorted({group, *self._groups})
        later_groups = groups[groups.index(group) + 1 :]
        return f"{later_groups[0]}/" if later_groups else ""

    async def _add_decisions(
        self, coordinator: int, all_transactions: Sequence[messages.OpenChain], caller: CallerContext
    ) -> None:
        """Fill in the decisions of one coordinator's open transactions, unless that coordinator is unresponsive."""
        transactions = [transaction for transaction in all_transactions if transaction.decider == coordinator]
        ids = [transfer_id for transaction in transactions for transfer_id in ids_to_look_up(transaction)]
        responses, call_group = dict[bytes, TransferAnswer](), self.fan_out.bind_caller(caller, ALLOW_PARTIAL)
        for chunk in batched(ids, IDS_PER_CALL_MAX, strict=False):
            lookup = call_group("GetTransfers", coordinator, GetTransfersRequest(ids=chunk), GetTransfersResponse)
            result = await result_or_fault(lookup)
            if isinstance(result, Fault):
                return
            responses |= dict(zip(chunk, result.transfers, strict=True))
        for transaction in transactions:
            add_decision(transaction, responses)

    def _describe_unreachable(self, results: Mapping[int, bytes | Fault]) -> list[messages.UnreachableGroup]:
        """Describe the groups that failed to respond, omitting group numbers that do not exist."""
        addresses = {group: client.addresses for group, client in self._clients.items()}
        addresses = dict.fromkeys(self._replicas.newest_placement.groups, ()) | addresses
        return [
            unreachable_group(
                group, fault, {address: self._replicas.last_report(address) for address in addresses[group]}
            )
            for group, fault in results.items()
            if isinstance(fault, Fault) and group in addresses
        ]


def _parse_group_number(text: str) -> int:
    """Return a group number from a page token. Raises `CallFailed` if the text is not such a number."""
    if re.fullmatch("[0-9]{1,4}", text) is None:
        raise CallFailed(_INVALID_PAGE_TOKEN)
    return int(text)
