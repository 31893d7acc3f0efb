"""ListEntries, GetBalanceAt and other reads of the read models.

The read models follow what is saved. So a read that must be fresh first has the apply thread save what it has applied,
then waits until the models cover it. They are closed and opened anew when a snapshot replaces the store.

A moment is final for an account once the group's time is past it and no transfer between groups that was reserved there
until then is under way: whatever comes later is booked later, on both sides. Reads but stale ones answer as of such a
moment, the one asked for or that of the call: what they tell is never changed, and at any past moment the accounts of
all groups add up."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeVar
from uuid import UUID

from engine.core.record_objects import NO_ID, Event, unpack
from engine.exit_codes import EngineStopped, JournalDamaged
from engine.formatting import NS_PER_S
from engine.rpc.faults import (
    NOT_FOUND,
    CallFailed,
    Fault,
    Reason,
    deadline_passed,
    invalid,
    overloaded,
    unavailable,
)
from engine.rpc.message_codec import ID_BYTES, id_if_any, words_of_ids
from engine.rpc.page_tokens import make_token, not_ours, page_size_of, read_token
from engine.service.reading.accounts import not_here
from engine.service.reading.atomic_reads import AS_IT_IS, tell_texts
from engine.service.reading.snapshot_reads import advance, booked_after, leave_out
from engine.service.replica import Replica
from engine.service.store_access import StoreAccess
from engine.storage.cross_group.open_transactions import RESERVED_NS, OpenAt
from engine.storage.journal.block import decode_header
from engine.storage.store import Store
from engine.storage.views.statements import TIME_MAX, Basis, Covered, Page, Posted, Resume
from engine.storage.views.views import Views
from postingengine.amounts import int128, uint128
from postingengine.v1.posting_service_pb2 import (
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from postingengine.v1.statement_pb2 import Entry, EntrySide, PostedBalance
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Consistency, ReadPoint

T = TypeVar("T")

THREADS: Final = 4
"""Statements read at a time; each waits for disk or for the read models."""
READS_MAX: Final = 256
"""Statements asked for and not yet answered."""
SLICE_S: Final = 0.25
"""The longest that a read keeps a snapshot from being installed."""
NS_PER_MS: Final = 10**6
_TOO_MANY: Final = "too many statements are being read; ask again later"
_LATE: Final = "the read models did not get that far before the deadline; retry with a longer one"


class _Asked(NamedTuple):
    """Whose entries, and until when."""

    account: bytes | None
    """None: nobody's in particular."""
    basis: Basis
    until_ns: int
    """The last moment; it may be yet to come."""
    reserved_ns: int = TIME_MAX - 1
    """By value: what was reserved later is not waited for."""


class _Final(NamedTuple):
    """What the read models must cover to tell what is final, and until when that is."""

    log_index: int
    """It is saved."""
    moment_ns: int


class _Looked(NamedTuple):
    """A look at an account."""

    under_way: OpenAt
    """What keeps the moment from being final:"""
    reserved_ns: int
    """all that was reserved until then."""
    final: _Final


class Statements:
    """The read models of one replica. On the event loop's thread, but for `suspend` and `resume`."""

    def __init__(self, replica: Replica, folder: Path) -> None:
        """Nothing is opened before `resume`."""
        self._replica, self._folder = replica, folder
        self._views: Views | None = None
        self._access = StoreAccess()
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="statements")
        self._reads = 0

    # -- for the owner of the store

    def resume(self) -> None:
        """Open the read models of the store as it is now. Any thread."""
        machine = self._replica.machine
        bound = self._replica.place.config.limits.store_map_bytes_max
        views = Views(self._folder, machine.store, machine.book, map_bytes_max=bound)
        views.start()
        self._views = views
        self._access.open()

    def suspend(self) -> None:
        """Let go of the store, once the reads that use it have ended. Any thread."""
        self._access.close()
        views, self._views = self._views, None
        if views is not None:
            views.stop()

    def close(self) -> None:
        """End for good, before the store is closed."""
        self.suspend()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def wake(self) -> None:
        """The store saved something. Any thread."""
        views = self._views
        if views is not None:
            views.wake()

    def lag(self) -> int:
        """Return how many journal positions the read models are behind; all while they are closed."""
        views, end = self._views, self._replica.machine.book.next_position
        return end if views is None else max(0, end - views.covered.position)

    def read_store(self, job: Callable[[Store], T]) -> T | None:
        """Run a job that reads the store, which keeps its place meanwhile; None while it has none. On a thread of the
        caller's."""
        with self._using() as views:
            return None if views is None else job(self._replica.machine.store)

    # -- for callers

    async def list_entries(self, request: ListEntriesRequest, deadline_s: float) -> ListEntriesResponse:
        """Read a page of a statement; raises `CallFailed`."""
        account, basis = account_of(request.account), _basis_of(request.basis)
        arguments = (account, int(basis), request.from_time, request.to_time)
        resume = resume_of(request.page_token, arguments)
        size = page_size_of(request.page_size)

        asked = _Asked(account, basis, (request.to_time or TIME_MAX) - 1)

        def read(views: Views, moment_ns: int) -> ListEntriesResponse | None:
            page = views.list_entries(account, basis, request.from_time, moment_ns + 1, size, resume)
            return None if page is None else self._page(account, page, arguments)

        response = await self._read(asked, request.consistency, deadline_s, read)
        self.tell_age(response.read_at, request.consistency)
        await tell_texts(self._replica, response.entries, deadline_s)
        return response

    async def balance_at(
        self, request: GetBalanceAtRequest, deadline_s: float, known_ns: int = 0
    ) -> GetBalanceAtResponse:
        """Read a balance of the past, by value date without what was booked after `known_ns`, if that is a moment;
        raises `CallFailed`."""
        account, basis = account_of(request.account), _basis_of(request.basis)

        def read(views: Views, moment_ns: int) -> GetBalanceAtResponse | None:
            found = views.balance_at(account, basis, moment_ns)
            if found is None:
                return None
            is_asked = request.with_reserved and basis is Basis.BOOKED
            return self._balance(*found, views.held_at(account, moment_ns) if is_asked else None)

        asked = _Asked(account, basis, min(request.time, TIME_MAX - 1))
        await advance(self._replica, known_ns, deadline_s)
        is_known = 0 < known_ns <= self._replica.machine.book.last_timestamp_ns
        response = await self._read(asked, request.consistency, deadline_s, read)
        if basis is Basis.VALUE and is_known:
            later = await booked_after(self._replica, [account], known_ns, deadline_s)
            leave_out(later[account], asked.until_ns, response.balance, response.read_at)
            response.read_at.as_of = known_ns
        self.tell_age(response.read_at, request.consistency)
        return response

    async def read_views(
        self,
        account: bytes | None,
        until_ns: int,
        consistency: Consistency,
        deadline_s: float,
        read: Callable[[Views, int], T | None],
    ) -> T:
        """Read something about an account, if it names one. `read` is told until when that is final: until the time
        asked for, or until now. Raises `CallFailed`, also where it finds no account and returns None."""
        asked = _Asked(account, Basis.BOOKED, until_ns)
        return await self._read(asked, consistency, deadline_s, read)

    def tell_age(self, point: ReadPoint, consistency: Consistency) -> None:
        """Say of a stale answer how old it may be: the read models may lack what this replica has applied."""
        replica = self._replica
        since_s = replica.true_since_s(consistency)
        if since_s is None:
            return
        age_ns = int((time.monotonic() - since_s) * NS_PER_S)
        lacking = replica.machine.store.journal.recent.after(point.log_index)
        if lacking is None or lacking:
            first_ns = decode_header(lacking[0].data).timestamp_ns if lacking else point.as_of
            age_ns = max(age_ns, replica.now_ns() - first_ns)
        point.stale_ms = -(-age_ns // NS_PER_MS)

    # -- within

    async def _read(
        self,
        asked: "_Asked",
        consistency: Consistency,
        deadline_s: float,
        read: Callable[[Views, int], T | None],
    ) -> T:
        """Wait until the moment is final and the read models are that far, then read on a thread of their own."""
        if self._reads >= READS_MAX:
            raise CallFailed(overloaded(_TOO_MANY))
        self._reads += 1
        try:
            final = _Final(0, asked.until_ns)
            if consistency.WhichOneof("level") != "stale":
                final = await self._final(asked, consistency, deadline_s)
            loop = asyncio.get_running_loop()
            until_s = time.monotonic() + max(0.0, deadline_s - loop.time())
            found: T | None = await loop.run_in_executor(self._threads, partial(self._read_at, final, until_s, read))
        except JournalDamaged as damaged:
            raise self._replica.found_damaged(damaged) from damaged
        except EngineStopped as stopped:  # the read models failed; money goes on moving
            raise CallFailed(unavailable(Reason.NOT_READY, str(stopped))) from stopped
        finally:
            self._reads -= 1
        if found is None or self._is_elsewhere(asked.account):
            raise CallFailed(await self._unknown(asked.account or NO_ID, deadline_s))
        return found

    def _is_elsewhere(self, account: bytes | None) -> bool:
        """Whether an account has gone to another group, which tells of it from the first day on: asked for behind the
        answer, which may have left out all of that (`Book.adopt_settings`)."""
        return account is not None and bool(self._replica.machine.book.place_accounts(words_of_ids([account])) < -1)

    async def _final(self, asked: "_Asked", consistency: Consistency, deadline_s: float) -> "_Final":
        """Return once the moment asked for is final for the account, or that of the call if it is yet to come."""
        replica = self._replica
        if await advance(replica, asked.until_ns, deadline_s):
            consistency = AS_IT_IS  # a record of its own has told what a barrier would
        while True:
            machine = replica.machine
            is_short = machine.synced_log_index >= machine.applied_index  # else it may have to save
            looked = await replica.read(consistency, deadline_s, partial(self._look, asked), is_short=is_short)
            if not len(looked.under_way):
                return looked.final
            await replica.chains_ended.ended(looked.under_way, deadline_s)
            consistency = AS_IT_IS
            if asked.basis is Basis.VALUE:
                asked = asked._replace(reserved_ns=looked.reserved_ns)  # nothing later: that would never end
            elif asked.until_ns > looked.final.moment_ns:
                decided_ns = replica.machine.book.last_timestamp_ns  # all of it was by then
                asked = asked._replace(until_ns=min(asked.until_ns, decided_ns))

    def _look(self, asked: "_Asked") -> "_Looked":
        """Tell what keeps a moment from being final; if nothing does, save all that is in it. On the apply thread."""
        machine = self._replica.machine
        now_ns = machine.book.last_timestamp_ns
        moment_ns, reserved_ns = asked.until_ns, min(asked.reserved_ns, now_ns)
        if asked.basis is Basis.BOOKED:
            moment_ns = reserved_ns = min(asked.until_ns, now_ns)
        accounts = [] if asked.account is None else [asked.account]
        under_way = machine.chains_on(machine.book.find_accounts(words_of_ids(accounts)))
        under_way = under_way[under_way[:, RESERVED_NS] <= reserved_ns]
        if not len(under_way) and machine.synced_log_index < machine.applied_index:
            machine.save()  # else it would only merge and write checkpoints, while a caller waits
        return _Looked(under_way, reserved_ns, _Final(machine.applied_index, moment_ns))

    def _read_at(self, final: "_Final", until_s: float, read: Callable[[Views, int], T | None]) -> T | None:
        """Read once the models are so far. On a thread of ours."""
        while True:
            with self._using() as views:
                if views is not None and views.wait(final.log_index, min(until_s, time.monotonic() + SLICE_S)):
                    return read(views, final.moment_ns)
            if time.monotonic() >= until_s:
                raise CallFailed(deadline_passed(_LATE))

    @contextlib.contextmanager
    def _using(self) -> Iterator[Views | None]:
        """Keep the read models open within the block; None if they are closed for longer than a slice."""
        with self._access.reading(SLICE_S) as is_open:
            yield self._views if is_open else None

    async def _unknown(self, account: bytes, deadline_s: float) -> Fault:
        """Tell an account that is not there from one that is somewhere else."""
        replica, ids = self._replica, words_of_ids([account])
        stale = Consistency(stale=Consistency.Stale())
        placed = await replica.read(stale, deadline_s, lambda: replica.machine.book.place_accounts(ids))
        if placed[0] < -1:
            return not_here(replica.place.group, "account")
        return Fault(NOT_FOUND, Reason.ACCOUNT_NOT_FOUND, f"there is no account {UUID(bytes=account)}", field="account")

    def _page(self, account: bytes, page: Page, arguments: tuple[object, ...]) -> ListEntriesResponse:
        return ListEntriesResponse(
            entries=[self._entry(account, page, line, event) for line, event in enumerate(unpack(page.rows.tobytes()))],
            next_page_token="" if page.resume is None else make_token(arguments, (page.resume.pack(),)),
            read_at=self._read_point(page.covered),
        )

    def _entry(self, account: bytes, page: Page, line: int, event: Event) -> Entry:
        position = int(page.positions[line])
        debits_low, debits_high, credits_low, credits_high = (int(word) for word in page.posted[line])
        return Entry(
            transfer_id=event.id,
            kind=TransferKind.Name(event.kind),
            side=EntrySide.ENTRY_SIDE_DEBIT if page.debited[line] else EntrySide.ENTRY_SIDE_CREDIT,
            amount=uint128(event.amount),
            running_balance=int128((credits_low | credits_high << 64) - (debits_low | debits_high << 64)),
            counter_account=event.credit if event.debit == account else event.debit,
            ledger=event.ledger,
            code=event.code,
            reference=id_if_any(event.reference),
            followed=id_if_any(event.followed),
            timestamp=event.timestamp,
            effective_at=event.effective_at or event.timestamp,
            group=self._replica.machine.book.group_at(position),
            position=position,
        )

    def _balance(self, posted: Posted, covered: Covered, held: Posted | None) -> GetBalanceAtResponse:
        balance = PostedBalance(
            debits_posted=uint128(posted.debits),
            credits_posted=uint128(posted.credits),
            balance=int128(posted.credits - posted.debits),
            debits_reserved=None if held is None else uint128(held.debits),
            credits_reserved=None if held is None else uint128(held.credits),
        )
        return GetBalanceAtResponse(balance=balance, read_at=self._read_point(covered))

    def _read_point(self, covered: Covered) -> ReadPoint:
        return ReadPoint(group=self._replica.place.group, log_index=covered.log_index, as_of=covered.timestamp_ns)


def account_of(account: bytes) -> bytes:
    """Return the id of an account that has to be named; raises `CallFailed` for what is none."""
    if len(account) != ID_BYTES or account == NO_ID:
        message = f"account has {len(account)} bytes, or is all zeros; an id has {ID_BYTES}"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="account"))
    return account


def _basis_of(basis: int) -> Basis:
    if basis not in (0, Basis.BOOKED, Basis.VALUE):
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, f"basis {basis} is unknown", field="basis"))
    return Basis(basis or Basis.BOOKED)


def resume_of(token: str, arguments: tuple[object, ...]) -> Resume | None:
    """Return where a list of these arguments goes on, None at its beginning; raises `CallFailed`."""
    if not token:
        return None
    state = read_token(token, arguments)
    try:
        if isinstance(state[0], bytes):
            return Resume.unpack(state[0])
    except (ValueError, IndexError):
        pass
    raise not_ours()
