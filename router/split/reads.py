"""Reads a split account as one account: its balance, its balance at a past time and its statement.

The buckets must be read at one point in time, or a sum could miss money or count it twice. That takes two round trips:

1. Each group waits for the account's open transactions (`engine.service.reading.atomic_reads`) and reports its current
   time. The latest of these times becomes the snapshot time, because every acknowledged transfer is booked by then.
2. Each group reports its balances as of that time (`engine.service.reading.snapshot_reads`).

Requests that do not depend on each other must be sent together, because every further step waits for the slowest group
again. `tests/equality/test_read_round_trips.py` counts the steps.

A group cannot serve the snapshot if its clock is far behind, or if the account was
updated since. The read then tries a later time, and also accepts the same values from all groups twice in a row.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from operator import attrgetter
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from google.protobuf.message import Message

from engine.core.split.pools import AccountCounters
from engine.messages.message_codec import encode_available
from engine.reading.home_records import has_passed
from engine.reading.page_tokens import (
    PAGE_SIZE_MAX,
    invalid_token_error,
    make_token,
    read_token,
    resolve_page_size,
    statement_token_arguments,
)
from engine.rpc.faults import CallFailed, Reason, stale_placement, unavailable
from postingengine.common.amounts import int128, signed, uint128, unsigned
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_BUCKET, AccountAnswer, AccountState, Balances, BucketState
from postingengine.v1.finding_pb2 import ListAccountsResponse
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetAccountsResponse,
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from postingengine.v1.statement_pb2 import Entry, EntrySide, PostedBalance
from postingengine.v1.types_pb2 import Basis, ReadPoint
from router.reading.fan_out import (
    CallGroup,
    gather_or_cancel,
    gather_responses,
    require_all,
    separate_faults,
)
from router.reading.paging import (
    SNAPSHOT_KEY,
    PendingPage,
    TokenCount,
    TokenCursorKey,
    limit_to_snapshot,
    merge_pages,
    split_token_state,
)
from router.split.buckets import BucketManager

SNAPSHOT_ATTEMPTS_MAX: Final = 10
"""The maximum number of attempts to read a consistent snapshot from all groups."""
CLOCK_WAIT_THRESHOLD_S: Final = 0.1
"""If a snapshot read takes longer than this, a group may be waiting for its clock to reach the snapshot time."""
READ_S_PER_ACCOUNT_MAX: Final = 0.0001
"""Raises `CLOCK_WAIT_THRESHOLD_S` for each account, because a large read is slow even if no group waits."""
AWAITED_NS_MAX: Final = 10_000_000_000
"""How far ahead of its own time a group still waits for a requested time."""
_END_OF_TIME_NS: Final = 1 << 63
_LINEARIZABLE_READ: Final = GetAccountsRequest()

_BalanceResponse = AccountAnswer | GetBalanceAtResponse
_ResponsesByAccount = dict[bytes, dict[int, AccountAnswer]]
"""Account responses, keyed by account id and then by group."""
_TIME_NOT_REACHED: Final = unavailable(
    Reason.MOMENT_UNKNOWN,
    "the groups' time is far behind this router's clock: correct the wrong clock",
)
_KEEPS_CHANGING: Final = unavailable(
    Reason.BUCKETS_CONTENDED, "the buckets of a split account kept changing while they were read; try again shortly"
)


class BucketReading(NamedTuple):
    """The current state of split accounts in every group. The groups were read at different times."""

    responses: _ResponsesByAccount
    share_ids: Mapping[bytes, Mapping[int, bytes]]
    """The ids of the share accounts, by account and group. Empty unless the request needs the state of each bucket."""


class SplitAccountReader:
    """Reads split accounts from all groups and combines their buckets."""

    def __init__(self, buckets: BucketManager, groups: Callable[[], Sequence[int]]) -> None:
        """Create a reader. `groups` returns the cluster's current groups in ascending order."""
        self._buckets, self._groups = buckets, groups

    # ---- Current balances ----

    async def read_buckets(
        self, request: GetAccountsRequest, accounts: Sequence[bytes], call_group: CallGroup, deadline_s: float
    ) -> BucketReading:
        """Read the split `accounts` from all groups in one round trip, with the options of `request`.

        Raises `CallFailed`.
        """
        needs_shares = request.with_buckets and request.consistency.WhichOneof("level") != "stale"
        return BucketReading(
            *await gather_or_cancel(
                _read_from_groups(dict.fromkeys(self._groups(), accounts), request, call_group),
                self._read_share_ids(accounts if needs_shares else (), deadline_s),
            )
        )

    async def read_accounts(
        self,
        request: GetAccountsRequest,
        home_responses: Sequence[AccountAnswer],
        call_group: CallGroup,
        deadline_s: float,
        early_read: Awaitable[BucketReading] | None = None,
    ) -> list[AccountAnswer]:
        """Return the accounts as of one point in time, with each split account's buckets combined.

        `home_responses` holds the responses that the accounts' home groups have just given. `early_read` is a call of
        `read_buckets` that was started for this request, under the same placement as `call_group`. It saves a round
        trip if it covers every split account. Raises `CallFailed`.
        """
        is_stale = request.consistency.WhichOneof("level") == "stale"
        homes = list(zip(request.ids, home_responses, strict=True))
        split_accounts = [account for account, response in homes if is_bucket(response)]
        reading = await early_read if early_read is not None and split_accounts else None
        if reading is None or not reading.responses.keys() >= set(split_accounts):
            reading = await self.read_buckets(request, split_accounts, call_group, deadline_s)
        share_ids = {account: reading.share_ids.get(account, {}) for account in split_accounts}
        ids_by_group = {
            group: [*split_accounts, *(group_ids[group] for group_ids in share_ids.values() if group in group_ids)]
            for group in self._groups()
        }
        responses = {account: reading.responses[account] for account in split_accounts}
        for account, response in homes:
            if not is_bucket(response):
                ids_by_group[response.read_at.group].append(account)
                responses[account] = {response.read_at.group: response}
        if not is_stale:
            snapshot_ns = max(_read_times(_flatten(responses).values()))
            read_as_of = partial(_read_from_groups, ids_by_group, request, call_group)
            responses = await _read_snapshot(
                snapshot_ns, responses, read_as_of, _flatten, has_split=bool(split_accounts), account_count=len(homes)
            )
            await self._sync_outdated_buckets(responses, deadline_s)
        combined_responses = [
            self._combine_buckets(account, responses, share_ids[account])
            if is_bucket(response)
            else responses[account][response.read_at.group]
            for account, response in homes
        ]
        if sum(map(is_bucket, combined_responses)) > len(split_accounts):  # An account was split during the read.
            return await self.read_accounts(request, combined_responses, call_group, deadline_s)
        return combined_responses

    async def list_accounts(
        self,
        first: ListAccountsResponse,
        list_at: Callable[[int], Awaitable[ListAccountsResponse]],
        call_group: CallGroup,
        deadline_s: float,
    ) -> ListAccountsResponse:
        """Return a page of accounts as of one point in time, with each split account's buckets combined.

        The snapshot covers both the set of accounts and their balances. `first` is the page that the home groups have
        just listed, and `list_at` lists it again as of a given time. Raises `CallFailed`.
        """
        expected_split = _split_ids(first)

        async def read_split(accounts: Sequence[bytes], snapshot_ns: int) -> _ResponsesByAccount:
            ids_by_group = dict.fromkeys(self._groups(), accounts)
            return await _read_from_groups(ids_by_group, _LINEARIZABLE_READ, call_group, snapshot_ns)

        async def read(snapshot_ns: int) -> tuple[ListAccountsResponse, _ResponsesByAccount]:
            page, buckets = await gather_or_cancel(list_at(snapshot_ns), read_split(expected_split, snapshot_ns))
            buckets |= await read_split(
                [account for account in _split_ids(page) if account not in buckets], snapshot_ns
            )
            return page, _page_responses(page, buckets)

        initial_read = first, _page_responses(first, await read_split(expected_split, 0))
        snapshot_ns, has_split = max(_read_times(_flatten(initial_read[1]).values())), bool(expected_split)
        page, responses = await _read_snapshot(
            snapshot_ns,
            initial_read,
            read,
            lambda result: _flatten(result[1]),
            has_split=has_split,
            account_count=len(first.accounts),
        )
        await self._sync_outdated_buckets(responses, deadline_s)
        for response in filter(is_bucket, page.accounts):
            response.CopyFrom(self._combine_buckets(response.state.account.id, responses, {}))
        return page

    async def _sync_outdated_buckets(self, responses: _ResponsesByAccount, deadline_s: float) -> None:
        """Copy a split account's newest version to any bucket that has missed it, before the account is reported.

        A caller who reads that an account is unfrozen or unblocked may pay from any bucket. Raises `CallFailed`.
        """
        outdated_by_group = defaultdict[int, list[bytes]](list)
        for account, bucket_responses in responses.items():
            if len(bucket_responses) == 1:  # Most accounts of a page are not split.
                continue
            buckets = {group: response.state for group, response in bucket_responses.items() if is_bucket(response)}
            newest_state = max(buckets.values(), key=lambda state: state.version, default=AccountState())
            for group, state in buckets.items():
                if state.version < newest_state.version:
                    outdated_by_group[group].append(account)
        if outdated_by_group:
            await self._buckets.sync_buckets(outdated_by_group, deadline_s)

    async def _read_share_ids(self, accounts: Sequence[bytes], deadline_s: float) -> dict[bytes, Mapping[int, bytes]]:
        """Return, by account and group, the ids of the system-owned *share accounts* that book moves between buckets.

        With these ids they can be read like ordinary accounts.
        """
        readings = await asyncio.gather(*(self._buckets.read_all_buckets(account, deadline_s) for account in accounts))
        return {
            account: {group: report.share_id for group, report in reports.items()}
            for account, reports in zip(accounts, readings, strict=True)
        }

    def _combine_buckets(
        self, account: bytes, responses: _ResponsesByAccount, shares: Mapping[int, bytes]
    ) -> AccountAnswer:
        """Return the home group's response for a split account, with the balances of all buckets added up.

        Moves between buckets are omitted because they cancel out.
        """
        bucket_responses = responses[account]
        combined_response = deepcopy(self._home_response(account, bucket_responses))
        if combined_response.WhichOneof("answer") == "state":
            combined_response.state.balances.CopyFrom(
                sum_balances([response.state.balances for response in bucket_responses.values()])
            )
            combined_response.buckets.extend(
                _build_bucket_state(bucket_responses[group], responses[share][group]) for group, share in shares.items()
            )
            combine_read_points(combined_response.read_at, bucket_responses.values())
        return combined_response

    def _home_response[M: Message](self, account: bytes, responses: Mapping[int, M]) -> M:
        """Return the response of the account's home group.

        Raises `CallFailed` if the account has moved since the read.
        """
        home = self._buckets.home_group(account)
        if home not in responses:
            raise CallFailed(stale_placement("the account has moved to another group; retry the request"))
        return responses[home]

    # ---- Balances at a past time ----

    async def balance_at(self, request: GetBalanceAtRequest, call_group: CallGroup) -> GetBalanceAtResponse:
        """Return the sum of the buckets' balances at the requested time. Raises `CallFailed`.

        All groups are read at one snapshot time, because "now" would be a different moment in each group.
        """
        is_stale = request.consistency.WhichOneof("level") == "stale"
        snapshot_ns = 0 if is_stale else await self._choose_snapshot_time(request, request.time, call_group)
        responses = await self._read_group_balances(request, snapshot_ns, call_group)
        if snapshot_ns == request.time:
            await self._require_reached(request.account, snapshot_ns, responses.values(), call_group)
        balances = [response.balance for response in responses.values()]
        debits = sum(unsigned(group_balance.debits_posted) for group_balance in balances)
        credits = sum(unsigned(group_balance.credits_posted) for group_balance in balances)
        balance = PostedBalance(
            debits_posted=uint128(debits), credits_posted=uint128(credits), balance=int128(credits - debits)
        )
        home_response = self._home_response(request.account, responses)
        combine_read_points(home_response.read_at, responses.values())
        return GetBalanceAtResponse(balance=balance, read_at=home_response.read_at, ledger=home_response.ledger)

    async def _read_group_balances(
        self, request: GetBalanceAtRequest, snapshot_ns: int, call_group: CallGroup
    ) -> dict[int, GetBalanceAtResponse]:
        """Read each group's balance at the requested time, counting only entries booked up to `snapshot_ns` unless it
        is 0.

        A group that has no bucket yet is left out.
        """
        group_request, home = deepcopy(request), self._buckets.home_group(request.account)

        async def read(snapshot_ns: int) -> dict[int, GetBalanceAtResponse]:
            requests = {
                group: call_group("GetBalanceAt", group, group_request, GetBalanceAtResponse, snapshot_ns)
                for group in self._groups()
            }
            return await _gather_from_buckets(requests, home)

        if request.basis != Basis.BASIS_VALUE:
            group_request.time = min(request.time, snapshot_ns or request.time)
        elif request.consistency.WhichOneof("level") != "stale":
            return await _read_snapshot(snapshot_ns, None, read, dict)
        return await read(0)

    # ---- Statements ----

    async def list_entries(self, request: ListEntriesRequest, call_group: CallGroup) -> ListEntriesResponse:
        """Merge the statements of a split account's buckets into one page. Raises `CallFailed`.

        All pages use the first page's snapshot time, because a group may book more entries between pages.
        """
        size = resolve_page_size(request.page_size)
        arguments = statement_token_arguments(request, request.basis)
        cursors = _decode_cursors(request, arguments)
        if cursors is None:
            snapshot_ns = await self._choose_snapshot_time(request, request.to_time - 1, call_group)
            cursors = {SNAPSHOT_KEY: _END_CURSOR._replace(skipped=snapshot_ns)}
            if request.page_token:
                cursors |= await self._resume_unsplit_statement(request, snapshot_ns, call_group)
        until_ns = cursors.get(SNAPSHOT_KEY, _END_CURSOR).skipped
        if new_groups := [group for group in self._groups() if group not in cursors]:  # A group may have been added.
            cursors |= await self._opening_cursors(new_groups, request, until_ns, call_group)
        read_at, pending_by_group, home = None, dict[int, _PendingEntries](), self._buckets.home_group(request.account)
        open_cursors = [(group, cursor) for group, cursor in sorted(cursors.items()) if not cursor.is_at_end]
        bounded_request = _limit_to_snapshot(request, until_ns)
        requests = {
            group: call_group(
                "ListEntries", group, _build_group_request(bounded_request, cursor, size), ListEntriesResponse
            )
            for group, cursor in open_cursors
        }
        pages = await _gather_from_buckets(requests, home)
        if until_ns == request.to_time - 1 and not request.page_token:
            await self._require_reached(request.account, until_ns, pages.values(), call_group)
        for group, page in sorted(pages.items(), reverse=request.newest_first):
            pending_by_group[group] = _PendingEntries(cursors[group], page, until_ns)
            read_at = page.read_at if read_at is None or group == home else read_at
        if read_at is not None:
            combine_read_points(read_at, pages.values())
        entries = list(_merge_entries(pending_by_group, cursors, request, size))
        for group, _ in open_cursors:
            next_cursor = pending_by_group[group].cursor() if group in pending_by_group else _END_CURSOR
            cursors[group] = next_cursor._replace(balance=cursors[group].balance)
        is_last_page = all(cursor.is_at_end for cursor in cursors.values())
        token = "" if is_last_page else make_token(arguments, tuple(_pack_cursors(cursors)))
        return ListEntriesResponse(
            entries=entries, next_page_token=token, read_at=read_at, is_newest_first=request.newest_first
        )

    async def _resume_unsplit_statement(
        self, request: ListEntriesRequest, until_ns: int, call_group: CallGroup
    ) -> dict[int, _StatementCursor]:
        """Return the cursors that continue a statement whose first page was read before the account was split.

        The other groups' entries were all booked later. A statement by value date or with the newest entry first omits
        them, as it omits every entry booked after its first page.
        """
        state = read_token(request.page_token, _group_token_arguments(request))
        group_request = _build_group_request(request, _StatementCursor(request.page_token, 0, 0, False), 1)
        home = self._buckets.home_group(request.account)
        page = await call_group("ListEntries", home, group_request, ListEntriesResponse)
        balance = sum(signed(entry.running_balance) for entry in page.entries)
        balance -= 0 if request.newest_first else sum(map(_signed_amount, page.entries))
        token = make_token(_group_token_arguments(_limit_to_snapshot(request, until_ns)), tuple(state))
        omits_later = request.basis == Basis.BASIS_VALUE or request.newest_first
        other_cursors = dict.fromkeys(self._groups(), _END_CURSOR) if omits_later else {}
        return other_cursors | {home: _StatementCursor(token, 0, balance, False)}

    async def _choose_snapshot_time(
        self, request: ListEntriesRequest | GetBalanceAtRequest, until_ns: int, call_group: CallGroup
    ) -> int:
        """Return the time as of which all groups are read.

        That is `until_ns` if it is a past booking time, and otherwise the latest of the groups' current times.
        """
        is_stale = request.consistency.WhichOneof("level") == "stale"
        if request.basis != Basis.BASIS_VALUE and not is_stale and has_passed(until_ns):
            return until_ns
        time_request = GetAccountsRequest(consistency=request.consistency)
        return await self._read_newest_time(request.account, time_request, call_group)

    async def _read_newest_time(self, account: bytes, template: GetAccountsRequest, call_group: CallGroup) -> int:
        responses = await _read_from_groups({group: [account] for group in self._groups()}, template, call_group)
        return max(_read_times(responses[account].values()))

    async def _require_reached(
        self,
        account: bytes,
        snapshot_ns: int,
        responses: Iterable[GetBalanceAtResponse | ListEntriesResponse],
        call_group: CallGroup,
    ) -> None:
        """Raise `CallFailed` if a snapshot time has passed only on this router's clock.

        Each group then returns its own present, so the responses are from different instants.
        """
        is_far_ahead = all(response.read_at.as_of < snapshot_ns - AWAITED_NS_MAX for response in responses)
        if is_far_ahead and await self._read_newest_time(account, _LINEARIZABLE_READ, call_group) < snapshot_ns:
            raise CallFailed(_TIME_NOT_REACHED)

    async def _opening_cursors(
        self, groups: Iterable[int], request: ListEntriesRequest, until_ns: int, call_group: CallGroup
    ) -> dict[int, _StatementCursor]:
        """Return the starting cursor in each group's statement of a split account, with opening balances from one
        snapshot. If the newest entry comes first, those are the closing balances.
        """
        is_by_value = request.basis == Basis.BASIS_VALUE
        if (
            (is_by_value or request.newest_first) and until_ns and request.page_token
        ):  # A new group has only later entries.
            return dict.fromkeys(groups, _END_CURSOR)
        # In the other cases, reading the opening balances also advances each group's time to the snapshot time.
        if not (request.from_time or is_by_value or request.newest_first):
            return dict.fromkeys(groups, _StatementCursor("", 0, 0, False))
        before_ns = (request.to_time or _END_OF_TIME_NS) - 1 if request.newest_first else max(0, request.from_time - 1)
        balance_request = GetBalanceAtRequest(
            account=request.account, basis=request.basis, time=before_ns, consistency=request.consistency
        )
        responses = await self._read_group_balances(balance_request, until_ns, call_group)
        balances = {group: signed(response.balance.balance) for group, response in responses.items()}
        return {
            group: _StatementCursor("", 0, balances[group], False) if group in balances else _END_CURSOR
            for group in groups
        }


class _StatementCursor(NamedTuple):
    """The position reached in the statement of one group's bucket of a split account."""

    token: str
    """The group's page token for the page that contains the next entry."""
    skipped: int
    """The number of statement entries on the group's current page that were already returned.

    Under `SNAPSHOT_KEY`, it is the statement's snapshot time.
    """
    balance: int
    """The bucket's balance after the last returned entry, or before it if the newest entry comes first."""
    is_at_end: bool


_TokenBalance = Annotated[str, msgspec.Meta(pattern="^-?[0-9]{1,40}$")]
"""A bucket's balance in a page token. It is a text, because it can exceed 64 bits."""
_END_CURSOR: Final = _StatementCursor("", 0, 0, True)
_NO_BUCKET_REASONS: Final = frozenset({Reason.PLACED_ELSEWHERE, Reason.ACCOUNT_NOT_FOUND})


async def _gather_from_buckets[T](requests: Mapping[int, Awaitable[T]], home: int) -> dict[int, T]:
    """Return the responses of the groups that have a bucket of an account. Raises `CallFailed` for any other fault."""
    responses = await gather_responses(requests)
    for group, fault in separate_faults(responses)[1].items():
        if group != home and fault.reason in _NO_BUCKET_REASONS:
            del responses[group]
    return require_all(responses)


def _limit_to_snapshot(request: ListEntriesRequest, until_ns: int) -> ListEntriesRequest:
    """Return a copy of the request that ends at the snapshot time, unless its range is one of value dates."""
    return limit_to_snapshot(request, 0 if request.basis == Basis.BASIS_VALUE else until_ns)


def _group_token_arguments(request: ListEntriesRequest) -> tuple[object, ...]:
    """Return the request arguments to which a group binds its own page tokens."""
    return statement_token_arguments(request, request.basis or Basis.BASIS_BOOKED)


def _build_group_request(request: ListEntriesRequest, cursor: _StatementCursor, size: int) -> ListEntriesRequest:
    """Return the request for the page of one group's statement at `cursor`."""
    group_request = deepcopy(request)
    group_request.page_token, group_request.page_size = cursor.token, max(size, cursor.skipped + 1)
    group_request.packed = False  # The entries are merged one by one.
    return group_request


class _PendingEntries(PendingPage[Entry]):
    """The statement entries of one group's page that have not been returned to the caller yet."""

    def __init__(self, cursor: _StatementCursor, page: ListEntriesResponse, until_ns: int) -> None:
        entries = [entry for entry in page.entries if entry.timestamp <= until_ns or not until_ns]
        super().__init__(entries, page.next_page_token, cursor.skipped)
        self._cursor = cursor

    def cursor(self) -> _StatementCursor:
        """Return the cursor at which the next request must continue."""
        if not self.is_exhausted:
            return self._cursor._replace(skipped=self.index)
        if not self.next_token:
            return _END_CURSOR
        return _StatementCursor(self.next_token, self.index - len(self.items), 0, False)


def _merge_entries(
    pending: dict[int, _PendingEntries], cursors: dict[int, _StatementCursor], request: ListEntriesRequest, size: int
) -> Iterable[Entry]:
    """Yield up to `size` statement entries of all buckets in time order, with the running balance of the whole account.

    Entries with the same time keep the order of `pending`. Each group's balance in `cursors` is updated.
    """
    total_balance = sum(cursor.balance for cursor in cursors.values())
    get_time = attrgetter("effective_at" if request.basis == Basis.BASIS_VALUE else "timestamp")
    for group, entry in merge_pages(pending, size, get_time, newest_first=request.newest_first):
        change = -_signed_amount(entry) if request.newest_first else _signed_amount(entry)
        entry.running_balance.CopyFrom(int128(total_balance if request.newest_first else total_balance + change))
        total_balance += change
        cursors[group] = cursors[group]._replace(balance=cursors[group].balance + change)
        yield entry


def _signed_amount(entry: Entry) -> int:
    return unsigned(entry.amount) * (1 if entry.side == EntrySide.ENTRY_SIDE_CREDIT else -1)


def _pack_cursors(cursors: Mapping[int, _StatementCursor]) -> Iterator[object]:
    for group, cursor in sorted(cursors.items()):
        yield from (group, cursor.token, cursor.skipped, str(cursor.balance), cursor.is_at_end)


def _decode_cursors(request: ListEntriesRequest, arguments: tuple[object, ...]) -> dict[int, _StatementCursor] | None:
    """Decode the page token of a split account's statement into one cursor per group.

    Return None if there is no token or the home group issued it before the split.
    """
    if not request.page_token:
        return None
    with suppress(CallFailed):
        if len(read_token(request.page_token, _group_token_arguments(request))) == 1:
            return None
    cursors = split_token_state(
        read_token(request.page_token, arguments), tuple[TokenCursorKey, str, TokenCount, _TokenBalance, bool]
    )
    if any(not ended if group == SNAPSHOT_KEY else skipped > PAGE_SIZE_MAX for group, _, skipped, _, ended in cursors):
        raise invalid_token_error()
    return {
        group: _StatementCursor(page, skipped, int(balance), ended) for group, page, skipped, balance, ended in cursors
    }


def sum_balances(heads: Sequence[Balances], moves: Sequence[Balances] = ()) -> Balances:
    """Add up the balances that callers' transfers produced in a split account's buckets (`heads`).

    The balances from moves between buckets (`moves`) count only toward `balance` and `available`.
    """
    names: tuple[str, ...] = AccountCounters._fields
    if any(balances.HasField("debits_under_way") for balances in heads):
        names += ("debits_under_way", "credits_under_way")
    sums = {name: sum(unsigned(getattr(balances, name)) for balances in heads) for name in names}
    counters: dict[str, Any] = {name: uint128(total) for name, total in sums.items()}
    moved_amount = sum(signed(balances.balance) for balances in moves)
    return Balances(
        **counters,
        balance=int128(sums["credits_posted"] - sums["debits_posted"] + moved_amount),
        available=encode_available(sum(signed(balances.available) for balances in (*heads, *moves))),
    )


def _build_bucket_state(head: AccountAnswer, share: AccountAnswer) -> BucketState:
    """Build one bucket's state from its balances of callers' transfers (`head`) and of moves between buckets (`share`).

    No move is in transit in a snapshot, because both sides of a move are booked with the same time.
    """
    moves = share.state.balances
    return BucketState(
        group=head.read_at.group,
        balances=sum_balances([head.state.balances], [moves]),
        moved_in=moves.balance,
        moving_out=uint128(0),
        log_index=head.read_at.log_index,
    )


def combine_read_points(point: ReadPoint, responses: Iterable[_BalanceResponse | ListEntriesResponse]) -> None:
    """Make a combined response as stale as its stalest group response, and unordered if any of them is."""
    points = [response.read_at for response in responses]
    point.is_unordered = any(part.is_unordered for part in points)
    if ages := [part.stale_ms for part in points if part.HasField("stale_ms")]:
        point.stale_ms = max(ages)


def is_bucket(answer: AccountAnswer) -> bool:
    """Return whether a group's response marks the account as split."""
    return ACCOUNT_FLAG_BUCKET in answer.state.account.flags


def _split_ids(page: ListAccountsResponse) -> list[bytes]:
    return [response.state.account.id for response in page.accounts if is_bucket(response)]


def _page_responses(page: ListAccountsResponse, buckets: _ResponsesByAccount) -> _ResponsesByAccount:
    """Return the responses for a page's accounts, taking those of split accounts from `buckets`."""
    homes = {response.state.account.id: {response.read_at.group: response} for response in page.accounts}
    for account in buckets.keys() & homes.keys():
        if any(map(is_bucket, homes[account].values())):
            homes[account] = buckets[account]
    return homes


def items_needing_snapshot(responses: Sequence[AccountAnswer]) -> list[int]:
    """Return the indexes of the accounts in a response that must be read again to form one consistent snapshot.

    The result is empty if no account is split and the responses come from one group.
    """
    # A response also has `read_at` if the account was not found.
    items = [item for item, response in enumerate(responses) if response.HasField("read_at")]
    is_spread = len({responses[item].read_at.group for item in items}) > 1 and any(
        response.HasField("state") for response in responses
    )
    return items if is_spread or any(map(is_bucket, responses)) else []


async def _read_from_groups(
    ids_by_group: Mapping[int, Sequence[bytes]],
    template: GetAccountsRequest,
    call_group: CallGroup,
    snapshot_ns: int = 0,
) -> _ResponsesByAccount:
    """Read the given accounts from each group concurrently. Raises `CallFailed`."""
    build_request = partial(GetAccountsRequest, consistency=template.consistency, with_buckets=template.with_buckets)
    request_by_group = {group: build_request(ids=ids) for group, ids in ids_by_group.items() if ids}
    requests = {
        group: call_group("GetAccounts", group, request, GetAccountsResponse, snapshot_ns)
        for group, request in request_by_group.items()
    }
    responses = _ResponsesByAccount()
    for group, group_response in require_all(await gather_responses(requests)).items():
        for account, response in zip(ids_by_group[group], group_response.accounts, strict=True):
            responses.setdefault(account, {})[group] = response
    return responses


async def _read_snapshot[T, K](
    snapshot_ns: int,
    before: T | None,
    read: Callable[[int], Awaitable[T]],
    extract_responses: Callable[[T], Mapping[K, _BalanceResponse]],
    *,
    has_split: bool = True,
    account_count: int = 1,
) -> T:
    """Read from several groups as of one time, and retry with a later time if a group cannot serve that snapshot.

    Two equal reads in a row also count as a snapshot. If the snapshot read is slow, the current values are therefore
    read concurrently and compared with `before`, so that a quiet account does not wait for a slow clock. That check
    never delays or fails a snapshot read that succeeds, because the cause may be a slow group instead of a slow clock.

    Groups whose times are apart have no common snapshot, so their current values are returned with the
    mark `is_unordered`. Raises `CallFailed`.
    """
    fault, slow_after_s = _KEEPS_CHANGING, CLOCK_WAIT_THRESHOLD_S + account_count * READ_S_PER_ACCOUNT_MAX
    for _ in range(SNAPSHOT_ATTEMPTS_MAX):
        snapshot_read, is_same = asyncio.ensure_future(read(snapshot_ns)), _has_equal_values
        current_read: asyncio.Future[T] | None = None
        try:
            await asyncio.wait({snapshot_read}, timeout=slow_after_s)
            previous = before  # `before` must stay a read that ended before the snapshot read started.
            for _ in range(2):  # The second read is needed only if `before` does not include the share accounts.
                if previous is None or snapshot_read.done():
                    break
                current_read = asyncio.ensure_future(read(0))
                await asyncio.wait({snapshot_read, current_read}, return_when=asyncio.FIRST_COMPLETED)
                if snapshot_read.done() or current_read.exception() is not None:
                    break
                earlier, current = extract_responses(previous), extract_responses(current_read.result())
                if _is_unchanged(earlier, current):
                    return current_read.result()
                previous = current_read.result()
                if current.keys() <= earlier.keys():
                    break
            new_result = await snapshot_read
            if not has_split or _read_times(extract_responses(new_result).values()) <= {snapshot_ns}:
                return new_result
        except CallFailed as error:
            if error.fault.reason != Reason.MOMENT_UNKNOWN:
                raise
            # A read that is already under way supplies the next snapshot time without another round trip.
            fault, new_result, is_same = error.fault, await (current_read or read(0)), _is_unchanged
        finally:
            snapshot_read.cancel()
            if current_read is not None:
                current_read.cancel()
        responses = extract_responses(new_result)
        is_unordered = any(response.read_at.is_unordered for response in responses.values())
        if is_unordered or (before is not None and is_same(extract_responses(before), responses)):
            return new_result
        before, snapshot_ns = new_result, max(_read_times(responses.values()))
    raise CallFailed(fault)


def _is_unchanged[K](before: Mapping[K, _BalanceResponse], after: Mapping[K, _BalanceResponse]) -> bool:
    """Return whether two reads of the same accounts prove that nothing changed between them.

    Equal posted totals rule out new postings, because those totals only grow. Equal reserved amounts can hide a change,
    because a reservation can open and end between the reads. That takes two log records, so if any amount is reserved,
    each group may have logged at most one new record. One record is allowed because it may only have advanced the
    group's time.
    """
    if not _has_equal_values(before, after):
        return False
    all_balances = (response.state.balances for response in after.values() if isinstance(response, AccountAnswer))
    has_reservations = any(
        unsigned(balances.debits_reserved) or unsigned(balances.credits_reserved) for balances in all_balances
    )
    return not has_reservations or all(
        response.read_at.log_index <= before[key].read_at.log_index + 1 for key, response in after.items()
    )


def _flatten(responses: _ResponsesByAccount) -> dict[tuple[bytes, int], AccountAnswer]:
    return {
        (account, group): response for account, by_group in responses.items() for group, response in by_group.items()
    }


def _has_equal_values[K](before: Mapping[K, _BalanceResponse], after: Mapping[K, _BalanceResponse]) -> bool:
    return _extract_values(before) == _extract_values(after)


def _extract_values[K](responses: Mapping[K, _BalanceResponse]) -> dict[K, Message]:
    return {key: item.state if isinstance(item, AccountAnswer) else item.balance for key, item in responses.items()}


def _read_times(answers: Iterable[_BalanceResponse]) -> set[int]:
    return {response.read_at.as_of for response in answers}
