"""Serves the router's reads and account commands.

A request about an account goes to the account's home group. A lookup by transfer id goes to all groups, unless
`short_lookups` can tell which group has decided the transfer.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import cached_property, partial
from typing import Final

from google.protobuf.message import Message
from google.rpc.status_pb2 import Status

from engine.config import LimitsConfig
from engine.core.bounds import ID_BYTES
from engine.pacing.backoff import Backoff
from engine.reading.home_records import denies_split, is_complete_account
from engine.reading.large_responses import append_with_yields
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason
from engine.rpc.groups.near_replicas import reading_from_leaders
from engine.rpc.read_batches.queue import LOOKUPS, PAGES, Read, ReadQueue, ReadResult
from postingengine.v1 import account_pb2
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.posting_service_pb2 import (
    GetBalanceAtRequest,
    ListEntriesRequest,
)
from postingengine.v1.types_pb2 import Consistency
from router.admin.merge_responses import outdated_coordinators
from router.directory import ClusterDirectory
from router.reading.fan_out import (
    MOVED_REASONS,
    POSTING_METHOD_PREFIX,
    WAIT_UNTIL_DEADLINE,
    CallerContext,
    CallGroup,
    GroupFanOut,
    WaitPolicy,
    call_groups,
    gather_responses,
    result_or_fault,
    separate_faults,
)
from router.reading.read_batches import BatchRouter, GroupRequest
from router.reading.short_lookups import ShortLookups
from router.reading.transfer_batches import (
    GroupResults,
    TransferBatch,
    is_from_one_instant,
    merge_transfers,
)
from router.request_context import Handler, MessageHandler, build_handlers
from router.split.balance_batches import SplitBalanceBatch, can_share_snapshot
from router.split.buckets import BucketManager
from router.split.partial_reads import PartialBucketReader, suggest_partial_read
from router.split.reads import BucketReading, SplitAccountReader, is_bucket, items_needing_snapshot
from router.split.splitting import SplitAccountUpdater

REQUEST_ITEMS_MAX: Final = 8190
UNDECIDED_S_MAX: Final = 1.0
"""How long GetTransfers waits for a transfer that is still undecided."""
UNDECIDED_PAUSE_S: Final = 0.004
"""The first pause before an undecided transfer is read again. The pause doubles after each read."""
LOOKUP_READS_MIN: Final = 4
"""The number of reads after which a lookup may fail because no two of them agree."""
_TRANSFERS_KEEP_CHANGING: Final = faults.unavailable(
    Reason.MOMENT_UNKNOWN, "these transfers kept changing while their groups were read: retry, or look up fewer ids"
)
READ_BARRIER_REQUEST: Final = api.GetTransfersRequest(ids=[bytes(15) + b"\1"])
"""A dummy linearizable read that returns a group's current time after it has applied every committed record."""
HistoryRequest = ListEntriesRequest | GetBalanceAtRequest
AccountCommandResponse = api.CreateAccountsResponse | api.UpdateAccountsResponse
SendAccountCommand = Callable[[int, Sequence[int]], Awaitable[Sequence[account_pb2.AccountResult | Fault]]]
"""A function that sends some items of a CreateAccounts or UpdateAccounts call to a group and returns their results.

It raises `CallFailed`.
"""


class ReadHandlers:
    """Serves PostingService's account commands, lookups by id, statements and past balances."""

    def __init__(self, directory: ClusterDirectory, limits: LimitsConfig, buckets: BucketManager) -> None:
        """Create the handlers for the groups in `directory`."""
        self._directory, self._limits, self._buckets = directory, limits, buckets
        self._updates = SplitAccountUpdater(directory, buckets)
        self.split_reader = SplitAccountReader(buckets, lambda: directory.groups)
        self.batches = BatchRouter(directory, limits)
        self.fan_out = GroupFanOut(directory.client, directory.replicas)

    @cached_property
    def lookups(self) -> ReadQueue:
        """The queue of GetTransfers."""
        return self.batches.build_queue(api.GetTransfersRequest, self._route_transfers, LOOKUPS)

    def handlers(self) -> dict[str, Handler]:
        """Return the request handlers by RPC name."""
        by_name: dict[str, MessageHandler] = {
            "CreateAccounts": self.create_accounts,
            "UpdateAccounts": self.update_accounts,
            "ListLedgers": partial(self._forward_to_any_group, "ListLedgers"),
            "MakeIds": partial(self._forward_to_any_group, "MakeIds"),
        }
        return {
            **build_handlers(by_name, self._limits, self._directory),
            "GetTransfers": self.lookups,
            "GetAccounts": self.batches.build_queue(api.GetAccountsRequest, self._route_accounts, LOOKUPS),
            "ListEntries": self.batches.build_queue(
                ListEntriesRequest, partial(self._route_history, "ListEntries"), PAGES
            ),
            "GetBalanceAt": self.batches.build_queue(
                GetBalanceAtRequest, partial(self._route_history, "GetBalanceAt"), LOOKUPS
            ),
        }

    async def create_accounts(
        self, query: api.CreateAccountsRequest, caller: CallerContext
    ) -> api.CreateAccountsResponse:
        """Serve CreateAccounts by creating each account in its home group."""
        response, caller = api.CreateAccountsResponse(), caller.with_placement_epoch(self._directory.placement.epoch)

        async def create(group: int, items: Sequence[int]) -> Sequence[account_pb2.AccountResult]:
            group_request = query
            if len(items) < len(query.accounts):
                group_request = type(query)(accounts=[query.accounts[item] for item in items], attempt=query.attempt)
            return await self._send_account_command("CreateAccounts", group, group_request, response, caller)

        response.results.extend(await self._run_account_command([account.id for account in query.accounts], create))
        return response

    async def update_accounts(
        self, query: api.UpdateAccountsRequest, caller: CallerContext
    ) -> api.UpdateAccountsResponse:
        """Serve UpdateAccounts in each account's home group, and copy the updates of split accounts to their
        buckets.
        """
        response, caller = api.UpdateAccountsResponse(), caller.with_placement_epoch(self._directory.placement.epoch)
        # Without this entry, a replica of 0.5.0 rejects every update of a frozen account that omits `frozen`.
        caller = caller._replace(metadata=(*caller.metadata, ("forwards-unfreeze", "yes")))

        async def update(group: int, items: Sequence[int]) -> Sequence[account_pb2.AccountResult | Fault]:
            async def send(updates: Sequence[account_pb2.AccountUpdate]) -> Sequence[account_pb2.AccountResult]:
                group_request = type(query)(updates=updates, attempt=query.attempt)
                return await self._send_account_command("UpdateAccounts", group, group_request, response, caller)

            return await self._updates.update([query.updates[item] for item in items], send, caller.deadline_s)

        response.results.extend(
            await self._run_account_command([account_update.account for account_update in query.updates], update)
        )
        return response

    def _route_accounts(self, reads: list[Read], queries: list[api.GetAccountsRequest]) -> None:
        """Serve a batch of GetAccounts. A read leaves the batch if it must combine the responses of several groups."""
        placement, split_map = self._directory.placement, self._buckets.map
        id_lists = [query.ids[: REQUEST_ITEMS_MAX + 1] for query in queries]
        all_ids = [account for ids in id_lists for account in ids]
        is_single = placement.single_group is not None
        homes = placement.groups * len(all_ids) if is_single else placement.groups_of_ids(all_ids).tolist()
        requests_by_group, end = defaultdict[int, list[GroupRequest]](list), 0
        split_reads = list[tuple[Read, bytes]]()
        for read, query, ids in zip(reads, queries, id_lists, strict=True):
            start, end = end, end + len(ids)
            if len(ids) <= REQUEST_ITEMS_MAX and len(set(homes[start:end])) == 1 and split_map.has_none_of(ids):
                requests_by_group[homes[start]].append((read, read.request, query))
            elif can_share_snapshot(query):
                split_reads.append((read, ids[0]))
            else:
                self.batches.continue_alone(read, partial(self.combine_accounts, query))
        for group, requests in requests_by_group.items():
            self.batches.send("GetAccounts", group, requests, self._finish_accounts, metadata=())
        if split_reads:
            SplitBalanceBatch(self._directory, self.batches, self.split_reader, self.combine_accounts).start(
                split_reads
            )

    def _finish_accounts(self, read: Read, query: api.GetAccountsRequest, result: ReadResult) -> None:
        """Pass on a home group's result, unless an account has moved or was split without this router's knowledge."""
        if isinstance(result, Fault):
            is_complete = result.reason not in MOVED_REASONS
        else:
            is_complete = all(map(is_complete_account, api.GetAccountsResponse.FromString(result).accounts[:]))
        if is_complete:
            read.finish(result)
        else:
            self.batches.continue_alone(read, partial(self.combine_accounts, query))

    async def combine_accounts(self, query: api.GetAccountsRequest, caller: CallerContext) -> api.GetAccountsResponse:
        """Read accounts from several groups. A linearizable read returns one snapshot if all groups respond.

        The buckets of the accounts in the split map are read concurrently with the home groups, to save a round trip.
        """
        _check_item_count(query.ids)
        if query.return_partial_success and query.consistency.HasField("stale"):
            return api.GetAccountsResponse(accounts=await self._read_reachable_buckets(query, caller))
        early_read, is_stale = None, query.consistency.HasField("stale")
        if split_accounts := [account for account in query.ids if self.is_in_split_map(account)]:
            call_group, deadline_s = self.bind_caller(caller), caller.deadline_s
            early_read = asyncio.create_task(
                self.split_reader.read_buckets(query, split_accounts, call_group, deadline_s)
            )
        try:
            responses = await self._read_accounts(query, caller, early_read)
        except CallFailed as error:
            if is_stale and split_accounts:
                raise CallFailed(suggest_partial_read(error.fault)) from error
            raise
        finally:
            if early_read is not None:
                early_read.cancel()
        for account, response in zip(query.ids, responses, strict=True) if is_stale else ():
            is_failed_split = response.HasField("fault") and self.is_in_split_map(account)
            if is_failed_split and (fault := faults.fault_from_status(response.fault)):
                response.fault.CopyFrom(faults.fault_to_status(suggest_partial_read(fault)))
        return api.GetAccountsResponse(accounts=responses)

    async def _read_reachable_buckets(
        self, query: api.GetAccountsRequest, caller: CallerContext
    ) -> list[account_pb2.AccountAnswer]:
        """Return the response for each account. A split account needs its home group only if the map omits it."""
        split = {item: account for item, account in enumerate(query.ids) if self.is_in_split_map(account)}
        responses, _ = await self._read_at_homes(query, caller, split)
        split |= {item: query.ids[item] for item, response in enumerate(responses) if is_bucket(response)}
        reader = PartialBucketReader(self._buckets, self.bind_caller, caller)
        combined = await reader.read(split, self._directory.groups) if split else {}
        return [combined.get(item, response) for item, response in enumerate(responses)]

    async def _read_at_homes(
        self, query: api.GetAccountsRequest, caller: CallerContext, skipped_items: Container[int] = ()
    ) -> tuple[list[account_pb2.AccountAnswer], bool]:
        """Return each account's response from its home group, and whether all of those groups have responded."""
        call_group, items_by_group = self.fan_out.bind_caller(caller), self._items_by_group(query.ids)
        if skipped_items:
            items_by_group = {
                group: remaining_items
                for group, items in items_by_group.items()
                if (remaining_items := [item for item in items if item not in skipped_items])
            }
        if any(len(account) != ID_BYTES for account in query.ids):  # Let one group reject the whole request.
            items_by_group = {min(items_by_group): [*range(len(query.ids))]}

        async def read(group: int, items: Sequence[int]) -> Sequence[account_pb2.AccountAnswer]:
            group_request = type(query)(ids=[query.ids[item] for item in items], consistency=query.consistency)
            group_response = await call_group("GetAccounts", group, group_request, api.GetAccountsResponse)
            return [_raise_if_moved(account_response) for account_response in group_response.accounts]

        results = await gather_responses({group: read(group, items) for group, items in items_by_group.items()})
        responses: list[account_pb2.AccountAnswer] = [account_pb2.AccountAnswer()] * len(query.ids)
        for group, result in results.items():
            if isinstance(result, Fault) and (
                len(items_by_group[group]) == len(query.ids) or result.reason in MOVED_REASONS
            ):
                raise CallFailed(result)
            for index, item in enumerate(items_by_group[group]):
                responses[item] = _failed_account(result, item) if isinstance(result, Fault) else result[index]
        return responses, not separate_faults(results)[1]

    async def _read_accounts(
        self, query: api.GetAccountsRequest, caller: CallerContext, early_read: Awaitable[BucketReading] | None
    ) -> list[account_pb2.AccountAnswer]:
        """Return the response for each account. `early_read` must have been started under the current placement."""
        epoch = self._directory.placement.epoch
        responses, is_complete = await self._read_at_homes(query, caller)
        needs_snapshot = is_complete and query.consistency.WhichOneof("level") in (None, "linearizable")
        items = (
            items_needing_snapshot(responses)
            if needs_snapshot
            else [index for index, account_response in enumerate(responses) if is_bucket(account_response)]
        )
        if self._directory.placement.epoch != epoch:  # The early read may have missed a new group.
            early_read = None
        fault = await self.combine_into_snapshot(query, responses, items, caller, early_read=early_read)
        # Responses from different times would look like one snapshot, so the failed group's items get the fault.
        if fault is not None and all(responses[item].HasField("read_at") for item in items):
            for item in [item for item in items if responses[item].read_at.group == fault.group] or items:
                responses[item] = _failed_account(fault, item)
        return responses

    async def combine_into_snapshot(
        self,
        query: api.GetAccountsRequest,
        responses: list[account_pb2.AccountAnswer],
        items: Sequence[int],
        caller: CallerContext,
        wait_policy: WaitPolicy = WAIT_UNTIL_DEADLINE,
        *,
        early_read: Awaitable[BucketReading] | None = None,
    ) -> Fault | None:
        """Read the accounts at the indexes `items` again as one snapshot, with each split account's buckets combined.

        The results replace the entries in `responses`. If the read fails, the fault is returned. The fault also
        replaces the responses of split accounts, because a home group knows only its own bucket.
        """
        if not items:
            return None
        snapshot_request = api.GetAccountsRequest(
            ids=[query.ids[item] for item in items], consistency=query.consistency, with_buckets=query.with_buckets
        )
        call_group, deadline_s = self.bind_caller(caller, wait_policy), caller.deadline_s
        try:
            combined_responses = await self.split_reader.read_accounts(
                snapshot_request, [responses[item] for item in items], call_group, deadline_s, early_read
            )
        except CallFailed as error:
            if error.fault.reason in MOVED_REASONS:
                raise
            for item in (item for item in items if is_bucket(responses[item])):
                responses[item] = _failed_account(error.fault, item)
            return error.fault
        for item, response in zip(items, combined_responses, strict=True):
            responses[item] = _raise_if_moved(response)
        return None

    def _route_transfers(self, reads: list[Read], queries: list[api.GetTransfersRequest]) -> None:
        ShortLookups(self._directory, self.batches, self._search_all_groups).start(reads, queries, self._buckets.map)

    def _search_all_groups(self, reads: list[Read], queries: list[api.GetTransfersRequest]) -> None:
        TransferBatch(self.batches, self._directory.placement, self.get_transfers).start(reads, queries)

    async def get_transfers(
        self, query: api.GetTransfersRequest, caller: CallerContext, first_results: GroupResults | None = None
    ) -> api.GetTransfersResponse:
        """Look up transfers in every group, starting from `first_results` if the groups have already been queried.

        An undecided transfer is polled for up to `UNDECIDED_S_MAX`, because decisions normally take milliseconds.
        Transfers of several groups are read until two consecutive results are equal. All of those results were then
        true between the two reads (`test_lookup_of_several_ids_shows_one_instant`). Raises `CallFailed` if the results
        keep changing for that time and for `LOOKUP_READS_MIN` reads.
        """
        call_group = self.bind_caller(caller)
        _check_item_count(query.ids)
        loop, backoff = asyncio.get_running_loop(), Backoff(UNDECIDED_PAUSE_S)
        until_s = min(caller.deadline_s, loop.time() + UNDECIDED_S_MAX)
        if query.consistency.WhichOneof("level") == "stale":
            return await self.read_transfers(query, call_group, results=first_results)
        previous: api.GetTransfersResponse | None = None
        read_count = 0
        while True:
            started_s = loop.time()
            response, first_results = await self.read_transfers(query, call_group, results=first_results), None
            is_open = any(item.HasField("stored") and not item.stored.outcome for item in response.transfers)
            is_atomic = is_from_one_instant(response) or (
                previous is not None and previous.transfers == response.transfers
            )
            is_late, read_count = 2 * loop.time() - started_s + backoff.next_s >= until_s, read_count + 1
            if (is_atomic and (is_late or not is_open)) or (is_late and _has_unavailable_item(response)):
                return response
            if is_late and read_count >= LOOKUP_READS_MIN:
                raise CallFailed(_TRANSFERS_KEEP_CHANGING)
            if not is_late and (is_open or previous is not None):
                await asyncio.sleep(backoff.take_s())
            previous = response

    async def read_transfers(
        self,
        query: api.GetTransfersRequest,
        call_group: CallGroup,
        *,
        is_partial: bool = False,
        results: GroupResults | None = None,
    ) -> api.GetTransfersResponse:
        """Query all groups for transfers once, unless their `results` are given, and merge their records.

        A stored record takes precedence over "not found". An unresponsive group is not awaited if the coordinators have
        reported every outcome. In a stale read, an outcome from any group is enough. If `is_partial` is true or the
        read is stale, a transfer is returned even if an unresponsive group may know more.
        """
        is_stale = query.consistency.WhichOneof("level") == "stale"
        is_partial = is_partial or is_stale
        response_type, placement = api.GetTransfersResponse, self._directory.placement
        merge = partial(merge_transfers, placement=placement, is_partial=is_partial, is_stale=is_stale)
        if results is None:
            requests = {group: call_group("GetTransfers", group, query, response_type) for group in placement.groups}
            results = await gather_responses(requests, lambda results: all(merge(results)))
        if not is_partial:
            results = results | await call_groups(
                call_group, "GetTransfers", outdated_coordinators(results), query, response_type
            )
        responses, fault_by_group = separate_faults(results)
        if not responses:
            raise CallFailed(next(iter(fault_by_group.values())))
        merged_response = response_type(read_at=[point for response in responses for point in response.read_at])
        await append_with_yields(merged_response.transfers.append, filter(None, merge(results, is_final=True)))
        return merged_response

    def _route_history(self, rpc: str, reads: list[Read], queries: Sequence[HistoryRequest]) -> None:
        """Serve a batch of statements or past balances. The read of a split account leaves the batch."""
        requests = list[tuple[bytes, GroupRequest]]()
        for read, query in zip(reads, queries, strict=True):
            if self.is_in_split_map(query.account):
                self.batches.continue_alone(read, partial(self._read_history, rpc, query))
            else:
                requests.append((query.account, (read, read.request, query)))
        self.batches.send_to_homes(rpc, requests, partial(self._finish_history, rpc))

    def _finish_history(self, rpc: str, read: Read, query: HistoryRequest, result: ReadResult) -> None:
        """Pass on a home group's result, unless the account has moved or may be split."""
        if isinstance(result, Fault):
            is_complete = result.reason not in MOVED_REASONS and result.reason != Reason.PAGE_TOKEN_INVALID
        else:
            response_type = api.ListEntriesResponse if rpc == "ListEntries" else api.GetBalanceAtResponse
            is_complete = self._directory.placement.single_group is not None or denies_split(
                response_type.FromString(result)
            )
        if is_complete:
            read.finish(result)
        else:
            self.batches.continue_alone(read, partial(self._read_history, rpc, query))

    async def _read_history(self, rpc: str, query: HistoryRequest, caller: CallerContext) -> Message | bytes:
        """Serve a read of one account from its home group, or from all buckets if it is split.

        The split is checked after the read, because the account may be split during the read.
        """
        call_group = self.bind_caller(caller)
        if not self.is_in_split_map(query.account):
            placement, request = self._directory.placement, query.SerializeToString()
            group, routed = placement.home_group(query.account), caller.with_placement_epoch(placement.epoch)
            try:
                response = await self.fan_out.call_leader(group, POSTING_METHOD_PREFIX + rpc, request, routed)
            except CallFailed as error:  # The page token may be one for a split account.
                if error.fault.reason != Reason.PAGE_TOKEN_INVALID or not await self.is_split(
                    query.account, call_group
                ):
                    raise
            else:
                if not await self.is_split(query.account, call_group):
                    return response
        if isinstance(query, ListEntriesRequest):
            return await self.split_reader.list_entries(query, self.bind_caller(caller))
        return await self.split_reader.balance_at(query, self.bind_caller(caller))

    async def _forward_to_any_group(self, rpc: str, query: Message, caller: CallerContext) -> bytes:
        """Forward a request to any group, because all groups log the same settings."""
        groups, request = self._directory.placement.groups, query.SerializeToString()
        return await self.fan_out.call_any_group(groups, POSTING_METHOD_PREFIX + rpc, request, caller)

    def is_in_split_map(self, account: bytes) -> bool:
        """Return whether this router's cached map of split accounts lists the account."""
        return account in self._buckets.map

    async def is_split(self, account: bytes, call_group: CallGroup) -> bool:
        """Return whether an account was ever split.

        The home group is consulted, because the split map may be outdated.
        """
        if self._directory.placement.single_group is not None or self.is_in_split_map(account):
            return self.is_in_split_map(account)
        stale_consistency = Consistency(stale=Consistency.Stale())
        request = api.GetAccountsRequest(ids=[account], consistency=stale_consistency)
        group = self._directory.placement.home_group(account)
        try:
            with reading_from_leaders():
                response = await call_group("GetAccounts", group, request, api.GetAccountsResponse)
        except CallFailed as error:
            if error.fault.code == faults.INVALID_ARGUMENT:
                return False
            raise
        return is_bucket(response.accounts[0])

    def bind_caller(self, caller: CallerContext, wait_policy: WaitPolicy = WAIT_UNTIL_DEADLINE) -> CallGroup:
        """Return a function that calls groups on behalf of this request.

        A group rejects such a call if accounts have moved since the request was routed, so that the results are
        consistent.
        """
        return self.fan_out.bind_caller(caller.with_placement_epoch(self._directory.placement.epoch), wait_policy)

    def _items_by_group(self, ids: Sequence[bytes]) -> dict[int, list[int]]:
        """Map each home group to the indexes of its account ids. Raises `CallFailed` if there are too many ids.

        An empty request goes to the first group, which rejects it.
        """
        _check_item_count(ids)
        groups = self._directory.placement.groups_of_ids(ids)
        items_by_group = {group: (groups == group).nonzero()[0].tolist() for group in sorted(set(groups.tolist()))}
        return items_by_group or {self._directory.placement.groups[0]: []}

    async def _run_account_command(
        self, ids: Sequence[bytes], change: SendAccountCommand
    ) -> list[account_pb2.AccountResult]:
        """Send CreateAccounts or UpdateAccounts items to their home groups concurrently, and return the results in
        order.

        Raises `CallFailed` if the only group fails or if all groups report moved accounts. Otherwise faults are
        returned per item, because a group may have applied its items and a repeated request might misreport that.
        """
        items_by_group = self._items_by_group(ids)
        group_results = await asyncio.gather(
            *(result_or_fault(change(group, items)) for group, items in items_by_group.items())
        )
        group_faults = [result for result in group_results if isinstance(result, Fault)]
        if len(group_faults) == len(group_results) and (
            len(group_results) == 1 or all(result.reason in MOVED_REASONS for result in group_faults)
        ):
            raise CallFailed(group_faults[0])
        results = [account_pb2.AccountResult()] * len(ids)
        for items, result in zip(items_by_group.values(), group_results, strict=True):
            for index_in_group, item in enumerate(items):
                results[item] = _result_for_item(result if isinstance(result, Fault) else result[index_in_group], item)
        return results

    async def _send_account_command(
        self, rpc: str, group: int, request: Message, response: AccountCommandResponse, caller: CallerContext
    ) -> Sequence[account_pb2.AccountResult]:
        """Send an account command to one group, and add the group's log index to `response`. Raises `CallFailed`.

        If an earlier attempt got no response, item faults are marked as "outcome unknown".
        """
        data, follows_lost_attempt = await self._directory.client(group).request(
            POSTING_METHOD_PREFIX + rpc, request.SerializeToString(), caller.deadline_s, caller.metadata
        )
        group_response = type(response).FromString(data)
        response.log_indexes.extend(group_response.log_indexes)
        for result in group_response.results if follows_lost_attempt else ():
            if result.HasField("fault"):
                faults.mark_status_unknown(result.fault)
        return group_response.results


def _has_unavailable_item(response: api.GetTransfersResponse) -> bool:
    return any(item.HasField("fault") and item.fault.code != faults.NOT_FOUND for item in response.transfers)


def _item_status(fault: Fault, item: int) -> Status:
    return faults.fault_to_status(faults.with_item_index(fault, item))


def _failed_account(fault: Fault, item: int) -> account_pb2.AccountAnswer:
    return account_pb2.AccountAnswer(fault=_item_status(fault, item))


def _raise_if_moved(response: account_pb2.AccountAnswer) -> account_pb2.AccountAnswer:
    """Return `response`, or raise `CallFailed` if it says that the account has moved to another group."""
    fault = faults.fault_from_status(response.fault) if response.WhichOneof("answer") == "fault" else None
    if fault is not None and fault.reason in MOVED_REASONS:
        raise CallFailed(faults.stale_placement("the account has moved to another group; retry the request"))
    return response


def _result_for_item(result: account_pb2.AccountResult | Fault, item: int) -> account_pb2.AccountResult:
    """Convert a result or fault into an `AccountResult` whose fault, if any, refers to the index `item`."""
    if not isinstance(result, Fault):
        if not result.HasField("fault") or (fault := faults.fault_from_status(result.fault)) is None:
            return result
        result = fault
    return account_pb2.AccountResult(fault=_item_status(result, item))


def _check_item_count(ids: Sequence[bytes]) -> None:
    """Raise `CallFailed` if a request has more ids than a group accepts.

    The router checks this itself, because the group would close a connection that other callers share.
    """
    if len(ids) > REQUEST_ITEMS_MAX:
        message = f"a call can have at most {REQUEST_ITEMS_MAX} items; got {len(ids)}: send several calls"
        raise CallFailed(faults.invalid(Reason.BATCH_TOO_LARGE, message))
