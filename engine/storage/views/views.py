"""The views of one replica: a thread that follows the journal, and the questions that any thread may ask."""

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from engine import threads
from engine.core.apply_batch import AS_ASKED
from engine.core.cross_group.states import Step
from engine.core.kernel.tables import find_rows
from engine.core.ledger_state import Book
from engine.core.outcomes import took_effect
from engine.core.record_objects import Event, unpack
from engine.core.records import RECORD_BYTES, Flag, Kind, Words, as_words
from engine.core.reshard_history import EVER
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.journal.block import Block
from engine.storage.journal.step_rows import booked_times, sides_of_block
from engine.storage.store import MAP_BYTES_MAX, Store
from engine.storage.views.query_types import Asked, Basis, Covered, Page, Posted, Resume, Seen
from engine.storage.views.run import Section, Sections, U64Array, build_run
from engine.storage.views.run_store import MENTIONS_VERSION, Manifest, RunInfo, RunReader, discard, noted, open_views
from engine.storage.views.search_index import ACCOUNTS, FOLLOWED, Mentions, MentionTail
from engine.storage.views.statements import Statements
from engine.storage.views.tail import RUN_ROWS, Tail
from engine.storage.views.transfer_search import Finding, Found, Stretch, Wanted, is_listed

# What reservations held of an account at a moment of the past: those that were made by then, less what ended them.

ROWS_MAX: Final = 8192
"""Looked at for one answer: reservations, releases and refusals of the account, then what followed the reservations."""


def held_at(finding: Finding, account: bytes, to_ns: int) -> Posted | None:
    """Return what was held of an account's debits and credits before a time; None if that takes too long to say."""
    named = finding.mentioning([account], ACCOUNTS, to_ns, ROWS_MAX)
    if named is None:
        return None
    holds = [
        event
        for event in unpack(named.tobytes())
        if event.kind == Kind.RESERVE and took_effect(event.outcome) and account in (event.debit, event.credit)
    ]
    followers = finding.mentioning([event.id for event in holds], FOLLOWED, to_ns, ROWS_MAX)
    if followers is None:
        return None
    left = _left_of(holds, unpack(followers.tobytes()))
    return Posted(
        sum(left[event.id] for event in holds if event.debit == account),
        sum(left[event.id] for event in holds if event.credit == account),
    )


def _left_of(holds: Iterable[Event], followers: Iterable[Event]) -> dict[bytes, int]:
    """Return what is left of reservations, by id, after what followed them, in any order."""
    left, ended = {event.id: event.amount for event in holds}, set[bytes]()
    for event in followers:
        if event.kind == Kind.EXPIRE:
            ended.add(event.id)
        elif event.followed in left and took_effect(event.outcome) and event.step != Step.RESERVE:
            left[event.followed] -= event.amount
            if event.kind != Kind.COMMIT or not event.flags & Flag.KEEP_REST:
                ended.add(event.followed)
    return {name: 0 if name in ended else amount for name, amount in left.items()}


LOG: Final = logging.getLogger(__name__)

PACE_S: Final = 0.05
"""Between two looks at the journal while nobody waits: many blocks at a time cost less than each by itself."""
IDLE_S: Final = 1.0
QUIET_S: Final = 0.2
"""After so long without anything new a tail that is half full becomes a run. Under load it waits until it is full:
sorting it takes a processor from what is posted."""
REST_S_MAX: Final = 0.05
REST_MULTIPLE: Final = 2
"""While nobody waits, each step of making a run is followed by a rest of so many times what it took: the replicas of a
group make their runs at the same moment, often on one machine, and whoever posts would wait for all of them."""
RESTING_ROWS_MAX: Final = 1 << 17
"""But not with so many journal rows to index: what is older than twice that has to be read from the store."""
BLOCKS_PER_STEP: Final = 256
"""Blocks indexed in one read transaction, which holds old pages while it lasts."""
SMALL_ROWS: Final = 64
"""A block with fewer costs mostly what any block does."""
JOINED_ROWS_MAX: Final = 256
ENTRIES_MAX: Final = 8190
"""Lines of one page."""
_RETRIES_MAX: Final = 100
RETRY_S_MIN: Final = 1.0
"""After a failure that may pass the views go on so much later, each time twice as late until a run is written,"""
RETRY_S_MAX: Final = 60.0
"""but no later than this."""
_PASSING: Final = {
    ExitCode.DISK_FULL: "no space is left for {folder}: free some",
    ExitCode.SYNC_FAILED: "the disk refused to store {folder}: check it",
    ExitCode.FAILED: "{failure}",
}
"""What may pass without a restart: nothing is lost by another try, as all here is made of the journal."""


class Views:
    """Statements and as-of balances. `start` begins to follow the journal; see the methods for threads."""

    def __init__(
        self, folder: Path, store: Store, book: Book, *, map_bytes_max: int = MAP_BYTES_MAX, run_rows: int = RUN_ROWS
    ) -> None:
        """Open the views in `folder`; runs of another journal are dropped. Raises `EngineStopped`."""
        self._journal, self._texts = store.journal, store.texts
        self._folder, self._map_bytes_max = folder, map_bytes_max
        self._book, self._run_rows = book, run_rows
        self._store, manifest = open_views(folder, store.journal, map_bytes_max)
        self._begin_with(manifest)
        self._changed = threading.Condition()
        self._waiting = self._readers = 0
        self._saved = threading.Event()
        self._urgent = threading.Event()
        self._stopping = False
        self._worked_since_s = 0.0
        self._retries = 0
        self._apart_s = RETRY_S_MIN
        self.failure: EngineStopped | None = None
        """Why nothing is read at present."""
        self._thread = threads.thread("views", self._run, gives_way=True)

    def _begin_with(self, manifest: Manifest) -> None:
        """Stand behind the runs that are stored."""
        self._manifest, self._runs, self._last_hash = manifest, noted(manifest.runs), manifest.hash
        last_ns = manifest.runs[-1].last_ns if manifest.runs else 0
        self._covered = Covered(manifest.log_index, manifest.end_position, last_ns)
        self._tail = Tail(manifest.end_position, self._run_rows)

    # -- for the owner

    def start(self) -> None:
        """Begin to follow the journal."""
        self._thread.start()

    def stop(self) -> None:
        """End the thread and close; the store must still be open."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        self._saved.set()
        self._urgent.set()
        if self._thread.is_alive():
            self._thread.join()
        self._store.close()

    def wake(self) -> None:
        """The store saved blocks. Any thread; returns at once."""
        self._saved.set()

    # -- for anyone

    @property
    def covered(self) -> Covered:
        """How far the views are."""
        return self._covered

    def wait(self, log_index: int, deadline_s: float) -> bool:
        """Wait until the views cover what the store had saved of `log_index`, or the deadline (`time.monotonic`) has
        passed: then False. Raises what they failed by, until they go on."""
        if self._covered.log_index >= log_index:  # as mostly: the thread need not be woken
            self._require_sound()
            return True
        with self._changed:
            self._waiting += 1
            self._urgent.set()
            self._saved.set()
            try:
                while self._covered.log_index < log_index and self.failure is None:
                    if not self._changed.wait(max(0.0, deadline_s - time.monotonic())):
                        return self._covered.log_index >= log_index
            finally:
                self._waiting -= 1
        self._require_sound()
        return True

    def balance_at(
        self, account_id: bytes, basis: Basis, time_ns: int, row: int = EVER
    ) -> tuple[Posted, Covered] | None:
        """Return what was posted to an account up to and including `time_ns`; None if there is no such account. `row`:
        the position of one that showed this balance; it may be older than what this group tells of the account."""
        account = self._account(account_id)
        if account is None:
            return None
        with self._statements(account_id, row) as (statements, seen):
            return statements.balance_before(account, basis, time_ns + 1), seen.covered

    def held_at(self, account_id: bytes, time_ns: int) -> Posted | None:
        """Return what reservations held of an account's debits and credits, up to and including `time_ns`; None where
        that is not known: see `engine.storage.views.views`."""
        relaid = self._book.relaid
        if relaid is not None and relaid.told_from(words_of(account_id)):
            return None  # another group has what was reserved before
        try:
            with self._finding() as finding:
                return held_at(finding, account_id, time_ns + 1)
        except StillListing:
            return None

    def list_entries(
        self, account_id: bytes, basis: Basis, from_ns: int, to_ns: int, limit: int, resume: Resume | None = None
    ) -> Page | None:
        """Return lines of a statement from `from_ns` to before `to_ns`, at most `limit`; None if there is no such
        account. `resume` is the one of the page before, of the same statement."""
        account = self._account(account_id)
        if account is None:
            return None
        with self._statements(account_id) as (statements, _):
            return statements.page(Asked(account, basis, from_ns, to_ns, min(limit, ENTRIES_MAX), resume))

    def find(self, wanted: Wanted, stretch: Stretch) -> Found | None:
        """Return a page of the transfers of an account, or of those with a reference; None if there is no such account.
        Raises `StillListing`."""
        account = self._account(wanted.account) if wanted.account and not wanted.is_by_reference else 0
        if account is None:
            return None
        with self._finding(None if wanted.is_by_reference else wanted.account) as finding:
            return finding.page(wanted, account, stretch)

    def find_accounts(
        self, references: Iterable[bytes], behind: int, limit: int
    ) -> tuple[U64Array, int | None, Covered]:
        """Return the positions at which accounts with any of these references were created, at most `limit`, oldest
        first, and behind which to go on, if there are more. Raises `StillListing`."""
        with self._finding() as finding:
            return *finding.accounts(references, behind, limit), self._covered

    def followers(self, transfer: bytes, most: int) -> tuple[Words, U64Array]:
        """Return the first rows, at most so many, by which others followed a transfer here, or it expired, and their
        positions. Raises `StillListing`."""
        with self._finding() as finding:
            return finding.followers(transfer, most)

    @contextlib.contextmanager
    def _finding(self, account_id: bytes | None = None) -> Iterator[Finding]:
        with self._reading(account_id) as (seen, reader):
            listed = sum(map(is_listed, seen.runs))
            if listed < len(seen.runs):
                raise StillListing(listed, len(seen.runs))
            yield Finding(seen, reader, self._journal, self._book, self._texts)

    @contextlib.contextmanager
    def _statements(self, account_id: bytes, row: int = EVER) -> Iterator[tuple[Statements, Seen]]:
        with self._reading(account_id, row) as (seen, reader):
            yield Statements(seen, reader, self._journal), seen

    @contextlib.contextmanager
    def _reading(self, account_id: bytes | None = None, row: int = EVER) -> Iterator[tuple[Seen, RunReader]]:
        with self._changed:
            self._require_sound()
            tail = self._tail
            seen = Seen(self._runs, tail.seen(), tail.mentions(), tail.first_position, tail.first_ns, self._covered)
            self._readers += 1
        try:
            relaid = self._book.relaid
            if account_id and relaid is not None:
                first = relaid.told_from(words_of(account_id))
                seen = seen.told_from(first) if first <= row else seen
            with self._store.reading() as reader:
                yield seen, reader
        finally:
            with self._changed:
                self._readers -= 1
                if self.failure is not None:
                    self._changed.notify_all()

    def _account(self, account_id: bytes) -> int | None:
        tables = self._book.tables  # once: the apply thread replaces it as a whole when tables grow
        ids, found = words_of(account_id), np.empty(1, np.int64)
        find_rows(tables.account_slots, tables.accounts, ids, np.uint64(self._book.hash_seed), found)
        return None if found[0] < 0 else int(found[0])

    def _require_sound(self) -> None:
        if self.failure is not None:
            raise self.failure

    # -- on the thread

    def _run(self) -> None:
        while not self._stopping:
            try:
                if self.failure is not None:
                    self._begin_again()
                self._follow()
            except EngineStopped as stopped:
                failure = stopped
            except Exception as error:  # of no kind foreseen: the views rest, money goes on moving
                failure = EngineStopped(ExitCode.FAILED, f"the read models failed ({error!r}): report this")
            else:
                return
            if not self._rest_after(failure):
                return

    def _follow(self) -> None:
        """Bring the views on until they are to stop."""
        while not self._stopping:
            self._saved.clear()
            while self._step() and not self._stopping:
                pass
            if self._has(self._run_rows // 2):
                if not self._saved.wait(QUIET_S):
                    self._make_run()
            elif not self._list_older():
                self._saved.wait(IDLE_S)
            self._pause(PACE_S)

    def _rest_after(self, failure: EngineStopped) -> bool:
        """Refuse to answer, and say why; return whether that may pass, once it is time to look, or to stop."""
        words = _PASSING.get(failure.code, "")
        if self._store.is_damaged:
            words = "{folder} is damaged, and made anew from the journal"
        if words:
            said = words.format(folder=self._folder, failure=failure)
            failure = EngineStopped(failure.code, f"{said}; the read models are tried again within a minute")
        LOG.warning("%s", failure)
        with self._changed:
            self.failure = failure
            self._changed.notify_all()
            if words:
                self._changed.wait_for(lambda: self._stopping, self._apart_s)
                self._changed.wait_for(lambda: self._stopping or not self._readers)  # each is short
                self._apart_s = min(2 * self._apart_s, RETRY_S_MAX)
        return bool(words)

    def _begin_again(self) -> None:
        """Go on from what is stored of the views, and answer again: after a write that failed LMDB may refuse all
        others until it is opened anew."""
        self._store.close()
        if self._store.is_damaged:
            discard(self._folder)
        self._store, manifest = open_views(self._folder, self._journal, self._map_bytes_max)
        with self._changed:
            self._begin_with(manifest)
            self._retries, self.failure = 0, None
        LOG.info("the read models go on behind position %d", manifest.end_position)

    def _step(self) -> bool:
        """Index some blocks; return whether there may be more."""
        covered = self._covered
        with contextlib.closing(self._journal.blocks_after(covered.position, covered.log_index)) as blocks:
            some = self._paced(islice(blocks, BLOCKS_PER_STEP))
            for block in joined(some, min(JOINED_ROWS_MAX, self._room(self._run_rows))):
                relaid = self._book.relaid
                if relaid and relaid.has_cut_within(self._tail.first_position, block.header.first_position):
                    self._make_run()  # whole runs are told, or not: see `Seen.told_from`
                if not self._tail.append(self._texts.block_as_found(block), self._book):
                    self._retry(block.header.first_position)
                    return False
                last_ns = int(block.rows[-1, 13]) if len(block.rows) else self._covered.timestamp_ns
                self._last_hash = block.header.hash
                self._publish(Covered(block.header.log_index, block.header.end_position, last_ns))
                if self._has(self._run_rows) or self._stopping:
                    break
        if self._has(self._run_rows):
            self._make_run()
        return self._covered is not covered

    def _has(self, rows: int) -> bool:
        """Whether the tail has so many journal rows."""
        return self._room(rows) <= 0

    def _room(self, rows: int) -> int:
        """Return how many journal rows the tail lacks to have so many."""
        return rows - (self._tail.end_position - self._tail.first_position)

    def _paced(self, blocks: Iterable[Block]) -> Iterator[Block]:
        """Yield blocks; small ones with rests between them, unless somebody waits or much is to do."""
        pieces = threads.Pieces()
        for block in blocks:
            yield block
            is_near = self._book.next_position - self._covered.position <= RESTING_ROWS_MAX
            if block.header.rows < SMALL_ROWS and is_near and not (self._waiting or self._stopping):
                pieces.rest()

    def _publish(self, covered: Covered) -> None:
        with self._changed:
            self._covered = covered
            self._retries = 0
            if self._waiting:
                self._changed.notify_all()

    def _retry(self, position: int) -> None:
        """An account of the block is not visible to this thread yet: look again soon, but not for ever."""
        self._retries += 1
        if self._retries > _RETRIES_MAX:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"the block at position {position} names an account that the book lacks: run `verify` on this replica",
            )
        time.sleep(PACE_S)

    def _make_run(self) -> None:
        self._worked_since_s = time.monotonic()
        info, sections = make_run(self._tail, self._covered.timestamp_ns, self._rest)
        manifest = Manifest((*self._manifest.runs, info), self._covered.log_index, self._last_hash)
        self._store.add(manifest, sections, rest=self._rest)
        self._apart_s = RETRY_S_MIN
        with self._changed:
            self._manifest, self._tail = manifest, Tail(self._tail.end_position, self._run_rows)
            self._runs = (*self._runs, info)

    def _rest(self) -> None:
        """Leave processors and disk to others between two steps, unless somebody waits or much is to do."""
        if self._book.next_position - self._covered.position <= RESTING_ROWS_MAX:
            self._pause(min(REST_S_MAX, REST_MULTIPLE * (time.monotonic() - self._worked_since_s)))
        self._worked_since_s = time.monotonic()

    def _pause(self, pause_s: float) -> None:
        """Do nothing for so long, but only while nobody waits."""
        self._urgent.clear()  # first: whoever comes from now on ends the pause
        if not (self._waiting or self._stopping):
            self._urgent.wait(pause_s)

    def _list_older(self) -> bool:
        """List what the newest run mentions that an older engine made; return whether there was one."""
        older = [number for number, run in enumerate(self._manifest.runs) if not is_listed(run)]
        if not older:
            return False
        run, tail = self._manifest.runs[older[-1]], MentionTail(self._run_rows)
        with contextlib.closing(self._journal.blocks_from(run.first_position)) as blocks:
            for block in blocks:
                if block.header.first_position >= run.end_position:
                    break
                sides, times = sides_of_block(block), booked_times(block)
                found, offset = self._texts.block_as_found(block), block.header.first_position - run.first_position
                tail.append(found, offset, self._book, sides, times)
        listed = [*self._manifest.runs]
        listed[older[-1]], sections = with_mentions(run, tail.seen())
        manifest = msgspec.structs.replace(self._manifest, runs=tuple(listed))
        self._store.add(manifest, sections, older[-1])
        with self._changed:
            self._manifest, self._runs = manifest, noted(manifest.runs)
        return True


class StillListing(Exception):
    """What an older engine's runs mention is not listed yet."""

    def __init__(self, done: int, runs: int) -> None:
        super().__init__(
            f"what an earlier version stored is still being indexed ({100 * done // runs} % done); ask again later"
        )


def joined(blocks: Iterable[Block], rows_max: int) -> Iterator[Block]:
    """Yield blocks; small ones that have nothing but rows as one, which is yielded once it has so many. Its header is
    that of the last, but for where its rows begin."""
    rows, last = bytearray(), None

    def as_one(last: Block) -> Block:
        words = as_words(bytes(rows))
        rows.clear()
        header = last.header._replace(first_position=last.header.end_position - len(words), rows=len(words))
        return Block(header, last.preamble, words, *AS_ASKED, b"")

    for block in blocks:
        is_small = block.header.rows < SMALL_ROWS and not block.extra
        if is_small:
            rows += block.rows.tobytes()  # they are valid until the next block is asked for
            last = block
        if last is not None and (not is_small or len(rows) >= rows_max * RECORD_BYTES):
            yield as_one(last)
            last = None
        if not is_small:
            yield block
    if last is not None:
        yield as_one(last)


def words_of(account_id: bytes) -> Words:
    """Return an id as the tables have it, shape (1, 2)."""
    return np.frombuffer(account_id, np.uint64).reshape(1, 2).copy()


def make_run(tail: Tail, last_ns: int, rest: Callable[[], None] = lambda: None) -> tuple[RunInfo, Sections]:
    """Make a run of all rows of a tail, of which the last one's timestamp is `last_ns`. Between two steps it may
    `rest`."""
    movements = tail.seen()
    value, booked = (_bounds(times) for times in (movements.value_ns, movements.booked_ns))
    run = RunInfo(tail.first_position, tail.end_position, *value, last_ns, *booked)
    run, mentions = with_mentions(run, tail.mentions())
    rest()
    return run, build_run(movements, rest) | mentions


def with_mentions(run: RunInfo, mentions: Mentions) -> tuple[RunInfo, Sections]:
    """Return a run that says that its mentions are listed, and their sections."""
    listed = msgspec.structs.replace(run, mentions=MENTIONS_VERSION, first_mentioned_ns=mentions.first_ns())
    words, times = mentions.in_order()
    return listed, {Section.MENTIONS: words, Section.MENTION_TIMES: times}


def _bounds(times: U64Array) -> tuple[int, int]:
    return (int(times.min()), int(times.max())) if len(times) else (0, 0)
