"""A split account read as one: its balance, its balance at a time, its statement.

The sum of the heads is linearizable once the groups say the same of all of them twice: nothing external happened
between the end of the first reading and the beginning of the second, so that the sum held at one moment of the call. It
costs two barriers in every group, and, while the account is being posted to, more: after `COLLECTIONS_MAX` the caller
is told so. Each group's reading waits for what was under way there (`engine.service.reading.whole_reads`)."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, TypeVar

from google.protobuf.message import Message

from engine.core.records import AccountFlag
from engine.core.split.pools import Bucket, Counters, Side, agree, balance_of, held_of, limited_side, pool_of
from engine.rpc.faults import CallFailed, Fault, Reason, invalid, stale_placement
from engine.rpc.page_tokens import make_token, page_size_of, read_token
from engine.rpc.typed import int128, number_of, uint128
from postingengine.v1.account_pb2 import AccountAnswer, Balances, BucketState
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetAccountsResponse,
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from postingengine.v1.statement_pb2 import Entry, EntrySide, PostedBalance
from postingengine.v1.types_pb2 import Basis, Int128, ReadPoint
from router.ask_groups import Ask, all_of, answers_of
from router.split.buckets import Buckets
from router.split.funds import contended

COLLECTIONS_MAX: Final = 10
"""How often the groups are asked for two collections that agree."""

M = TypeVar("M", bound=Message)
T = TypeVar("T")


class SplitReading:
    """Reads accounts of the map from all groups."""

    def __init__(self, buckets: Buckets, groups: Callable[[], Sequence[int]]) -> None:
        """groups: the cluster's, ascending."""
        self._buckets, self._groups = buckets, groups

    def is_split(self, account: bytes) -> bool:
        """Whether an account was ever split, as far as this router knows."""
        return account in self._buckets.map

    # ---- now ----

    async def account(self, account: bytes, request: GetAccountsRequest, ask: Ask, deadline_s: float) -> AccountAnswer:
        """Return a split account as one; raises `CallFailed`."""
        part = GetAccountsRequest(ids=[account], consistency=request.consistency)
        if request.consistency.WhichOneof("level") == "stale":
            return await self._stale(account, part, ask)
        if request.with_buckets:
            return await self._with_buckets(account, part, ask, deadline_s)
        found = await _said_twice(lambda: self._account_in_each(part, ask), _heads)
        return self._joined(account, found)

    async def _with_buckets(
        self, account: bytes, part: GetAccountsRequest, ask: Ask, deadline_s: float
    ) -> AccountAnswer:
        """Read what the groups have between two collections that agree: then buckets and sum are of one moment."""
        before = await self._buckets.collect(account, deadline_s)
        for _ in range(COLLECTIONS_MAX):
            found = await self._account_in_each(part, ask)
            after = await self._buckets.collect(account, deadline_s)
            if agree(before.buckets, after.buckets):
                answer = self._joined(account, found)
                if answer.WhichOneof("answer") == "state":
                    answer.buckets.extend(_bucket_state(one, after.log_indexes[one.group]) for one in after.buckets)
                return answer
            before = after
        raise CallFailed(contended())

    async def _account_in_each(self, part: GetAccountsRequest, ask: Ask) -> dict[int, AccountAnswer]:
        asked = {group: ask("GetAccounts", group, part, GetAccountsResponse) for group in self._groups()}
        return {group: answer.accounts[0] for group, answer in all_of(await answers_of(asked)).items()}

    def _joined(self, account: bytes, found: dict[int, AccountAnswer]) -> AccountAnswer:
        """Return what the home says of an account, with the balances of all groups."""
        answer = self._at_home(account, found)
        if answer.WhichOneof("answer") == "state":
            answer.state.balances.CopyFrom(_balances(_heads(found)))
        return answer

    def _at_home(self, account: bytes, found: Mapping[int, M]) -> M:
        """Return what an account's home said; raises `CallFailed` if it has moved since the groups were asked."""
        home = self._buckets.home_of(account)
        if home not in found:
            raise CallFailed(stale_placement("the account has moved to another group; ask again"))
        return found[home]

    async def _stale(self, account: bytes, part: GetAccountsRequest, ask: Ask) -> AccountAnswer:
        """Add up what replicas have applied, without asking whether that is all."""
        found = await self._account_in_each(part, ask)
        answer = self._joined(account, found)
        if answer.WhichOneof("answer") == "state":
            _be_as_old_as(answer.read_at, (one.read_at for one in found.values()))
        return answer

    # ---- as of a time ----

    async def balance_at(self, request: GetBalanceAtRequest, ask: Ask) -> GetBalanceAtResponse:
        """Add the groups' balances at a time up; raises `CallFailed`.

        That is one moment: what each group has "until now" would be another one in each. By value date any moment may
        get more, so that two readings must agree."""
        part = GetBalanceAtRequest()
        part.CopyFrom(request)
        if request.basis != Basis.BASIS_VALUE and request.consistency.WhichOneof("level") != "stale":
            part.time = min(request.time, await self._moment(request, ask))
        found = await self._balances_at(part, ask)
        balances = [one.balance for _, one in found]
        debits = sum(number_of(one.debits_posted) for one in balances)
        credits = sum(number_of(one.credits_posted) for one in balances)
        balance = PostedBalance(
            debits_posted=uint128(debits), credits_posted=uint128(credits), balance=int128(credits - debits)
        )
        read_at = self._at_home(request.account, dict(found)).read_at
        _be_as_old_as(read_at, (one.read_at for _, one in found))
        return GetBalanceAtResponse(balance=balance, read_at=read_at)

    async def _balances_at(self, request: GetBalanceAtRequest, ask: Ask) -> list[tuple[int, GetBalanceAtResponse]]:
        """Ask every group for its balance at a time, by value date until all say the same twice."""

        async def read() -> list[tuple[int, GetBalanceAtResponse]]:
            return await self._each("GetBalanceAt", request, GetBalanceAtResponse, ask)

        if request.basis != Basis.BASIS_VALUE or request.consistency.WhichOneof("level") == "stale":
            return await read()
        return await _said_twice(read, lambda found: [(group, one.balance) for group, one in found])

    async def _each(
        self, rpc: str, request: ListEntriesRequest | GetBalanceAtRequest, kind: type[M], ask: Ask
    ) -> list[tuple[int, M]]:
        """Ask every group; one that has no bucket yet has nothing to say."""
        found = await answers_of({group: ask(rpc, group, request, kind) for group in self._groups()})
        home = self._home(request)
        return list(all_of({group: one for group, one in found.items() if group == home or not _has_none(one)}).items())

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
            cursors = {_UNTIL: _END._replace(skipped=await self._moment(request, ask))}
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
        balance = sum(_signed(one.running_balance) - _amount_of(one) for one in page.entries)
        token = make_token(_as_at_home(_bounded(request, until_ns)), tuple(state))
        others = dict.fromkeys(self._groups(), _END) if request.basis == Basis.BASIS_VALUE else {}
        return others | {self._home(request): _Cursor(token, 0, balance, False)}

    async def _moment(self, request: ListEntriesRequest | GetBalanceAtRequest, ask: Ask) -> int:
        """Return until when all is booked that was answered by now."""
        part = GetAccountsRequest(ids=[request.account], consistency=request.consistency)
        return max(one.read_at.as_of for one in (await self._account_in_each(part, ask)).values())

    async def _openings(
        self, groups: Iterable[int], request: ListEntriesRequest, until_ns: int, ask: Ask
    ) -> "dict[int, _Cursor]":
        """Return where the statements of groups begin, and with which balances: those of one moment."""
        if not request.from_time:
            return dict.fromkeys(groups, _Cursor("", 0, 0, False))
        is_by_value, before_ns = request.basis == Basis.BASIS_VALUE, request.from_time - 1
        part = GetBalanceAtRequest(
            account=request.account,
            basis=request.basis,
            time=before_ns if is_by_value else min(before_ns, until_ns or before_ns),
            consistency=request.consistency,
        )
        balances = {group: _signed(one.balance.balance) for group, one in await self._balances_at(part, ask)}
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
    return number_of(line.amount) * (1 if line.side == EntrySide.ENTRY_SIDE_CREDIT else -1)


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
        raise CallFailed(_not_ours())
    found = dict[int, _Cursor]()
    for at in range(0, len(state), width):
        group, page, skipped, balance, is_at_end = state[at : at + width]
        if not (isinstance(group, int) and isinstance(page, str) and isinstance(skipped, int)):
            raise CallFailed(_not_ours())
        found[group] = _Cursor(page, skipped, int(str(balance)), bool(is_at_end))
    return found


def _not_ours() -> Fault:
    message = "page_token is not of this list: begin again without one"
    return invalid(Reason.PAGE_TOKEN_INVALID, message, field="page_token")


def _balances(heads: Iterable[Bucket]) -> Balances:
    """Return what the heads hold together: moves cancel, so that they are left out."""
    buckets = [one._replace(share=Counters()) for one in heads]
    counters = Counters(*(sum(column) for column in zip(*(one.head for one in buckets), strict=True)))
    flags = next((one.flags for one in buckets), 0)
    available = sum(pool_of(one, limited_side(flags) or Side.DEBIT) for one in buckets)
    return _message(counters, sum(balance_of(one) for one in buckets), available)


def _bucket_state(one: Bucket, log_index: int) -> BucketState:
    side = limited_side(one.flags) or Side.DEBIT
    moving = one._replace(head=Counters(), overdraft=0)
    return BucketState(
        group=one.group,
        balances=_message(one.head, balance_of(one), pool_of(one, side)),
        moved_in=int128(balance_of(moving)),
        moving_out=uint128(held_of(moving, side)),
        log_index=log_index,
    )


def _message(counters: Counters, balance: int, available: int) -> Balances:
    return Balances(
        debits_posted=uint128(counters.debits_posted),
        credits_posted=uint128(counters.credits_posted),
        debits_reserved=uint128(counters.debits_reserved),
        credits_reserved=uint128(counters.credits_reserved),
        balance=int128(balance),
        available=int128(available),
    )


def _be_as_old_as(point: ReadPoint, others: Iterable[ReadPoint]) -> None:
    """Let a stale answer of several groups be as old as the oldest."""
    ages = [one.stale_ms for one in others if one.HasField("stale_ms")]
    if ages:
        point.stale_ms = max(ages)


async def _said_twice(read: Callable[[], Awaitable[T]], said: Callable[[T], object]) -> T:
    """Read until the groups say the same as the time before."""
    before = await read()
    for _ in range(COLLECTIONS_MAX):
        after = await read()
        if said(before) == said(after):
            return after
        before = after
    raise CallFailed(contended())


def _heads(found: dict[int, AccountAnswer]) -> list[Bucket]:
    return [_head(group, one) for group, one in found.items() if one.WhichOneof("answer") == "state"]


def _head(group: int, answer: AccountAnswer) -> Bucket:
    state = answer.state
    numbers = (state.balances.debits_posted, state.balances.credits_posted)
    held = (state.balances.debits_reserved, state.balances.credits_reserved)
    flags = AccountFlag(sum(int(flag) for flag in state.account.flags))
    overdraft = number_of(state.account.overdraft_limit)
    return Bucket(group, int(flags), Counters(*map(number_of, (*numbers, *held))), overdraft=overdraft)


def _signed(value: Int128) -> int:
    joined = int(value.low | value.high << 64)
    return joined - (1 << 128) if joined >> 127 else joined
