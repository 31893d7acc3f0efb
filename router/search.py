"""ListTransfers, ListAccounts and GetTransferHistory through the router.

An account's group lists its transfers; what has a reference, or names a split account, is listed by all groups, and
merged by time. A transfer that another group decided is then told as that group tells it."""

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
"""Groups whose accounts are listed later, each from which of its pages on."""
IsLed = Callable[[int], Awaitable[bool]]
"""Tells whether anybody leads a group."""

FRESH_S: Final = 1.2
"""Who takes a partial answer waits so long for a group that waits for another one, and longer than it takes to find a
group silent; then it is also asked for what it knows."""
AS_IT_IS: Final = Consistency(at_least=Consistency.AtLeast())
_OPEN: Final = transfer_pb2.RESERVATION_STATE_OPEN


class _Cursor(NamedTuple):
    """How far one group's list has been sent."""

    token: str = ""
    """Of the group's page that the next transfer is on,"""
    from_ns: int = 0
    """of the list that begins with what was booked then; 0: with what was asked for."""
    is_at_end: bool = False
    last: bytes = b""
    """What was sent last, if the page may begin with it: others may have come or ended since, so it is no use to count
    what was sent. At the end: `_MISSED`, or nothing."""

    def part_of(self, whole: finding_pb2.ListTransfersRequest) -> finding_pb2.ListTransfersRequest:
        """Return what to ask the group for."""
        part = finding_pb2.ListTransfersRequest()
        part.CopyFrom(whole)
        part.page_token = self.token
        if self.from_ns and whole.newest_first:
            part.to_time = self.from_ns + 1
        elif self.from_ns:
            part.from_time = self.from_ns
        return part

    def ending_at(self, until_ns: int, whole: finding_pb2.ListTransfersRequest) -> "_Cursor":
        """Return the same place in the list that ends at a moment: a group binds its tokens to what it is asked."""
        if not self.token:
            return self
        before, behind = self.part_of(whole), self.part_of(_bounded(whole, until_ns))
        settle_reference(before)
        settle_reference(behind)
        return self._replace(token=make_token(arguments_of(behind), (*read_token(self.token, arguments_of(before)),)))


_END: Final = _Cursor(is_at_end=True)
_MISSED: Final = b"?"
"""The list of a group has ended as that was away: its part lacks on all pages that follow."""
_UNTIL: Final = -1
"""No group: its cursor has the moment that a list is of, where it is not another one with each page."""


class Finding:
    """What is found in several groups, as one list."""

    def __init__(self, directory: Directory, limits: LimitsConfig, reading: Reading) -> None:
        """Ask the groups of `directory`."""
        self._directory, self._limits, self._reading = directory, limits, reading

    def handlers(self) -> dict[str, Handler]:
        """Return the handlers by rpc name."""
        found = {
            "ListTransfers": self.list_transfers,
            "ListAccounts": self.list_accounts,
            "GetTransferHistory": self.get_history,
        }
        return {name: self._reading.placed(handler) for name, handler in found.items()}

    # ---- transfers ----

    async def list_transfers(self, request: bytes, context: ServerContext, *, is_split: bool = False) -> bytes:
        """Merge the lists of the groups concerned into a page of one. is_split: though this router's map lacks it."""
        whole = parsed(finding_pb2.ListTransfersRequest, request)
        text = whole.reference_text
        settle_reference(whole)
        del whole.in_place_of[:]  # who is away is found out here
        size, arguments = page_size_of(whole.page_size), arguments_of(whole)
        whole.reference_text = text  # groups look for its other Unicode forms, too
        ask, span = self._asker(whole, context), None
        if whole.open_holds and (whole.from_time or whole.to_time):  # a group has them by when it learned of them
            span, whole.from_time, whole.to_time = range(whole.from_time, whole.to_time or 1 << 64), 0, 0
        cursors = _cursors_of(whole.page_token, arguments)
        until = cursors.pop(_UNTIL, _END)
        is_at_home = _is_of_account(whole) and not (is_split or self._reading.is_in_map(whole.account))
        may_grow = not (cursors and whole.newest_first)  # else what other groups have to tell is newer than this list
        if len(cursors) <= 1 and _is_of_account(whole):  # with a moved account went its list
            cursors = {self._directory.placement.home_of(whole.account): next(iter(cursors.values()), _Cursor())}
        if may_grow and not (is_at_home and len(cursors) == 1):
            cursors = dict.fromkeys(self._directory.groups, _Cursor()) | cursors
        wanted = [(group, cursor) for group, cursor in sorted(cursors.items()) if not cursor.is_at_end]
        is_now = not until.from_ns and not has_passed(whole.to_time - 1)  # else transfers are told as they stand today
        if not until.from_ns and len(cursors) > 1:
            until = _END._replace(from_ns=await _moment(dict(wanted), whole, ask))
            wanted = [(group, cursor.ending_at(until.from_ns, whole)) for group, cursor in wanted]
        whole = _bounded(whole, until.from_ns)
        missed = [group for group, cursor in sorted(cursors.items()) if cursor.last == _MISSED]
        ask_then = _at_moment(ask, until.from_ns * is_now)
        pages = await _pages(wanted, whole, size, ask_then, self._reading.groups.is_led, missed)
        if may_grow and is_at_home and len(cursors) == 1 and await self._is_split_by_now(whole, ask):
            return await self.list_transfers(request, context, is_split=True)
        if len(cursors) == len(wanted) == 1 and span is None and _is_whole(wanted[0][1], pages[0]):
            return _passed_on(pages[0], *wanted[0], arguments)
        answer = finding_pb2.ListTransfersResponse(
            read_at=[point for page in pages for point in page.read_at],
            missing=[*missed, *(group for page in pages for group in page.missing)],
            undecided=[group for page in pages for group in page.undecided],
        )
        lists = {group: _Rest(cursor, page) for (group, cursor), page in zip(wanted, pages, strict=True)}
        found = list(_merged(lists.values(), size, newest_first=whole.newest_first))
        if answer.missing and not _is_of_account(whole):  # several may tell a transfer in place of its coordinator
            found = list({body_of(one): one for one in found if not _was_sent(one, cursors, whole)}.values())
        moment_ns = max((point.as_of for point in answer.read_at), default=0) * (is_now and _is_exact(whole))
        decided, silent = await self._as_decided(found, whole, context, moment_ns)
        answer.transfers.extend(one for one in decided if span is None or one.timestamp in span)
        if whole.return_partial_success:
            answer.missing.extend(sorted(silent - set(answer.missing)))
        after = cursors | {group: one.cursor() for group, one in lists.items()}
        if not all(cursor.is_at_end for cursor in after.values()):
            for group in (group for group in answer.missing if group in lists and after[group].is_at_end):
                after[group] = _END._replace(from_ns=lists[group].goes_on_at.from_ns, last=_MISSED)
            if not whole.newest_first:  # by the next page, more may have come to a group that has told all
                after |= {group: one.goes_on_at for group, one in lists.items() if group not in answer.missing}
            if whole.newest_first or any(cursor.token for cursor in after.values()):  # tokens are of one list
                after[_UNTIL] = until
            answer.next_page_token = make_token(arguments, _packed(after))
        return answer.SerializeToString()

    def _asker(
        self, whole: finding_pb2.ListTransfersRequest | finding_pb2.ListAccountsRequest, context: ServerContext
    ) -> Ask:
        """Return what asks one group on behalf of this caller."""
        return self._reading.asker(context, A_PART_WILL_DO if whole.return_partial_success else TO_THE_END)

    async def _is_split_by_now(self, whole: finding_pb2.ListTransfersRequest, ask: Ask) -> bool:
        """Whether the page that an account's home has just given may lack what other groups have."""
        asked = self._reading.is_split(whole.account, ask)
        return bool(await (_unless_away(asked) if whole.return_partial_success else asked))

    async def _as_decided(
        self,
        found: list[transfer_pb2.StoredTransfer],
        whole: finding_pb2.ListTransfersRequest,
        context: ServerContext,
        moment_ns: int,
    ) -> tuple[list[transfer_pb2.StoredTransfer], set[int]]:
        """Return transfers with what the groups that decide say of them, and which of these are silent where nobody
        else knows that; without refusals of what had taken effect before, and was sent again. When a refusal was booked
        is not theirs to say: each group notes that by itself, lists it by its own time, and whoever goes on from the
        last one told must miss none. moment_ns: if there is one, what has followed them since is not told."""
        elsewhere, again = [at for at, one in enumerate(found) if one.coordinator != one.group], set[int]()
        if not elsewhere:
            return found, set()
        ids = [found[at].transfer.id for at in elsewhere]
        is_stale = whole.consistency.WhichOneof("level") == "stale"
        partial = whole.return_partial_success or is_stale
        # Else any replica would answer, and one that is behind may call open what the list knows to have ended.
        request = posting_service_pb2.GetTransfersRequest(
            ids=ids, consistency=AS_IT_IS if partial and not is_stale else whole.consistency
        )
        told = await self._reading.transfers(request, self._asker(whole, context), partial=partial)
        if moment_ns and _is_of_account(whole):
            await _as_they_were([found[at] for at in elsewhere], told, whole, moment_ns, self._asker(whole, context))
        for at, answer in zip(elsewhere, told.transfers, strict=True):
            fault = faults.fault_of(answer.fault) if answer.HasField("fault") else None
            if fault is not None and fault.code in AWAY and not partial:
                raise CallFailed(fault)
            own = body_of(found[at])
            listed = found[at]
            found[at] = next((one for one in (answer.stored, *answer.duplicates) if body_of(one) == own), listed)
            if not took_effect(found[at].outcome):
                found[at].timestamp = listed.timestamp
            is_anothers = found[at] is listed and answer.HasField("stored")  # a conflict stores nothing
            if word_of(listed).is_refusal and (is_anothers or took_effect(found[at].outcome)):
                again.add(at)
        silent = {found[at].coordinator for at in elsewhere if not found[at].outcome}
        silent -= {point.group for point in told.read_at}
        found = [one for at, one in enumerate(found) if at not in again]
        if whole.open_holds:
            found = [one for one in found if one.reservation_state == _OPEN]
        return found, silent

    async def get_history(self, request: bytes, context: ServerContext) -> bytes:
        """Put together what each group did."""
        whole = parsed(history_pb2.GetTransferHistoryRequest, request)
        ask, kind = self._reading.asker(context, WHILE_LED), history_pb2.GetTransferHistoryResponse
        told = await answers_of(
            {group: ask("GetTransferHistory", group, whole, kind) for group in self._directory.groups}
        )
        told |= await answers_of({group: ask("GetTransferHistory", group, whole, kind) for group in overtaken(told)})
        found, missing = _lives_in(told)
        events: list[history_pb2.TransferEvent] = [event for one in found for event in one.events]
        events.sort(key=lambda event: (event.timestamp, event.group, event.position))
        answer, _ = told_transfer([one.transfer for one in found], self._directory.placement, missing)
        return history_pb2.GetTransferHistoryResponse(
            transfer=answer.stored,
            events=events,
            waits_for=still_awaited(found),
            read_at=[point for one in found for point in one.read_at],
            missing=missing,
        ).SerializeToString()

    # ---- accounts ----

    async def list_accounts(self, request: bytes, context: ServerContext) -> bytes:
        """List one group's accounts after another's; where several have a part in a page, again as of one moment."""
        whole = parsed(finding_pb2.ListAccountsRequest, request)
        size, arguments = page_size_of(whole.page_size), arguments_of(whole)
        ask, asked = self._asker(whole, context), set[int]()

        async def listed(moment_ns: int) -> finding_pb2.ListAccountsResponse:
            left, answer = self._left(whole.page_token, arguments), finding_pb2.ListAccountsResponse()
            while left and len(answer.accounts) < size:
                asked.add(group := min(left))
                part = finding_pb2.ListAccountsRequest()
                part.CopyFrom(whole)
                part.page_token, part.page_size = left.pop(group), size - len(answer.accounts)
                page = await _accounts_of(group, part, _at_moment(ask, moment_ns), self._reading.groups.is_led)
                answer.missing.extend(page.missing)
                answer.accounts.extend(page.accounts)
                if page.next_page_token:
                    left[group] = page.next_page_token
                    break
            if left:
                first = min(left)
                answer.next_page_token = make_token(arguments, (first, left.pop(first), list(left.items())))
            return answer

        answer = await listed(0)
        split = [item for item, one in enumerate(answer.accounts) if is_bucket(one)]
        if _is_exact(whole) and answer.accounts and (split or len(asked) > 1):
            deadline_s = deadline_of(context, self._limits.read_deadline_ms_default)
            try:
                return (await self._reading.split.listed(answer, listed, ask, deadline_s)).SerializeToString()
            except CallFailed as failed:
                if failed.fault.reason != Reason.BUCKETS_CONTENDED:  # of groups that know of no moments
                    raise
        if split:
            told = await self._joined(list(answer.accounts), split, whole, context)
            for item in split:
                answer.accounts[item].CopyFrom(told[item])
        return answer.SerializeToString()

    async def _joined(
        self,
        told: list[AccountAnswer],
        split: list[int],
        whole: finding_pb2.ListAccountsRequest,
        context: ServerContext,
    ) -> list[AccountAnswer]:
        """Return the accounts of a page that need not be of one moment, each split one as one, or with a fault."""
        request = posting_service_pb2.GetAccountsRequest(
            ids=[one.state.account.id for one in told], consistency=whole.consistency
        )
        if not whole.return_partial_success:
            await self._reading.join(request, told, split, context)
            return told

        async def joined(request: posting_service_pb2.GetAccountsRequest) -> list[AccountAnswer] | None:
            own = [*told]
            fault = await self._reading.join(request, own, split, context, A_PART_WILL_DO)
            answered[:] = own
            return own if fault is None else None

        answered = [*told]
        return (await _at_least_stale(request, joined))[0] or answered

    def _left(self, token: str, arguments: tuple[object, ...]) -> dict[int, str]:
        """Return which groups' accounts are still to be listed, each from which of its pages on."""
        groups = self._directory.groups
        if not token:
            return dict.fromkeys(groups, "")
        state = read_token(token, arguments)
        try:
            (first, page), behind = msgspec.convert((state[:2], state[2:]), tuple[tuple[int, str], _Behind])
        except msgspec.ValidationError as error:
            raise not_ours() from error
        if not behind:  # of an earlier router
            behind = [[(group, "") for group in groups if group > first]]
        found = {first: page, **dict(behind[0])}
        for group in groups:
            if group > first and group not in found and (source := self._directory.source_of(group)) in found:
                found[group] = found[source]  # it came since, with the source's list up to where they parted
        return found


def _is_exact(whole: finding_pb2.ListTransfersRequest | finding_pb2.ListAccountsRequest) -> bool:
    """Whether neither a stale nor a partial answer will do."""
    return not whole.return_partial_success and whole.consistency.WhichOneof("level") != "stale"


def _at_moment(ask: Ask, moment_ns: int) -> Ask:
    """Return what asks as of a moment, if there is one."""
    return lambda rpc, group, request, kind, _=0, /: ask(rpc, group, request, kind, moment_ns)


async def _accounts_of(
    group: int, part: finding_pb2.ListAccountsRequest, ask: Ask, is_led: IsLed
) -> finding_pb2.ListAccountsResponse:
    """Return a group's page; where a partial answer will do, and it is away, what one replica knows, or nothing."""

    async def page_of(request: finding_pb2.ListAccountsRequest) -> finding_pb2.ListAccountsResponse:
        page: finding_pb2.ListAccountsResponse = await ask(
            "ListAccounts", group, request, finding_pb2.ListAccountsResponse
        )
        return page

    if not part.return_partial_success:
        return await page_of(part)
    page, is_stale = await _at_least_stale(part, page_of)
    page = page or finding_pb2.ListAccountsResponse(missing=[group])
    if is_stale and not page.missing and not await is_led(group):
        page.missing.append(group)
    return page


def _lives_in(
    told: Mapping[int, history_pb2.GetTransferHistoryResponse | Fault],
) -> tuple[list[history_pb2.GetTransferHistoryResponse], list[int]]:
    """Return what groups have told, at least one, and which have not; raises `CallFailed`."""
    found = [one for one in told.values() if not isinstance(one, Fault)]
    failed = {group: one for group, one in told.items() if isinstance(one, Fault)}
    missing = {group: one for group, one in failed.items() if one.reason != Reason.TRANSFER_NOT_FOUND}
    for one in missing.values():
        if one.code == faults.INVALID_ARGUMENT or one.reason in MOVED:
            raise CallFailed(one)
    if not found:  # what is not found elsewhere may be where nobody answers
        raise CallFailed(next(iter((missing or failed).values())))
    return found, list(missing)


async def _moment(groups: Iterable[int], whole: finding_pb2.ListTransfersRequest, ask: Ask) -> int:
    """Return until when several groups list: all that was answered by now is booked until then. 0: each until a time of
    its own, as a single one may, stale ones, and while one is silent."""
    groups = list(groups)
    if len(groups) == 1 or whole.consistency.WhichOneof("level") == "stale":
        return 0
    if has_passed(whole.to_time - 1):
        return whole.to_time - 1
    kind = posting_service_pb2.GetTransfersResponse
    found = await answers_of({group: ask("GetTransfers", group, HOW_LATE, kind) for group in groups})
    if whole.return_partial_success and any(isinstance(one, Fault) for one in found.values()):
        return 0  # it may be back for its page, and have more than the others' time lets it tell
    return max((point.as_of for one in all_of(found).values() for point in one.read_at), default=0)


def _bounded(whole: finding_pb2.ListTransfersRequest, until_ns: int) -> finding_pb2.ListTransfersRequest:
    """Return a request for what is booked until a moment, if there is one."""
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
    """Return each group's page. What has a reference is told by the group that decides it, in whose place the others
    tell it while that one is away, or was `missed` by an earlier page."""
    if not whole.return_partial_success:
        pages_of = {group: _page(group, cursor, whole, size, ask) for group, cursor in wanted}
        return list(all_of(await answers_of(pages_of)).values())
    pages = await asyncio.gather(*(_any_page(group, cursor, whole, size, ask, is_led) for group, cursor in wanted))
    missing = {*missed, *(group for page in pages for group in page.missing)}
    if not missing or _is_of_account(whole):
        return pages
    asked = finding_pb2.ListTransfersRequest()
    asked.CopyFrom(whole)
    asked.in_place_of.extend(sorted(missing))
    living = [at for at, (group, _) in enumerate(wanted) if group not in missing]
    again = await asyncio.gather(*(_any_page(*wanted[at], asked, size, ask, is_led) for at in living))
    for at, page in zip(living, again, strict=True):
        pages[at] = page
    return pages


async def _page(
    group: int, cursor: _Cursor, whole: finding_pb2.ListTransfersRequest, size: int, ask: Ask
) -> finding_pb2.ListTransfersResponse:
    """Return a group's page; an empty one where it has no bucket of a split account."""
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
    """Return a group's page; if it waits for another group, one that is stale; if it is away, what one replica knows,
    or nothing: then its part lacks."""
    page, is_stale = await _at_least_stale(whole, lambda request: _page(group, cursor, request, size, ask))
    if page is None:
        return finding_pb2.ListTransfersResponse(missing=[group])
    if is_stale:
        (page.undecided if await is_led(group) else page.missing).append(group)
    return page


async def _at_least_stale(request: Q, ask: Callable[[Q], Awaitable[A]]) -> tuple[A | None, bool]:
    """Return what a group answers, and whether it is stale though that was not asked for; None if it is away."""
    if request.consistency.WhichOneof("level") == "stale":
        return await _unless_away(ask(request)), False
    as_it_is = type(request)()
    as_it_is.CopyFrom(request)
    as_it_is.consistency.CopyFrom(Consistency(stale=Consistency.Stale()))
    fresh = asyncio.ensure_future(_unless_away(ask(request)))
    asked = [fresh]
    try:
        await asyncio.wait(asked, timeout=FRESH_S)
        if not fresh.done() or fresh.result() is None:
            asked.append(asyncio.ensure_future(_unless_away(ask(as_it_is))))
        for one in asyncio.as_completed(asked):
            if (found := await one) is not None:
                return found, not (fresh.done() and fresh.result() is found)
        return None, True
    finally:
        for one in asked:
            one.cancel()


async def _unless_away(answer: Awaitable[A]) -> A | None:
    """Return what a group answers; None if it is away."""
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
    """Take what came after the moment of an account's list out of what coordinator groups tell of its transfers, by the
    word of the account's groups, which run a side of it. An expiry stays: no list has it. Raises `CallFailed`."""
    read_ns, reversed_ = (
        {point.group: point.as_of for point in told.read_at},
        dict[bytes, transfer_pb2.StoredTransfer](),
    )
    groups = set[int]()
    for own, now in zip(listed, (answer.stored for answer in told.transfers), strict=True):
        if unsigned(now.reversed):
            reversed_[now.transfer.id] = now
            groups.add(own.group)
        if own.reservation_state == _OPEN and now.reservation_state not in (0, transfer_pb2.RESERVATION_STATE_EXPIRED):
            now.reservation_state = _OPEN
            now.remaining.CopyFrom(own.remaining)
            now.committed.CopyFrom(own.committed)
            now.ClearField("given_back")
    kinds, kind = [transfer_pb2.TRANSFER_KIND_REVERSE], finding_pb2.ListTransfersResponse
    since = partial(finding_pb2.ListTransfersRequest, account=whole.account, kinds=kinds, from_time=moment_ns + 1)
    tokens = dict.fromkeys(groups, "")
    while tokens:
        asked = {at: ask("ListTransfers", at, since(page_token=token), kind) for at, token in tokens.items()}
        pages = all_of(await answers_of(asked))
        tokens = {at: page.next_page_token for at, page in pages.items() if page.next_page_token}
        for one in (one for page in pages.values() for one in page.transfers):
            if (of := reversed_.get(one.transfer.followed)) and one.timestamp <= read_ns.get(of.group, 0):
                of.reversed.CopyFrom(uint128(max(0, unsigned(of.reversed) - unsigned(one.moved))))


def _was_sent(
    one: transfer_pb2.StoredTransfer, cursors: Mapping[int, _Cursor], whole: finding_pb2.ListTransfersRequest
) -> bool:
    """Whether an earlier page had a transfer, told by its coordinator or by another group in that one's place."""
    if any((cursor.from_ns, cursor.last) == (one.timestamp, one.transfer.id) for cursor in cursors.values()):
        return True
    sent_ns = 0 if one.coordinator == one.group else cursors.get(one.coordinator, _END).from_ns
    return bool(sent_ns) and (one.timestamp >= sent_ns if whole.newest_first else one.timestamp <= sent_ns)


def _is_whole(cursor: _Cursor, page: finding_pb2.ListTransfersResponse) -> bool:
    """Whether nothing of a group's page was sent before, and no other group has to say how any of it ended."""
    return not cursor.last and all(one.coordinator == one.group for one in page.transfers)


def _passed_on(
    page: finding_pb2.ListTransfersResponse, group: int, cursor: _Cursor, arguments: tuple[object, ...]
) -> bytes:
    """Return the page of the only group that has a part in a list, as it came but for where to go on."""
    if page.next_page_token:
        page.next_page_token = make_token(arguments, _packed({group: cursor._replace(token=page.next_page_token)}))
    return page.SerializeToString()


class _Rest:
    """What of one group's page has not been sent."""

    def __init__(self, cursor: _Cursor, page: finding_pb2.ListTransfersResponse) -> None:
        self._cursor, self._found, self._next_token = cursor, page.transfers, page.next_page_token
        again = [one.transfer.id for one in page.transfers if one.timestamp == cursor.from_ns]
        self._has_last = cursor.last in again
        # Several coordinators may book at one time, more than a page holds: then what was sent last is yet to come.
        is_before_last = bool(cursor.last) and len(again) == len(page.transfers) and self.goes_on
        self._at = self._sent = again.index(cursor.last) + 1 if self._has_last else len(again) * is_before_last

    @property
    def next(self) -> transfer_pb2.StoredTransfer | None:
        """The next transfer, if there is one on this page."""
        return self._found[self._at] if self._at < len(self._found) else None

    @property
    def goes_on(self) -> bool:
        """Whether there may be more behind this page, whose times are not known."""
        return bool(self._next_token)

    def take(self) -> transfer_pb2.StoredTransfer:
        """Return the next transfer, and step on."""
        self._at += 1
        return self._found[self._at - 1]

    def cursor(self) -> _Cursor:
        """Return where to go on."""
        is_at_end = self._at == len(self._found) and not self._next_token
        return _END if is_at_end else self.goes_on_at

    @property
    def goes_on_at(self) -> _Cursor:
        """Where there is more, if anything comes behind the end."""
        if self._at > self._sent:
            last = self._found[self._at - 1]
            return _Cursor(from_ns=last.timestamp, last=last.transfer.id)
        is_through = self.next is None and self.goes_on  # else it would be the same page for ever
        behind = self._cursor._replace(token=self._next_token, last=b"" if self._has_last else self._cursor.last)
        return behind if is_through else self._cursor


def _merged(lists: Iterable[_Rest], size: int, *, newest_first: bool) -> Iterable[transfer_pb2.StoredTransfer]:
    """Yield transfers by time, then group, until a page is full or a group's page ends behind which it has more."""
    lists = list(lists)
    for _ in range(size):
        heads = [one for one in lists if one.next is not None]
        if not heads or any(one.next is None and one.goes_on for one in lists):
            return
        yield (max if newest_first else min)(heads, key=_time).take()


def _time(rest: _Rest) -> tuple[int, int]:
    return (rest.next.timestamp, rest.next.group) if rest.next is not None else (0, 0)


def _cursors_of(token: str, arguments: tuple[object, ...]) -> dict[int, _Cursor]:
    state = read_token(token, arguments) if token else []
    width = 5 if any(isinstance(one, bytes) for one in state) else 4
    found = dict[int, _Cursor]()
    for at in range(0, len(state), width):
        part = state[at : at + width]
        if [type(one) for one in part] != [int, str, int, bool, bytes][:width] or (width == 4 and part[2]):
            raise not_ours()
        group, page, from_ns, is_at_end, *last = part
        found[int(str(group))] = _Cursor(str(page), int(str(from_ns)), bool(is_at_end), *last)  # type: ignore[arg-type]
    return found


def _packed(cursors: Mapping[int, _Cursor]) -> tuple[object, ...]:
    """Return cursors as a page token has them: where nothing was sent of any page, as earlier routers do."""
    width = 5 if any(one.from_ns or one.last for one in cursors.values()) else 4
    return tuple(part for group, cursor in sorted(cursors.items()) for part in (group, *cursor)[:width])


def _is_of_account(whole: finding_pb2.ListTransfersRequest) -> bool:
    """Whether transfers are found by an account, not by their reference."""
    return bool(whole.account) and (not whole.reference or whole.open_holds)
