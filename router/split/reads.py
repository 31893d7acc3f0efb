"""A split account read as one: its balance, its balance at a time, its statement.

Each group says how late it is, once all has ended that was under way on the account there
(`engine.service.reading.atomic_reads`). The latest of these times is the moment: all that was answered is booked by
then, and all groups tell what they had then (`engine.service.reading.snapshot_reads`). Where one cannot, as it is of an
earlier release, its clock is far behind or an account was updated since, a later moment is tried, until all say the
same twice."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeVar

from google.protobuf.message import Message

from engine.core.split.buckets import CARRIED_FLAGS
from engine.core.split.pools import Counters
from engine.rpc.faults import CallFailed, Fault, Reason, stale_placement, unavailable
from engine.rpc.page_tokens import make_token, not_ours, page_size_of, read_token
from postingengine.amounts import int128, signed, uint128, unsigned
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
from router.fan_out import Ask, all_of, answers_of, has_passed
from router.split.buckets import Buckets
from router.split.funds import contended

COLLECTIONS_MAX: Final = 10
"""How often the groups are asked for two collections that agree."""
CLOCK_S: Final = 0.1
"""Groups that take longer to tell of a moment may be waiting for their clocks to get there."""
_NOW: Final = GetAccountsRequest()

K = TypeVar("K")
M = TypeVar("M", bound=Message)
T = TypeVar("T")
_Answer = AccountAnswer | GetBalanceAtResponse
_Told = dict[bytes, dict[int, AccountAnswer]]
"""By account, then group."""


class SplitReading:
    """Reads accounts of the map from all groups."""

    def __init__(self, buckets: Buckets, groups: Callable[[], Sequence[int]]) -> None:
        """groups: the cluster's, ascending."""
        self._buckets, self._groups = buckets, groups

    # ---- now ----

    async def accounts(
        self, request: GetAccountsRequest, told: Sequence[AccountAnswer], ask: Ask, deadline_s: float
    ) -> list[AccountAnswer]:
        """Return accounts as of one moment, and each split one as one. told: what their homes said a moment ago. Raises
        `CallFailed`."""
        is_stale = request.consistency.WhichOneof("level") == "stale"
        split = [account for account, one in zip(request.ids, told, strict=True) if is_bucket(one)]
        shares = await self._shares(split, deadline_s) if request.with_buckets and not is_stale else {}
        slices = {at: [*split, *(own[at] for own in shares.values() if at in own)] for at in self._groups()}
        wanted = {group: [*own] for group, own in slices.items()}
        for account, one in zip(request.ids, told, strict=True):
            if not is_bucket(one):
                wanted[one.read_at.group].append(account)
        found = {account: {one.read_at.group: one} for account, one in zip(request.ids, told, strict=True)}
        found |= await _in_groups(slices, request, ask)
        if not is_stale:
            moment_ns, read = max(_times(_flat(found).values())), partial(_in_groups, wanted, request, ask)
            found = await _of_one_moment(moment_ns, found, read, _flat, has_split=bool(split))
            await self._level(found, deadline_s)
        joined = [
            self._joined(account, found, shares.get(account, {}))
            if is_bucket(one)
            else found[account][one.read_at.group]
            for account, one in zip(request.ids, told, strict=True)
        ]
        is_split_since = sum(map(is_bucket, joined)) > len(split)
        return await self.accounts(request, joined, ask, deadline_s) if is_split_since else joined

    async def listed(
        self,
        first: ListAccountsResponse,
        again: Callable[[int], Awaitable[ListAccountsResponse]],
        ask: Ask,
        deadline_s: float,
    ) -> ListAccountsResponse:
        """Return a page as of one moment, which accounts it has as well as their balances, and each split one as one.
        first: what their homes listed a moment ago; again: has them list as of a moment. Raises `CallFailed`."""

        async def read(moment_ns: int, page: ListAccountsResponse | None = None) -> tuple[ListAccountsResponse, _Told]:
            page = await again(moment_ns) if page is None else page
            split = [one.state.account.id for one in page.accounts if is_bucket(one)]
            homes = {one.state.account.id: {one.read_at.group: one} for one in page.accounts}
            return page, homes | await _in_groups(dict.fromkeys(self._groups(), split), _NOW, ask, moment_ns)

        before = await read(0, first)
        moment_ns, has_split = max(_times(_flat(before[1]).values())), any(map(is_bucket, first.accounts))
        page, found = await _of_one_moment(moment_ns, before, read, lambda one: _flat(one[1]), has_split=has_split)
        await self._level(found, deadline_s)
        for one in filter(is_bucket, page.accounts):
            one.CopyFrom(self._joined(one.state.account.id, found, {}))
        return page

    async def _level(self, found: _Told, deadline_s: float) -> None:
        """Finish updates that some buckets lack, before their home's word is told: who reads that an account is thawed
        may pay at once. Raises `CallFailed`."""
        behind = defaultdict[int, list[bytes]](list)
        for account, heads in found.items():
            buckets = {group: one.state for group, one in heads.items() if is_bucket(one)}
            newest = max(buckets.values(), key=lambda one: one.version, default=AccountState())
            for group, one in buckets.items():
                if (
                    one.version < newest.version
                    and (sum(one.account.flags) ^ sum(newest.account.flags)) & CARRIED_FLAGS
                ):
                    behind[group].append(account)
        await asyncio.gather(*(self._buckets.make(group, own, deadline_s) for group, own in behind.items()))

    async def _shares(self, accounts: Sequence[bytes], deadline_s: float) -> dict[bytes, Mapping[int, bytes]]:
        """Return the ids of the share accounts of each, by group: they are read as any other account."""
        found = await asyncio.gather(*(self._buckets.collect(one, deadline_s) for one in dict.fromkeys(accounts)))
        return {one.account: one.shares for one in found}

    def _joined(self, account: bytes, found: _Told, shares: Mapping[int, bytes]) -> AccountAnswer:
        """Return what the home says of an account, with the balances of all heads: moves cancel."""
        answer, heads = AccountAnswer(), found[account]
        answer.CopyFrom(self._at_home(account, heads))
        if answer.WhichOneof("answer") == "state":
            answer.state.balances.CopyFrom(_sum_of([one.state.balances for one in heads.values()]))
            answer.buckets.extend(_bucket(heads[at], found[share][at]) for at, share in shares.items())
            _be_as_old_as(answer.read_at, (one.read_at for one in heads.values()))
        return answer

    def _at_home(self, account: bytes, found: Mapping[int, M]) -> M:
        """Return what an account's home said; raises `CallFailed` if it has moved since the groups were asked."""
        home = self._buckets.home_of(account)
        if home not in found:
            raise CallFailed(stale_placement("the account has moved to another group; ask again"))
        return found[home]

    # ---- as of a time ----

    async def balance_at(self, request: GetBalanceAtRequest, ask: Ask) -> GetBalanceAtResponse:
        """Add the groups' balances at a time up; raises `CallFailed`.

        That is one moment: what each group has "until now" would be another one in each."""
        is_stale = request.consistency.WhichOneof("level") == "stale"
        found = await self._balances_at(request, 0 if is_stale else await self._moment(request, request.time, ask), ask)
        balances = [one.balance for _, one in found]
        debits = sum(unsigned(one.debits_posted) for one in balances)
        credits = sum(unsigned(one.credits_posted) for one in balances)
        balance = PostedBalance(
            debits_posted=uint128(debits), credits_posted=uint128(credits), balance=int128(credits - debits)
        )
        read_at = self._at_home(request.account, dict(found)).read_at
        _be_as_old_as(read_at, (one.read_at for _, one in found))
        return GetBalanceAtResponse(balance=balance, read_at=read_at)

    async def _balances_at(
        self, request: GetBalanceAtRequest, moment_ns: int, ask: Ask
    ) -> list[tuple[int, GetBalanceAtResponse]]:
        """Ask every group for its balance at a time, of what is booked until a moment, if there is one. A group that
        has no bucket yet has nothing to say."""
        part, home = GetBalanceAtRequest(), self._home(request)
        part.CopyFrom(request)

        async def read(moment_ns: int) -> list[tuple[int, GetBalanceAtResponse]]:
            kind = GetBalanceAtResponse
            found = await answers_of({at: ask("GetBalanceAt", at, part, kind, moment_ns) for at in self._groups()})
            return list(all_of({at: one for at, one in found.items() if at == home or not _has_none(one)}).items())

        if request.basis != Basis.BASIS_VALUE:
            part.time = min(request.time, moment_ns or request.time)
        elif request.consistency.WhichOneof("level") != "stale":
            return await _of_one_moment(moment_ns, None, read, dict)
        return await read(0)

    def _home(self, request: ListEntriesRequest | GetBalanceAtRequest) -> int:
        return self._buckets.home_of(request.account)

    # ---- statements ----

    async def entries(self, request: ListEntriesRequest, ask: Ask) -> ListEntriesResponse:
        """Merge the groups' statements into a page of one; raises `CallFailed`.

        All pages are of one moment: each group has its own "now", and may have got more since its last page."""
        size = page_size_of(request.page_size)
        arguments = (bytes(request.account), int(request.basis), request.from_time, request.to_time)
        cursors = _cursors_of(request, arguments)
        if cursors is None:
            cursors = {_UNTIL: _END._replace(skipped=await self._moment(request, request.to_time - 1, ask))}
            if request.page_token:
                cursors |= await self._begun_at_home(request, cursors[_UNTIL].skipped, ask)
        until_ns = cursors.get(_UNTIL, _END).skipped  # 0: an earlier router began
        if fresh := [group for group in self._groups() if group not in cursors]:  # one may have been added since
            cursors |= await self._openings(fresh, request, until_ns, ask)
        read_at, lines, home = None, dict[int, _Lines](), self._home(request)
        wanted = [(group, cursor) for group, cursor in sorted(cursors.items()) if not cursor.is_at_end]
        bounded = _bounded(request, until_ns)
        asked = {
            group: ask("ListEntries", group, _part(bounded, one, size), ListEntriesResponse) for group, one in wanted
        }
        found = await answers_of(asked)
        pages = all_of({group: one for group, one in found.items() if group == home or not _has_none(one)})
        for group, page in pages.items():
            lines[group] = _Lines(cursors[group], page, until_ns)
            read_at = page.read_at if read_at is None or group == home else read_at
        if read_at is not None:
            _be_as_old_as(read_at, (page.read_at for page in pages.values()))
        entries = list(_merged(lines, cursors, request.basis, size))
        after = {
            group: lines[group].cursor() if group in lines else cursor if cursor.is_at_end else _END
            for group, cursor in cursors.items()
        }
        after = {group: cursor._replace(balance=cursors[group].balance) for group, cursor in after.items()}
        is_over = all(cursor.is_at_end for cursor in after.values())
        state = tuple(part for group, one in sorted(after.items()) for part in _packed(group, one))
        token = "" if is_over else make_token(arguments, state)
        return ListEntriesResponse(entries=entries, next_page_token=token, read_at=read_at)

    async def _begun_at_home(self, request: ListEntriesRequest, until_ns: int, ask: Ask) -> "dict[int, _Cursor]":
        """Return where a statement goes on that its home began alone, before the split. What other groups have came
        later: by value date that is left out, as all is that came behind the first page."""
        state = read_token(request.page_token, _as_at_home(request))
        part = _part(request, _Cursor(request.page_token, 0, 0, False), 1)
        page: ListEntriesResponse = await ask("ListEntries", self._home(request), part, ListEntriesResponse)
        balance = sum(signed(one.running_balance) - _amount_of(one) for one in page.entries)
        token = make_token(_as_at_home(_bounded(request, until_ns)), tuple(state))
        others = dict.fromkeys(self._groups(), _END) if request.basis == Basis.BASIS_VALUE else {}
        return others | {self._home(request): _Cursor(token, 0, balance, False)}

    async def _moment(self, request: ListEntriesRequest | GetBalanceAtRequest, until_ns: int, ask: Ask) -> int:
        """Return until when all is booked that was answered by now, or what is asked for, if that is past."""
        is_stale = request.consistency.WhichOneof("level") == "stale"
        if request.basis != Basis.BASIS_VALUE and not is_stale and has_passed(until_ns):
            return until_ns
        asked = GetAccountsRequest(consistency=request.consistency)
        found = await _in_groups({group: [request.account] for group in self._groups()}, asked, ask)
        return max(_times(found[request.account].values()))

    async def _openings(
        self, groups: Iterable[int], request: ListEntriesRequest, until_ns: int, ask: Ask
    ) -> "dict[int, _Cursor]":
        """Return where the statements of groups begin, and with which balances: those of one moment."""
        is_by_value = request.basis == Basis.BASIS_VALUE
        if is_by_value and until_ns and request.page_token:  # what a new group has came later
            return dict.fromkeys(groups, _END)
        if not request.from_time and not is_by_value:  # else asking also brings each group's time to the moment
            return dict.fromkeys(groups, _Cursor("", 0, 0, False))
        before_ns = max(0, request.from_time - 1)
        part = GetBalanceAtRequest(
            account=request.account, basis=request.basis, time=before_ns, consistency=request.consistency
        )
        balances = {group: signed(one.balance.balance) for group, one in await self._balances_at(part, until_ns, ask)}
        return {group: _Cursor("", 0, balances[group], False) if group in balances else _END for group in groups}


class _Cursor(NamedTuple):
    """How far one group's statement has been sent."""

    token: str
    """Of the group's page that the next line is on."""
    skipped: int
    """Lines of that page that have been sent."""
    balance: int
    """After the last line sent."""
    is_at_end: bool


_END: Final = _Cursor("", 0, 0, True)
_UNTIL: Final = -1
"""No group: its cursor has the moment that all pages are of, where others have how much was sent."""
_NO_BUCKET: Final = frozenset({Reason.PLACED_ELSEWHERE, Reason.ACCOUNT_NOT_FOUND})


def _has_none(answer: object) -> bool:
    """Whether a group says that it has no bucket."""
    return isinstance(answer, Fault) and answer.reason in _NO_BUCKET


def _bounded(request: ListEntriesRequest, until_ns: int) -> ListEntriesRequest:
    """Return a request for what is booked until a moment, if there is one."""
    bounded = ListEntriesRequest()
    bounded.CopyFrom(request)
    if until_ns and request.basis != Basis.BASIS_VALUE:
        bounded.to_time = min(request.to_time or until_ns + 1, until_ns + 1)
    return bounded


def _as_at_home(request: ListEntriesRequest) -> tuple[object, ...]:
    """Return what a group binds its own page tokens to."""
    return bytes(request.account), int(request.basis or Basis.BASIS_BOOKED), request.from_time, request.to_time


def _part(whole: ListEntriesRequest, cursor: _Cursor, size: int) -> ListEntriesRequest:
    """Return what to ask a group for."""
    part = ListEntriesRequest()
    part.CopyFrom(whole)
    part.page_token, part.page_size = cursor.token, max(size, cursor.skipped + 1)
    part.packed = False  # lines are merged one by one
    return part


class _Lines:
    """The lines of one group's page that have not been sent."""

    def __init__(self, cursor: _Cursor, page: ListEntriesResponse, until_ns: int) -> None:
        self._cursor, self._next_token = cursor, page.next_page_token
        self._entries = [one for one in page.entries if one.timestamp <= until_ns or not until_ns]
        self._at = min(cursor.skipped, len(self._entries))

    @property
    def next(self) -> Entry | None:
        """The next line, if there is one on this page."""
        return self._entries[self._at] if self._at < len(self._entries) else None

    @property
    def goes_on(self) -> bool:
        """Whether there are more lines behind this page, whose times are not known."""
        return bool(self._next_token)

    def take(self) -> Entry:
        """Return the next line, and step on."""
        self._at += 1
        return self._entries[self._at - 1]

    def cursor(self) -> _Cursor:
        """Return where to go on."""
        if self._at < len(self._entries):
            return self._cursor._replace(skipped=self._at)
        if not self._next_token:
            return _END
        return _Cursor(self._next_token, max(0, self._cursor.skipped - len(self._entries)), 0, False)


def _merged(lines: dict[int, _Lines], cursors: dict[int, _Cursor], basis: int, size: int) -> Iterable[Entry]:
    """Yield lines in the order of the basis, then group, with running balances of the whole, until a page is full or a
    group's page ends behind which it has more. Notes each group's balance in its cursor."""
    whole = sum(cursor.balance for cursor in cursors.values())
    for _ in range(size):
        heads = [(line, group) for group, one in lines.items() if (line := one.next) is not None]
        if not heads or any(one.next is None and one.goes_on for one in lines.values()):
            return
        _, group = min(heads, key=lambda head: (_time(head[0], basis), head[1], head[0].position))
        line = lines[group].take()
        amount = _amount_of(line)
        whole += amount
        cursors[group] = cursors[group]._replace(balance=cursors[group].balance + amount)
        line.running_balance.CopyFrom(int128(whole))
        yield line


def _amount_of(line: Entry) -> int:
    return unsigned(line.amount) * (1 if line.side == EntrySide.ENTRY_SIDE_CREDIT else -1)


def _time(line: Entry, basis: int) -> int:
    return line.effective_at if basis == Basis.BASIS_VALUE else line.timestamp


def _packed(group: int, cursor: _Cursor) -> tuple[object, ...]:
    return group, cursor.token, cursor.skipped, str(cursor.balance), cursor.is_at_end


def _cursors_of(request: ListEntriesRequest, arguments: tuple[object, ...]) -> dict[int, _Cursor] | None:
    """Read a page token; None without one, and for one of the account's home alone, from before the split."""
    if not request.page_token:
        return None
    with suppress(CallFailed):
        if len(read_token(request.page_token, _as_at_home(request))) == 1:
            return None
    state = read_token(request.page_token, arguments)
    width = 1 + len(_Cursor._fields)
    if len(state) % width:
        raise not_ours()
    found = dict[int, _Cursor]()
    for at in range(0, len(state), width):
        group, page, skipped, balance, is_at_end = state[at : at + width]
        if not (isinstance(group, int) and isinstance(page, str) and isinstance(skipped, int)):
            raise not_ours()
        found[group] = _Cursor(page, skipped, int(str(balance)), bool(is_at_end))
    return found


def _sum_of(heads: Sequence[Balances], moves: Sequence[Balances] = ()) -> Balances:
    """Return what callers have posted to heads together; balance and what is available also with moves."""
    sums = Counters(*(sum(unsigned(getattr(one, name)) for one in heads) for name in Counters._fields))
    moved = sum(signed(one.balance) for one in moves)
    return Balances(
        debits_posted=uint128(sums.debits_posted),
        credits_posted=uint128(sums.credits_posted),
        debits_reserved=uint128(sums.debits_reserved),
        credits_reserved=uint128(sums.credits_reserved),
        balance=int128(sums.credits_posted - sums.debits_posted + moved),
        available=int128(sum(signed(one.available) for one in (*heads, *moves))),
    )


def _bucket(head: AccountAnswer, share: AccountAnswer) -> BucketState:
    """At one moment no move is on its way: both of its sides are booked at one time. Raises `CallFailed`."""
    if not share.HasField("state"):
        message = f"group {head.read_at.group} is of an earlier release, and cannot tell its bucket: upgrade it"
        raise CallFailed(unavailable(Reason.NOT_READY, message))
    moves = share.state.balances
    return BucketState(
        group=head.read_at.group,
        balances=_sum_of([head.state.balances], [moves]),
        moved_in=moves.balance,
        moving_out=uint128(0),
        log_index=head.read_at.log_index,
    )


def _be_as_old_as(point: ReadPoint, others: Iterable[ReadPoint]) -> None:
    """Let a stale answer of several groups be as old as the oldest."""
    ages = [one.stale_ms for one in others if one.HasField("stale_ms")]
    if ages:
        point.stale_ms = max(ages)


def is_bucket(answer: AccountAnswer) -> bool:
    """Whether a group says of an account that it was split."""
    return ACCOUNT_FLAG_BUCKET in answer.state.account.flags


def of_other_moments(told: Sequence[AccountAnswer]) -> list[int]:
    """Return which answers have to be read again to be of one moment: none where one group has told all there is."""
    items = [item for item, one in enumerate(told) if one.HasField("read_at")]  # also that there is no such account
    is_spread = len({told[item].read_at.group for item in items}) > 1 and any(one.HasField("state") for one in told)
    return items if is_spread or any(map(is_bucket, told)) else []


async def _in_groups(
    wanted: Mapping[int, Sequence[bytes]], how: GetAccountsRequest, ask: Ask, moment_ns: int = 0
) -> _Told:
    """Ask each group for some accounts; raises `CallFailed`."""
    part = partial(GetAccountsRequest, consistency=how.consistency, with_buckets=how.with_buckets)
    parts = {group: part(ids=ids) for group, ids in wanted.items() if ids}
    asked = {group: ask("GetAccounts", group, part, GetAccountsResponse, moment_ns) for group, part in parts.items()}
    found = _Told()
    for group, told in all_of(await answers_of(asked)).items():
        for account, one in zip(wanted[group], told.accounts, strict=True):
            found.setdefault(account, {})[group] = one
    return found


async def _of_one_moment(
    moment_ns: int,
    before: T | None,
    read: Callable[[int], Awaitable[T]],
    answers: Callable[[T], Mapping[K, _Answer]],
    *,
    has_split: bool = True,
) -> T:
    """Read as of a moment; again while groups cannot, and do not tell the same as the time before. What is as it was
    `before` waits for no clock. A group of an earlier release does not say that it cannot: without split accounts, it
    is believed as it always was."""
    fault = contended()
    for _ in range(COLLECTIONS_MAX):
        asked, is_same = asyncio.ensure_future(read(moment_ns)), _says_the_same
        try:
            await asyncio.wait({asked}, timeout=CLOCK_S)
            if before is not None and not asked.done():
                as_it_is = await read(0)
                if _has_rested(answers(before), answers(as_it_is)) and not asked.done():
                    return as_it_is
            after = await asked
            if not has_split or _times(answers(after).values()) <= {moment_ns}:
                return after
        except CallFailed as failed:
            if failed.fault.reason != Reason.MOMENT_UNKNOWN:
                raise
            fault, after, is_same = failed.fault, await read(0), _has_rested
        finally:
            asked.cancel()
        if before is not None and is_same(answers(before), answers(after)):
            return after
        before, moment_ns = after, max(_times(answers(after).values()))
    raise CallFailed(fault)


def _has_rested(before: Mapping[K, _Answer], after: Mapping[K, _Answer]) -> bool:
    """Whether groups say the same twice, and not by chance: what is posted only grows, but holds come and go. That
    takes two records; one may have brought a group's time to the moment."""
    if not _says_the_same(before, after):
        return False
    held = (one.state.balances for one in after.values() if isinstance(one, AccountAnswer))
    has_holds = any(unsigned(one.debits_reserved) or unsigned(one.credits_reserved) for one in held)
    return not has_holds or all(
        one.read_at.log_index <= before[key].read_at.log_index + 1 for key, one in after.items()
    )


def _flat(found: _Told) -> dict[tuple[bytes, int], AccountAnswer]:
    return {(account, group): one for account, own in found.items() for group, one in own.items()}


def _says_the_same(before: Mapping[K, _Answer], after: Mapping[K, _Answer]) -> bool:
    first, second = (
        {key: one.state if isinstance(one, AccountAnswer) else one.balance for key, one in answers.items()}
        for answers in (before, after)
    )
    return first == second


def _times(answers: Iterable[_Answer]) -> set[int]:
    return {one.read_at.as_of for one in answers}
