"""Serves ListEntries, GetBalanceAt and the other reads that use the read models.

The read models are built from the saved journal. A fresh read therefore first makes the apply thread save its applied
records, and then waits until the read models cover them. The read models are closed and reopened when a snapshot
replaces the store.

A point in time is *final* for an account when two conditions hold: the group's time has passed it, and no cross-group
transaction that was prepared on the account up to that time is still open. Every later transfer is then booked after
that time, on both sides.

Unless a read is stale, it responds as of a final time: the requested time, or the time of the call. Its result
therefore never changes, and the accounts of all groups balance at every past time.
"""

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
"""Number of threads that read statements. Each thread may block on the disk or wait for the read models."""
READS_MAX: Final = 256
"""Maximum number of statement reads in progress, including those that wait for a thread."""
SLICE_S: Final = 0.25
"""Maximum time that a read waits for the read models in one go, so that waiting does not block the installation of a
snapshot for longer.
"""
NS_PER_MS: Final = 10**6
_TOO_MANY: Final = "too many statements are being read; retry later"
_LATE: Final = "the read models did not catch up before the deadline; retry with a longer deadline"


class _Asked(NamedTuple):
    """The account and the time range that a read needs to be final."""

    account: bytes | None
    """The account to read, or None if the read is not about one account."""
    basis: Basis
    until_ns: int
    """The inclusive end of the time range. It may be in the future."""
    reserved_ns: int = TIME_MAX - 1
    """For reads by value date: transactions prepared after this time are not waited for."""


class _Final(NamedTuple):
    """A final point in time, and the log index that the read models must reach before they can be read at that time."""

    log_index: int
    """The log index that the read models must cover. The store has already saved it."""
    moment_ns: int


class _Looked(NamedTuple):
    """The result of checking whether a point in time is final for an account."""

    under_way: OpenAt
    """The open transactions that keep the time from being final."""
    reserved_ns: int
    """The check covered the transactions that were prepared up to this time."""
    final: _Final


class Statements:
    """Owns the read models of one replica, and serves reads from them.

    Use it on the event loop, unless a method says otherwise.
    """

    def __init__(self, replica: Replica, folder: Path) -> None:
        """Create the reader. The read models stay closed until `resume` is called."""
        self._replica, self._folder = replica, folder
        self._views: Views | None = None
        self._access = StoreAccess()
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="statements")
        self._reads = 0

    # -- Lifecycle, called by the owner of the store

    def resume(self) -> None:
        """Open the read models on the current store. Safe to call from any thread."""
        machine = self._replica.machine
        map_bytes_max = self._replica.place.config.limits.store_map_bytes_max
        views = Views(self._folder, machine.store, machine.book, map_bytes_max=map_bytes_max)
        views.start()
        self._views = views
        self._access.open()

    def suspend(self) -> None:
        """Close the read models after the reads in progress have ended, so that the store can be replaced.

        Safe to call from any thread.
        """
        self._access.close()
        views, self._views = self._views, None
        if views is not None:
            views.stop()

    def close(self) -> None:
        """Close the read models and stop the reader threads. Call this before closing the store."""
        self.suspend()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def wake(self) -> None:
        """Notify the read models that the store has saved new records. Safe to call from any thread."""
        views = self._views
        if views is not None:
            views.wake()

    def lag(self) -> int:
        """Return how many journal positions the read models lag.

        While they are closed, this is the length of the journal.
        """
        views, end = self._views, self._replica.machine.book.next_position
        return end if views is None else max(0, end - views.covered.position)

    def read_store(self, job: Callable[[Store], T]) -> T | None:
        """Run `job` on the calling thread while the store cannot be replaced.

        Returns None if the store is being replaced.
        """
        with self._using() as views:
            return None if views is None else job(self._replica.machine.store)

    # -- Reads

    async def list_entries(self, request: ListEntriesRequest, deadline_s: float) -> ListEntriesResponse:
        """Read one page of an account's statement. Raises `CallFailed`."""
        account, basis = account_of(request.account), _basis_of(request.basis)
        arguments = (account, int(basis), request.from_time, request.to_time)
        resume = resume_of(request.page_token, arguments)
        size = page_size_of(request.page_size)

        scope = _Asked(account, basis, (request.to_time or TIME_MAX) - 1)

        def read(views: Views, moment_ns: int) -> ListEntriesResponse | None:
            page = views.list_entries(account, basis, request.from_time, moment_ns + 1, size, resume)
            return None if page is None else self._page(account, page, arguments)

        response = await self._read(scope, request.consistency, deadline_s, read)
        self.tell_age(response.read_at, request.consistency)
        await tell_texts(self._replica, response.entries, deadline_s)
        return response

    async def balance_at(
        self, request: GetBalanceAtRequest, deadline_s: float, known_ns: int = 0
    ) -> GetBalanceAtResponse:
        """Read an account's balance at a past time. Raises `CallFailed`.

        If `known_ns` is set, a balance by value date excludes the entries that were booked after that time.
        """
        account, basis = account_of(request.account), _basis_of(request.basis)

        def read(views: Views, moment_ns: int) -> GetBalanceAtResponse | None:
            result = views.balance_at(account, basis, moment_ns)
            if result is None:
                return None
            wants_reserved = request.with_reserved and basis is Basis.BOOKED
            return self._balance(*result, views.held_at(account, moment_ns) if wants_reserved else None)

        scope = _Asked(account, basis, min(request.time, TIME_MAX - 1))
        await advance(self._replica, known_ns, deadline_s)
        is_known = 0 < known_ns <= self._replica.machine.book.last_timestamp_ns
        response = await self._read(scope, request.consistency, deadline_s, read)
        if basis is Basis.VALUE and is_known:
            later_changes = await booked_after(self._replica, [account], known_ns, deadline_s)
            leave_out(later_changes[account], scope.until_ns, response.balance, response.read_at)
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
        """Call `read` on a statement thread once the time range is final for `account`, which may be None.

        `read` receives the read models and the final time, which is `until_ns` or the present, whichever is earlier.
        Raises `CallFailed`, for example if `read` returns None because the account does not exist.
        """
        scope = _Asked(account, Basis.BOOKED, until_ns)
        return await self._read(scope, consistency, deadline_s, read)

    def tell_age(self, point: ReadPoint, consistency: Consistency) -> None:
        """Set `stale_ms` in the read point of a stale read.

        The age includes the lag of the read models behind this replica.
        """
        replica = self._replica
        since_s = replica.true_since_s(consistency)
        if since_s is None:
            return
        age_ns = int((time.monotonic() - since_s) * NS_PER_S)
        unindexed_blocks = replica.machine.store.journal.recent.after(point.log_index)
        if unindexed_blocks is None or unindexed_blocks:
            first_ns = decode_header(unindexed_blocks[0].data).timestamp_ns if unindexed_blocks else point.as_of
            age_ns = max(age_ns, replica.now_ns() - first_ns)
        point.stale_ms = -(-age_ns // NS_PER_MS)

    # -- Internals

    async def _read(
        self,
        asked: "_Asked",
        consistency: Consistency,
        deadline_s: float,
        read: Callable[[Views, int], T | None],
    ) -> T:
        """Wait until the time range is final and the read models cover it, then run `read` on a statement thread."""
        if self._reads >= READS_MAX:
            raise CallFailed(overloaded(_TOO_MANY))
        self._reads += 1
        try:
            final = _Final(0, asked.until_ns)
            if consistency.WhichOneof("level") != "stale":
                final = await self._final(asked, consistency, deadline_s)
            loop = asyncio.get_running_loop()
            until_s = time.monotonic() + max(0.0, deadline_s - loop.time())
            result: T | None = await loop.run_in_executor(self._threads, partial(self._read_at, final, until_s, read))
        except JournalDamaged as damaged:
            raise self._replica.found_damaged(damaged) from damaged
        # A failure of the read models must not stop the replica, because posting still works.
        except EngineStopped as stopped:
            raise CallFailed(unavailable(Reason.NOT_READY, str(stopped))) from stopped
        finally:
            self._reads -= 1
        if result is None or self._is_elsewhere(asked.account):
            raise CallFailed(await self._unknown(asked.account or NO_ID, deadline_s))
        return result

    def _is_elsewhere(self, account: bytes | None) -> bool:
        """Return whether the account has moved to another group, which then serves its whole history.

        Check this after reading, because a cutover during the read may have left the result incomplete.
        """
        return account is not None and bool(self._replica.machine.book.place_accounts(words_of_ids([account])) < -1)

    async def _final(self, asked: "_Asked", consistency: Consistency, deadline_s: float) -> "_Final":
        """Wait until the requested time is final for the account.

        If that time is in the future, the time of the call is used instead.
        """
        replica = self._replica
        if await advance(replica, asked.until_ns, deadline_s):
            consistency = AS_IT_IS  # The record that was just logged serves as a read barrier.
        while True:
            machine = replica.machine
            # Otherwise the job may have to save the store, which is slow.
            is_short = machine.synced_log_index >= machine.applied_index
            check = await replica.read(consistency, deadline_s, partial(self._look, asked), is_short=is_short)
            if not len(check.under_way):
                return check.final
            await replica.chains_ended.ended(check.under_way, deadline_s)
            consistency = AS_IT_IS
            if asked.basis is Basis.VALUE:
                # Ignore transactions prepared later, or the wait on a busy account would never end.
                asked = asked._replace(reserved_ns=check.reserved_ns)
            elif asked.until_ns > check.final.moment_ns:
                # All the awaited transactions were decided by this time.
                decided_ns = replica.machine.book.last_timestamp_ns
                asked = asked._replace(until_ns=min(asked.until_ns, decided_ns))

    def _look(self, asked: "_Asked") -> "_Looked":
        """Find the transactions that keep the requested time from being final.

        If there are none, save the applied records. Runs on the apply thread.
        """
        machine = self._replica.machine
        now_ns = machine.book.last_timestamp_ns
        final_ns, reserved_ns = asked.until_ns, min(asked.reserved_ns, now_ns)
        if asked.basis is Basis.BOOKED:
            final_ns = reserved_ns = min(asked.until_ns, now_ns)
        accounts = [] if asked.account is None else [asked.account]
        undecided = machine.chains_on(machine.book.find_accounts(words_of_ids(accounts)))
        undecided = undecided[undecided[:, RESERVED_NS] <= reserved_ns]
        if not len(undecided) and machine.synced_log_index < machine.applied_index:
            # Save only if records are unsaved. Otherwise the caller would wait for merges and checkpoints for nothing.
            machine.save()
        return _Looked(undecided, reserved_ns, _Final(machine.applied_index, final_ns))

    def _read_at(self, final: "_Final", until_s: float, read: Callable[[Views, int], T | None]) -> T | None:
        """Wait until the read models cover `final`, then run `read`. Runs on a statement thread."""
        while True:
            with self._using() as views:
                if views is not None and views.wait(final.log_index, min(until_s, time.monotonic() + SLICE_S)):
                    return read(views, final.moment_ns)
            if time.monotonic() >= until_s:
                raise CallFailed(deadline_passed(_LATE))

    @contextlib.contextmanager
    def _using(self) -> Iterator[Views | None]:
        """Keep the read models open within the block.

        Yields None if they stay closed for longer than `WAIT_SLICE_S`.
        """
        with self._access.reading(SLICE_S) as is_open:
            yield self._views if is_open else None

    async def _unknown(self, account: bytes, deadline_s: float) -> Fault:
        """Return the fault for an account that was not found: either it does not exist, or another group owns it."""
        replica, ids = self._replica, words_of_ids([account])
        stale = Consistency(stale=Consistency.Stale())
        row_indexes = await replica.read(stale, deadline_s, lambda: replica.machine.book.place_accounts(ids))
        if row_indexes[0] < -1:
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
    """Validate and return a required account id. Raises `CallFailed`."""
    if len(account) != ID_BYTES or account == NO_ID:
        message = f"account must be {ID_BYTES} bytes and not all zeros; got {len(account)} bytes"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="account"))
    return account


def _basis_of(basis: int) -> Basis:
    if basis not in (0, Basis.BOOKED, Basis.VALUE):
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, f"basis {basis} is unknown", field="basis"))
    return Basis(basis or Basis.BOOKED)


def resume_of(token: str, arguments: tuple[object, ...]) -> Resume | None:
    """Return the statement cursor in a page token, or None for the first page. Raises `CallFailed`."""
    if not token:
        return None
    state = read_token(token, arguments)
    try:
        if isinstance(state[0], bytes):
            return Resume.unpack(state[0])
    except (ValueError, IndexError):
        pass
    raise not_ours()
