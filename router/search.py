"""Serves ListTransfers, ListAccounts and GetTransferHistory by combining the groups' results.

An account's transfers are listed by its home group. A search by reference, or for a split account, goes to all groups,
and their pages are merged by time. A transfer that another group coordinated is then reported with that coordinator's
outcome.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Annotated, Final, NamedTuple, TypeVar

import msgspec

from engine.config import LimitsConfig
from engine.core.outcomes import took_effect
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason
from engine.rpc.page_tokens import arguments_of, make_token, not_ours, page_size_of, read_token
from engine.rpc.texts import settle_reference
from postingengine.amounts import uint128, unsigned
from postingengine.v1 import finding_pb2, history_pb2, posting_service_pb2, transfer_pb2
from postingengine.v1.account_pb2 import AccountAnswer
from postingengine.v1.types_pb2 import Consistency
from router.directory import Directory
from router.fan_out import A_PART_WILL_DO, AWAY, MOVED, TO_THE_END, WHILE_LED, Ask, all_of, answers_of, has_passed
from router.merge_responses import body_of, overtaken, still_awaited, told_transfer, word_of
from router.reads import HOW_LATE, Reading
from router.request_context import Handler, ServerContext, deadline_of, parsed
from router.split.reads import is_bucket

A = TypeVar("A")
Q = TypeVar(
    "Q", finding_pb2.ListTransfersRequest, finding_pb2.ListAccountsRequest, posting_service_pb2.GetAccountsRequest
)

_Behind = Annotated[list[list[tuple[int, str]]], msgspec.Meta(max_length=1)]
"""The part of a ListAccounts page token that lists the remaining groups, each with its own page token."""
IsLed = Callable[[int], Awaitable[bool]]
"""A function that returns whether a group has a leader."""

FRESH_S: Final = 1.2
"""How long a request that allows partial results waits for a fresh read before it also tries a stale read.

This is longer than the time needed to detect an unresponsive group.
"""
AS_IT_IS: Final = Consistency(at_least=Consistency.AtLeast())
_OPEN: Final = transfer_pb2.RESERVATION_STATE_OPEN


class _Cursor(NamedTuple):
    """The position reached in one group's list of transfers."""

    token: str = ""
    """The group's page token for the page that contains the next transfer."""
    from_ns: int = 0
    """The booking time at which the group's list restarts, or 0 to use the request's own time range."""
    is_at_end: bool = False
    last: bytes = b""
    """The id of the last returned transfer, if the page may repeat it.

    An id is used instead of a count, because transfers may have been added to or removed from the list since. In a
    cursor at the end, the value is `_MISSED` or empty.
    """

    def part_of(self, whole: finding_pb2.ListTransfersRequest) -> finding_pb2.ListTransfersRequest:
        """Return the request for this group's next page."""
        part = finding_pb2.ListTransfersRequest()
        part.CopyFrom(whole)
        part.page_token = self.token
        if self.from_ns and whole.newest_first:
            part.to_time = self.from_ns + 1
        elif self.from_ns:
            part.from_time = self.from_ns
        return part

    def ending_at(self, until_ns: int, whole: finding_pb2.ListTransfersRequest) -> "_Cursor":
        """Return the same position in the list that ends at `until_ns`.

        The token must be rebuilt, because a group binds its tokens to the request's arguments.
        """
        if not self.token:
            return self
        before, after = self.part_of(whole), self.part_of(_bounded(whole, until_ns))
        settle_reference(before)
        settle_reference(after)
        return self._replace(token=make_token(arguments_of(after), (*read_token(self.token, arguments_of(before)),)))


_END: Final = _Cursor(is_at_end=True)
_MISSED: Final = b"?"
"""Marks the cursor of a group that was unavailable. Its transfers are missing from all later pages."""
_UNTIL: Final = -1
"""A pseudo group number whose cursor stores the list's snapshot time, if all pages share one."""


class Finding:
    """Serves the searches that can span groups, and presents their results as one list."""

    def __init__(self, directory: Directory, limits: LimitsConfig, reading: Reading) -> None:
        """Create the handlers for the groups in `directory`."""
        self._directory, self._limits, self._reading = directory, limits, reading

    def handlers(self) -> dict[str, Handler]:
        """Return the request handlers by RPC name."""
        by_name = {
            "ListTransfers": self.list_transfers,
            "ListAccounts": self.list_accounts,
            "GetTransferHistory": self.get_history,
        }
        return {name: self._reading.placed(handler) for name, handler in by_name.items()}

    # ---- Transfers ----

    async def list_transfers(self, request: bytes, context: ServerContext, *, is_split: bool = False) -> bytes:
        """Merge the pages of all relevant groups into one page of transfers.

        `is_split` treats the account as split although this router's split map does not list it yet.
        """
        query = parsed(finding_pb2.ListTransfersRequest, request)
        text = query.reference_text
        settle_reference(query)
        del query.in_place_of[:]  # The router sets this field for unavailable groups.
        size, arguments = page_size_of(query.page_size), arguments_of(query)
        query.reference_text = text  # Groups also search for the text's other Unicode forms.
        call_group, span = self._asker(query, context), None
        # Each group indexes open reservations by the time at which it learned of them, so the router applies the time
        # range.
        if query.open_holds and (query.from_time or query.to_time):
            span, query.from_time, query.to_time = range(query.from_time, query.to_time or 1 << 64), 0, 0
        cursors = _cursors_of(query.page_token, arguments)
        until = cursors.pop(_UNTIL, _END)
        is_at_home = _is_of_account(query) and not (is_split or self._reading.is_in_map(query.account))
        # A newest-first list cannot gain groups after its first page, because their transfers would be newer than that
        # page.
        may_grow = not (cursors and query.newest_first)
        # If the account has moved to a new group, its list continues in that group.
        if len(cursors) <= 1 and _is_of_account(query):
            cursors = {self._directory.placement.home_of(query.account): next(iter(cursors.values()), _Cursor())}
        if may_grow and not (is_at_home and len(cursors) == 1):
            cursors = dict.fromkeys(self._directory.groups, _Cursor()) | cursors
        open_cursors = [(group, cursor) for group, cursor in sorted(cursors.items()) if not cursor.is_at_end]
        # A list of a past time range reports its transfers in their current state.
        is_now = not until.from_ns and not has_passed(query.to_time - 1)
        if not until.from_ns and len(cursors) > 1:
            until = _END._replace(from_ns=await _moment(dict(open_cursors), query, call_group))
            open_cursors = [(group, cursor.ending_at(until.from_ns, query)) for group, cursor in open_cursors]
        query = _bounded(query, until.from_ns)
        missed = [group for group, cursor in sorted(cursors.items()) if cursor.last == _MISSED]
        call_at_snapshot = _at_moment(call_group, until.from_ns * is_now)
        pages = await _pages(open_cursors, query, size, call_at_snapshot, self._reading.groups.is_led, missed)
        if may_grow and is_at_home and len(cursors) == 1 and await self._is_split_by_now(query, call_group):
            return await self.list_transfers(request, context, is_split=True)
        if len(cursors) == len(open_cursors) == 1 and span is None and _is_whole(open_cursors[0][1], pages[0]):
            return _passed_on(pages[0], *open_cursors[0], arguments)
        response = finding_pb2.ListTransfersResponse(
            read_at=[point for page in pages for point in page.read_at],
            missing=[*missed, *(group for page in pages for group in page.missing)],
            undecided=[group for page in pages for group in page.undecided],
        )
        pending_by_group = {
            group: _Rest(cursor, page) for (group, cursor), page in zip(open_cursors, pages, strict=True)
        }
        transfers = list(_merged(pending_by_group.values(), size, newest_first=query.newest_first))
        if response.missing and not _is_of_account(query):  # Several groups may stand in for a coordinator.
            transfers = list(
                {
                    body_of(transfer): transfer for transfer in transfers if not _was_sent(transfer, cursors, query)
                }.values()
            )
        snapshot_ns = max((point.as_of for point in response.read_at), default=0) * (is_now and _is_exact(query))
        decided, unresponsive = await self._as_decided(transfers, query, context, snapshot_ns)
        response.transfers.extend(transfer for transfer in decided if span is None or transfer.timestamp in span)
        if query.return_partial_success:
            response.missing.extend(sorted(unresponsive - set(response.missing)))
        after = cursors | {group: pending.cursor() for group, pending in pending_by_group.items()}
        if not all(cursor.is_at_end for cursor in after.values()):
            for group in (group for group in response.missing if group in pending_by_group and after[group].is_at_end):
                after[group] = _END._replace(from_ns=pending_by_group[group].goes_on_at.from_ns, last=_MISSED)
            if not query.newest_first:  # A group at its end may have more transfers by the next page.
                after |= {
                    group: pending.goes_on_at
                    for group, pending in pending_by_group.items()
                    if group not in response.missing
                }
            # Keep the snapshot time, because the groups' page tokens are valid only for the list that ends at that
            # time.
            if query.newest_first or any(cursor.token for cursor in after.values()):
                after[_UNTIL] = until
            response.next_page_token = make_token(arguments, _packed(after))
        return response.SerializeToString()

    def _asker(
        self, whole: finding_pb2.ListTransfersRequest | finding_pb2.ListAccountsRequest, context: ServerContext
    ) -> Ask:
        """Return the function that calls groups for this request, with a short wait if partial results are allowed."""
        return self._reading.asker(context, A_PART_WILL_DO if whole.return_partial_success else TO_THE_END)

    async def _is_split_by_now(self, whole: finding_pb2.ListTransfersRequest, ask: Ask) -> bool:
        """Return whether the account has been split, so that its home group's page may be missing other groups'
        transfers.
        """
        split_check = self._reading.is_split(whole.account, ask)
        return bool(await (_unless_away(split_check) if whole.return_partial_success else split_check))

    async def _as_decided(
        self,
        found: list[transfer_pb2.StoredTransfer],
        whole: finding_pb2.ListTransfersRequest,
        context: ServerContext,
        moment_ns: int,
    ) -> tuple[list[transfer_pb2.StoredTransfer], set[int]]:
        """Replace each transfer with its coordinator's record, and also return the coordinators that could not be read.

        A refusal that only records the retry of a transfer that had taken effect is dropped. Other refusals keep the
        listing group's timestamp, because each group lists them by its own time and paging must not skip any. If
        `snapshot_ns` is not 0, later commits, releases and reversals are hidden.
        """
        elsewhere, retry_refusals = (
            [index for index, transfer in enumerate(found) if transfer.coordinator != transfer.group],
            set[int](),
        )
        if not elsewhere:
            return found, set()
        ids = [found[index].transfer.id for index in elsewhere]
        is_stale = whole.consistency.WhichOneof("level") == "stale"
        partial = whole.return_partial_success or is_stale
        # A stale read could reach a lagging replica, which might report a finished transfer as open.
        request = posting_service_pb2.GetTransfersRequest(
            ids=ids, consistency=AS_IT_IS if partial and not is_stale else whole.consistency
        )
        coordinator_response = await self._reading.transfers(request, self._asker(whole, context), partial=partial)
        if moment_ns and _is_of_account(whole):
            await _as_they_were(
                [found[index] for index in elsewhere],
                coordinator_response,
                whole,
                moment_ns,
                self._asker(whole, context),
            )
        for index, response in zip(elsewhere, coordinator_response.transfers, strict=True):
            fault = faults.fault_of(response.fault) if response.HasField("fault") else None
            if fault is not None and fault.code in AWAY and not partial:
                raise CallFailed(fault)
            listed_fields = body_of(found[index])
            listed = found[index]
            found[index] = next(
                (
                    transfer
                    for transfer in (response.stored, *response.duplicates)
                    if body_of(transfer) == listed_fields
                ),
                listed,
            )
            if not took_effect(found[index].outcome):
                found[index].timestamp = listed.timestamp
            is_id_conflict = found[index] is listed and response.HasField(
                "stored"
            )  # An id conflict stores no transfer.
            if word_of(listed).is_refusal and (is_id_conflict or took_effect(found[index].outcome)):
                retry_refusals.add(index)
        unresponsive = {found[index].coordinator for index in elsewhere if not found[index].outcome}
        unresponsive -= {point.group for point in coordinator_response.read_at}
        found = [transfer for index, transfer in enumerate(found) if index not in retry_refusals]
        if whole.open_holds:
            found = [transfer for transfer in found if transfer.reservation_state == _OPEN]
        return found, unresponsive

    async def get_history(self, request: bytes, context: ServerContext) -> bytes:
        """Merge every group's events for one transfer into a history in time order."""
        query = parsed(history_pb2.GetTransferHistoryRequest, request)
        call_group, response_type = self._reading.asker(context, WHILE_LED), history_pb2.GetTransferHistoryResponse
        results = await answers_of(
            {group: call_group("GetTransferHistory", group, query, response_type) for group in self._directory.groups}
        )
        results |= await answers_of(
            {group: call_group("GetTransferHistory", group, query, response_type) for group in overtaken(results)}
        )
        histories, missing = _lives_in(results)
        events: list[history_pb2.TransferEvent] = [event for history in histories for event in history.events]
        events.sort(key=lambda event: (event.timestamp, event.group, event.position))
        resolved, _ = told_transfer([history.transfer for history in histories], self._directory.placement, missing)
        return history_pb2.GetTransferHistoryResponse(
            transfer=resolved.stored,
            events=events,
            waits_for=still_awaited(histories),
            read_at=[point for history in histories for point in history.read_at],
            missing=missing,
        ).SerializeToString()

    # ---- Accounts ----

    async def list_accounts(self, request: bytes, context: ServerContext) -> bytes:
        """List accounts group by group.

        A page that spans groups or has split accounts is read again as one snapshot.
        """
        query = parsed(finding_pb2.ListAccountsRequest, request)
        size, arguments = page_size_of(query.page_size), arguments_of(query)
        call_group, queried_groups = self._asker(query, context), set[int]()

        async def list_page(moment_ns: int) -> finding_pb2.ListAccountsResponse:
            remaining, response = self._left(query.page_token, arguments), finding_pb2.ListAccountsResponse()
            while remaining and len(response.accounts) < size:
                queried_groups.add(group := min(remaining))
                part = finding_pb2.ListAccountsRequest()
                part.CopyFrom(query)
                part.page_token, part.page_size = remaining.pop(group), size - len(response.accounts)
                page = await _accounts_of(group, part, _at_moment(call_group, moment_ns), self._reading.groups.is_led)
                response.missing.extend(page.missing)
                response.accounts.extend(page.accounts)
                if page.next_page_token:
                    remaining[group] = page.next_page_token
                    break
            if remaining:
                first = min(remaining)
                response.next_page_token = make_token(arguments, (first, remaining.pop(first), list(remaining.items())))
            return response

        response = await list_page(0)
        split = [item for item, account in enumerate(response.accounts) if is_bucket(account)]
        if _is_exact(query) and response.accounts and (split or len(queried_groups) > 1):
            deadline_s = deadline_of(context, self._limits.read_deadline_ms_default)
            try:
                return (
                    await self._reading.split.listed(response, list_page, call_group, deadline_s)
                ).SerializeToString()
            except CallFailed as failed:
                if failed.fault.reason != Reason.BUCKETS_CONTENDED:  # Older groups cannot read snapshots.
                    raise
        if split:
            combined = await self._joined(list(response.accounts), split, query, context)
            for item in split:
                response.accounts[item].CopyFrom(combined[item])
        return response.SerializeToString()

    async def _joined(
        self,
        told: list[AccountAnswer],
        split: list[int],
        whole: finding_pb2.ListAccountsRequest,
        context: ServerContext,
    ) -> list[AccountAnswer]:
        """Combine the buckets of a page's split accounts, without requiring one snapshot for the page.

        An account whose buckets cannot be read gets a fault.
        """
        request = posting_service_pb2.GetAccountsRequest(
            ids=[account.state.account.id for account in told], consistency=whole.consistency
        )
        if not whole.return_partial_success:
            await self._reading.join(request, told, split, context)
            return told

        async def combine(request: posting_service_pb2.GetAccountsRequest) -> list[AccountAnswer] | None:
            attempt = [*told]
            fault = await self._reading.join(request, attempt, split, context, A_PART_WILL_DO)
            latest[:] = attempt
            return attempt if fault is None else None

        latest = [*told]
        return (await _at_least_stale(request, combine))[0] or latest

    def _left(self, token: str, arguments: tuple[object, ...]) -> dict[int, str]:
        """Return the groups whose accounts remain to be listed, each with its page token."""
        groups = self._directory.groups
        if not token:
            return dict.fromkeys(groups, "")
        state = read_token(token, arguments)
        try:
            (first, page), later_groups = msgspec.convert((state[:2], state[2:]), tuple[tuple[int, str], _Behind])
        except msgspec.ValidationError as error:
            raise not_ours() from error
        if not later_groups:  # The token comes from an older router.
            later_groups = [[(group, "") for group in groups if group > first]]
        remaining = {first: page, **dict(later_groups[0])}
        for group in groups:
            if group > first and group not in remaining and (source := self._directory.source_of(group)) in remaining:
                remaining[group] = remaining[source]  # A new group continues at its source group's position.
        return remaining


def _is_exact(whole: finding_pb2.ListTransfersRequest | finding_pb2.ListAccountsRequest) -> bool:
    """Return whether the request rules out both stale and partial results."""
    return not whole.return_partial_success and whole.consistency.WhichOneof("level") != "stale"


def _at_moment(ask: Ask, moment_ns: int) -> Ask:
    """Return a function that calls groups as of `snapshot_ns`, or without a snapshot if that is 0."""
    return lambda rpc, group, request, response_type, _=0, /: ask(rpc, group, request, response_type, moment_ns)


async def _accounts_of(
    group: int, part: finding_pb2.ListAccountsRequest, ask: Ask, is_led: IsLed
) -> finding_pb2.ListAccountsResponse:
    """Return one group's page of accounts.

    If partial results are allowed and the group is unavailable, the page is stale or empty and lists the group as
    missing.
    """

    async def fetch_page(request: finding_pb2.ListAccountsRequest) -> finding_pb2.ListAccountsResponse:
        page: finding_pb2.ListAccountsResponse = await ask(
            "ListAccounts", group, request, finding_pb2.ListAccountsResponse
        )
        return page

    if not part.return_partial_success:
        return await fetch_page(part)
    page, is_stale = await _at_least_stale(part, fetch_page)
    page = page or finding_pb2.ListAccountsResponse(missing=[group])
    if is_stale and not page.missing and not await is_led(group):
        page.missing.append(group)
    return page


def _lives_in(
    told: Mapping[int, history_pb2.GetTransferHistoryResponse | Fault],
) -> tuple[list[history_pb2.GetTransferHistoryResponse], list[int]]:
    """Return the groups' histories of a transfer, and the groups that did not respond.

    Raises `CallFailed` if no group has a history.
    """
    histories = [result for result in told.values() if not isinstance(result, Fault)]
    failed = {group: result for group, result in told.items() if isinstance(result, Fault)}
    missing = {group: result for group, result in failed.items() if result.reason != Reason.TRANSFER_NOT_FOUND}
    for result in missing.values():
        if result.code == faults.INVALID_ARGUMENT or result.reason in MOVED:
            raise CallFailed(result)
    if not histories:  # The transfer may be in a group that did not respond.
        raise CallFailed(next(iter((missing or failed).values())))
    return histories, list(missing)


async def _moment(groups: Iterable[int], whole: finding_pb2.ListTransfersRequest, ask: Ask) -> int:
    """Return the snapshot time for a list that spans groups. Every acknowledged transfer is booked by that time.

    The result is 0, for no snapshot, if there is only one group, the read is stale, or a partial read finds a group
    unavailable.
    """
    groups = list(groups)
    if len(groups) == 1 or whole.consistency.WhichOneof("level") == "stale":
        return 0
    if has_passed(whole.to_time - 1):
        return whole.to_time - 1
    response_type = posting_service_pb2.GetTransfersResponse
    results = await answers_of({group: ask("GetTransfers", group, HOW_LATE, response_type) for group in groups})
    if whole.return_partial_success and any(isinstance(result, Fault) for result in results.values()):
        return 0  # The group may come back with transfers that are later than the others' time.
    return max((point.as_of for result in all_of(results).values() for point in result.read_at), default=0)


def _bounded(whole: finding_pb2.ListTransfersRequest, until_ns: int) -> finding_pb2.ListTransfersRequest:
    """Return a copy of the request that is limited to transfers booked up to `until_ns`, unless that is 0."""
    bounded = finding_pb2.ListTransfersRequest()
    bounded.CopyFrom(whole)
    if until_ns:
        bounded.to_time = min(whole.to_time or until_ns + 1, until_ns + 1)
    return bounded


async def _pages(
    wanted: list[tuple[int, _Cursor]],
    whole: finding_pb2.ListTransfersRequest,
    size: int,
    ask: Ask,
    is_led: IsLed,
    missed: Iterable[int] = (),
) -> list[finding_pb2.ListTransfersResponse]:
    """Fetch each group's page of transfers.

    In a search by reference, a transfer is listed by its coordinator. The participants list it instead if the
    coordinator is unavailable or an earlier page `missed` it.
    """
    if not whole.return_partial_success:
        requests = {group: _page(group, cursor, whole, size, ask) for group, cursor in wanted}
        return list(all_of(await answers_of(requests)).values())
    pages = await asyncio.gather(*(_any_page(group, cursor, whole, size, ask, is_led) for group, cursor in wanted))
    missing = {*missed, *(group for page in pages for group in page.missing)}
    if not missing or _is_of_account(whole):
        return pages
    stand_in_query = finding_pb2.ListTransfersRequest()
    stand_in_query.CopyFrom(whole)
    stand_in_query.in_place_of.extend(sorted(missing))
    available = [index for index, (group, _) in enumerate(wanted) if group not in missing]
    stand_in_pages = await asyncio.gather(
        *(_any_page(*wanted[index], stand_in_query, size, ask, is_led) for index in available)
    )
    for index, page in zip(available, stand_in_pages, strict=True):
        pages[index] = page
    return pages


async def _page(
    group: int, cursor: _Cursor, whole: finding_pb2.ListTransfersRequest, size: int, ask: Ask
) -> finding_pb2.ListTransfersResponse:
    """Fetch one group's page of transfers. The page is empty if the group has no bucket of the split account."""
    part = cursor.part_of(whole)
    part.page_size = size + bool(cursor.last)
    try:
        page: finding_pb2.ListTransfersResponse = await ask(
            "ListTransfers", group, part, finding_pb2.ListTransfersResponse
        )
        return page
    except CallFailed as failed:
        if failed.fault.reason == Reason.PLACED_ELSEWHERE:
            return finding_pb2.ListTransfersResponse()
        raise


async def _any_page(
    group: int, cursor: _Cursor, whole: finding_pb2.ListTransfersRequest, size: int, ask: Ask, is_led: IsLed
) -> finding_pb2.ListTransfersResponse:
    """Fetch one group's page for a request that allows partial results.

    A group that is blocked by another group returns a stale page, marked as `undecided`. An unavailable group yields a
    stale or empty page, marked as `missing`.
    """
    page, is_stale = await _at_least_stale(whole, lambda request: _page(group, cursor, request, size, ask))
    if page is None:
        return finding_pb2.ListTransfersResponse(missing=[group])
    if is_stale:
        (page.undecided if await is_led(group) else page.missing).append(group)
    return page


async def _at_least_stale(request: Q, ask: Callable[[Q], Awaitable[A]]) -> tuple[A | None, bool]:
    """Try a read at the requested consistency, and fall back to a stale read if it is slow or fails.

    Returns the response, or None if the group is unavailable, and whether the fallback was needed.
    """
    if request.consistency.WhichOneof("level") == "stale":
        return await _unless_away(ask(request)), False
    stale_request = type(request)()
    stale_request.CopyFrom(request)
    stale_request.consistency.CopyFrom(Consistency(stale=Consistency.Stale()))
    fresh = asyncio.ensure_future(_unless_away(ask(request)))
    tasks = [fresh]
    try:
        await asyncio.wait(tasks, timeout=FRESH_S)
        if not fresh.done() or fresh.result() is None:
            tasks.append(asyncio.ensure_future(_unless_away(ask(stale_request))))
        for task in asyncio.as_completed(tasks):
            if (response := await task) is not None:
                return response, not (fresh.done() and fresh.result() is response)
        return None, True
    finally:
        for task in tasks:
            task.cancel()


async def _unless_away(answer: Awaitable[A]) -> A | None:
    """Await a group's response, and return None if the group is unavailable."""
    try:
        return await answer
    except CallFailed as failed:
        if failed.fault.code not in AWAY:
            raise
        return None


async def _as_they_were(
    listed: list[transfer_pb2.StoredTransfer],
    told: posting_service_pb2.GetTransfersResponse,
    whole: finding_pb2.ListTransfersRequest,
    moment_ns: int,
    ask: Ask,
) -> None:
    """Undo, in the coordinators' records, the commits, releases and reversals booked after the list's snapshot time.

    The account's own groups supply those changes, because they run one side of each. An expiry is not undone, because
    no list contains it. Raises `CallFailed`.
    """
    read_ns, reversed_ = (
        {point.group: point.as_of for point in told.read_at},
        dict[bytes, transfer_pb2.StoredTransfer](),
    )
    groups = set[int]()
    for listed_transfer, current in zip(listed, (response.stored for response in told.transfers), strict=True):
        if unsigned(current.reversed):
            reversed_[current.transfer.id] = current
            groups.add(listed_transfer.group)
        if listed_transfer.reservation_state == _OPEN and current.reservation_state not in (
            0,
            transfer_pb2.RESERVATION_STATE_EXPIRED,
        ):
            current.reservation_state = _OPEN
            current.remaining.CopyFrom(listed_transfer.remaining)
            current.committed.CopyFrom(listed_transfer.committed)
            current.ClearField("given_back")
    kinds, response_type = [transfer_pb2.TRANSFER_KIND_REVERSE], finding_pb2.ListTransfersResponse
    since = partial(finding_pb2.ListTransfersRequest, account=whole.account, kinds=kinds, from_time=moment_ns + 1)
    tokens = dict.fromkeys(groups, "")
    while tokens:
        requests = {
            group: ask("ListTransfers", group, since(page_token=token), response_type)
            for group, token in tokens.items()
        }
        pages = all_of(await answers_of(requests))
        tokens = {group: page.next_page_token for group, page in pages.items() if page.next_page_token}
        for transfer in (transfer for page in pages.values() for transfer in page.transfers):
            if (original := reversed_.get(transfer.transfer.followed)) and transfer.timestamp <= read_ns.get(
                original.group, 0
            ):
                original.reversed.CopyFrom(uint128(max(0, unsigned(original.reversed) - unsigned(transfer.moved))))


def _was_sent(
    one: transfer_pb2.StoredTransfer, cursors: Mapping[int, _Cursor], whole: finding_pb2.ListTransfersRequest
) -> bool:
    """Return whether an earlier page returned this transfer, from its coordinator or from a participant standing in."""
    if any((cursor.from_ns, cursor.last) == (one.timestamp, one.transfer.id) for cursor in cursors.values()):
        return True
    sent_ns = 0 if one.coordinator == one.group else cursors.get(one.coordinator, _END).from_ns
    return bool(sent_ns) and (one.timestamp >= sent_ns if whole.newest_first else one.timestamp <= sent_ns)


def _is_whole(cursor: _Cursor, page: finding_pb2.ListTransfersResponse) -> bool:
    """Return whether a page can be forwarded unchanged, because it repeats nothing and its group coordinated every
    transfer.
    """
    return not cursor.last and all(transfer.coordinator == transfer.group for transfer in page.transfers)


def _passed_on(
    page: finding_pb2.ListTransfersResponse, group: int, cursor: _Cursor, arguments: tuple[object, ...]
) -> bytes:
    """Serialize the page of the only group in a list, replacing its page token with the router's own."""
    if page.next_page_token:
        page.next_page_token = make_token(arguments, _packed({group: cursor._replace(token=page.next_page_token)}))
    return page.SerializeToString()


class _Rest:
    """The transfers of one group's page that have not been returned to the caller yet."""

    def __init__(self, cursor: _Cursor, page: finding_pb2.ListTransfersResponse) -> None:
        self._cursor, self._found, self._next_token = cursor, page.transfers, page.next_page_token
        ids_at_restart_time = [
            transfer.transfer.id for transfer in page.transfers if transfer.timestamp == cursor.from_ns
        ]
        self._has_last = cursor.last in ids_at_restart_time
        # More than a page of transfers can share one timestamp, so the last returned transfer may be on a later page.
        is_before_last = bool(cursor.last) and len(ids_at_restart_time) == len(page.transfers) and self.goes_on
        self._at = self._sent = (
            ids_at_restart_time.index(cursor.last) + 1 if self._has_last else len(ids_at_restart_time) * is_before_last
        )

    @property
    def next(self) -> transfer_pb2.StoredTransfer | None:
        """The next transfer, or None if this page is exhausted."""
        return self._found[self._at] if self._at < len(self._found) else None

    @property
    def goes_on(self) -> bool:
        """Whether the group has another page, whose timestamps are not known yet."""
        return bool(self._next_token)

    def take(self) -> transfer_pb2.StoredTransfer:
        """Return the next transfer and advance past it."""
        self._at += 1
        return self._found[self._at - 1]

    def cursor(self) -> _Cursor:
        """Return the cursor for the next request, or the end cursor if the group's list is exhausted."""
        is_at_end = self._at == len(self._found) and not self._next_token
        return _END if is_at_end else self.goes_on_at

    @property
    def goes_on_at(self) -> _Cursor:
        """The cursor after the last returned transfer, which stays usable if the group's list grows later."""
        if self._at > self._sent:
            last = self._found[self._at - 1]
            return _Cursor(from_ns=last.timestamp, last=last.transfer.id)
        is_page_exhausted = self.next is None and self.goes_on  # Advance, or the same page would repeat.
        next_page_cursor = self._cursor._replace(
            token=self._next_token, last=b"" if self._has_last else self._cursor.last
        )
        return next_page_cursor if is_page_exhausted else self._cursor


def _merged(lists: Iterable[_Rest], size: int, *, newest_first: bool) -> Iterable[transfer_pb2.StoredTransfer]:
    """Yield up to `size` transfers ordered by time and then by group.

    The merge stops early when a group with more pages has exhausted its current page.
    """
    lists = list(lists)
    for _ in range(size):
        heads = [pending for pending in lists if pending.next is not None]
        if not heads or any(pending.next is None and pending.goes_on for pending in lists):
            return
        yield (max if newest_first else min)(heads, key=_time).take()


def _time(rest: _Rest) -> tuple[int, int]:
    return (rest.next.timestamp, rest.next.group) if rest.next is not None else (0, 0)


def _cursors_of(token: str, arguments: tuple[object, ...]) -> dict[int, _Cursor]:
    state = read_token(token, arguments) if token else []
    width = 5 if any(isinstance(value, bytes) for value in state) else 4
    cursors = dict[int, _Cursor]()
    for offset in range(0, len(state), width):
        part = state[offset : offset + width]
        if [type(value) for value in part] != [int, str, int, bool, bytes][:width] or (width == 4 and part[2]):
            raise not_ours()
        group, page, from_ns, is_at_end, *last = part
        cursors[int(str(group))] = _Cursor(str(page), int(str(from_ns)), bool(is_at_end), *last)  # type: ignore[arg-type]
    return cursors


def _packed(cursors: Mapping[int, _Cursor]) -> tuple[object, ...]:
    """Flatten cursors for a page token, using the shorter format of older routers if no cursor has a restart time or
    id.
    """
    width = 5 if any(group_cursor.from_ns or group_cursor.last for group_cursor in cursors.values()) else 4
    return tuple(part for group, cursor in sorted(cursors.items()) for part in (group, *cursor)[:width])


def _is_of_account(whole: finding_pb2.ListTransfersRequest) -> bool:
    """Return whether the request searches by account instead of by reference."""
    return bool(whole.account) and (not whole.reference or whole.open_holds)
