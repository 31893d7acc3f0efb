"""The state of one group, in arrays: accounts, open reservations, and the replicated settings.

`apply_events`, `apply_settings` and `replay_rows` (`engine.core.apply_batch`) change it; storage saves and restores
it. It
is changed by one thread at a time, and read under the same rule.

Open reservations are rows of sixteen words: 0,1 id; 2,3 debit account; 4,5 credit account; 6,7 what is left; 8,9 what
was reserved; 10 deadline (ns, 0: never); 11 timestamp (ns) and 12 journal position of the RESERVE; 13 row of the debit
account | row of the credit account << 32; 14 ledger; 15 one if the row is open, zero if it is free. The hold of a
cross-group transaction has in word 14 also coordinator + 1 << 32 and its other group + 1 << 48, and, where its
coordinator runs no side of it, no account rows (all ones in word 13). Where another group decides, 10 is for the
recovery worker alone, 12 is the position of the HOLD, and 15 may be one more than an `Ended`: it is done, but a COMMIT
decided earlier is still to come.

Open chains, secured here and waiting for their coordinator's decision, are rows of sixteen words: 0,1 id; 2,3 digest;
4,5 the amount secured, of a chain of one leg; 6 position of the first RESERVE row; 7 legs | coordinator << 16; 8 when
the recovery worker may abort (ns, 0: never); 9 timestamp (ns) of the first RESERVE row; 10 rows of the debit and the
credit account as in 13 above, of a chain of one leg; 11 a hash of the body and the sides of a chain that is one POST of
a given amount, by which its COMMIT is known without a look at the journal, else zero; 15 one if the row is open.
Transit accounts are accounts like others (`transit_id`).

What open chains have reserved on each account (`engine.core.kernel.in_doubt`) follows from these rows.

Nothing else is state: `BookScalars`, the account rows and their allowances (`engine.core.velocity_limits`), the rows
of open
reservations and chains, and the settings are all there is to save, and `restore` builds the hash tables and the heaps
of deadlines anew. `last_timestamp_ns` is that of the last journal row, or of a later log record that stored none: it
changes nothing else.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt

from engine.core.bounds import (
    ACCOUNTS_MAX,
    EXPIRIES_PER_RECORD_MAX,
    OPEN_CHAINS_MAX,
    OPEN_RESERVATIONS_MAX,
    SLOTS,
)
from engine.core.business_days import DayEnds, Days, day_begins, month_ends, periods_at
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    ALLOWANCE_COUNT,
    CHAIN_COUNT,
    CHAIN_FREE_COUNT,
    CHAIN_HIGH,
    CLOSED_THROUGH,
    COUNTERS,
    DAY_UNTIL,
    DEADLINE_COUNT,
    DEFAULT_ZONE,
    ELSEWHERE,
    FAR_DEADLINE_COUNT,
    FREE_COUNT,
    GROUP,
    HASH_SEED,
    LAST_TIMESTAMP,
    NEXT_POSITION,
    NOW,
    PLACEMENT_HASH,
    RESERVATION_COUNT,
    RESERVATION_HIGH,
    Tables,
    U64Array,
)
from engine.core.kernel.in_doubt import fill_in_doubt
from engine.core.kernel.reservations import fill_deadlines
from engine.core.kernel.tables import find_accounts_here, find_rows, index_accounts, index_reservations
from engine.core.limit_zones import ZONE_NUMBERS, LimitZone, LimitZones, calendar_periods_at, default_zone, with_zone
from engine.core.placement import slots_of
from engine.core.records import ACCOUNT, LEDGER, RECORD_WORDS, Words
from engine.core.reshard_history import ENGINES_OWN, Relaid, noting_cuts
from engine.core.settings import FIRST_HASH, Settings, group_of_slots
from engine.core.settings_change import Awaited, KeptPlace
from engine.core.velocity_limits import COUNTED, DAY, MONTH, SINCE, UNTIL, ZONE_FLAGS
from engine.exit_codes import ExitCode, require

# Room for rows: the empty arrays of a book, and greater ones with the same rows, indexed anew.

CHUNK_ROWS: Final = 4096
"""Rows of one chunk: 512 KiB, the unit in which changed rows are noted and saved."""
_CACHE_LINE_BYTES: Final = 64
_STALE_DEADLINES_MIN: Final = 1024
_Word = TypeVar("_Word", bound=np.generic)


def empty_tables(accounts: int, reservations: int, chains: int, counters: U64Array) -> Tables:
    """Return tables with room for so many rows, that know no ledger and serve no slot."""
    return Tables(
        accounts=_aligned_rows(accounts),
        account_slots=_empty_slots(accounts),
        reservations=_aligned_rows(reservations),
        reservation_slots=_empty_slots(reservations),
        free_reservations=np.zeros(reservations, np.uint64),
        deadlines=_no_deadlines(reservations),
        slot_is_ours=np.zeros(SLOTS, np.bool_),
        ledgers=np.zeros(0, np.uint64),
        dirty_accounts=np.zeros(_chunks(accounts), np.uint8),
        dirty_reservations=np.zeros(_chunks(reservations), np.uint8),
        counters=counters,
        chains=_aligned_rows(chains),
        chain_slots=_empty_slots(chains),
        free_chains=np.zeros(chains, np.uint64),
        in_doubt=_nothing_in_doubt(accounts),
        far_deadlines=_no_deadlines(reservations),
        allowances=_aligned_rows(0),
    )


def with_accounts(tables: Tables, rows: int) -> Tables:
    """Return `tables` with room for `rows` accounts and some to spare."""
    capacity = capacity_for(rows)
    grown = tables._replace(
        accounts=_grown_rows(tables.accounts, capacity),
        account_slots=_empty_slots(capacity),
        dirty_accounts=_grown(tables.dirty_accounts, _chunks(capacity)),
        in_doubt=_nothing_in_doubt(capacity),
    )
    index_accounts(grown.account_slots, grown.accounts, int(tables.counters[ACCOUNT_COUNT]), _seed(tables))
    fill_in_doubt(grown)
    return grown


def with_reservations(tables: Tables, rows: int) -> Tables:
    """Return `tables` with room for `rows` open reservations and some to spare."""
    capacity = capacity_for(rows)
    deadlines, far = _no_deadlines(capacity), _no_deadlines(capacity)
    deadlines[: len(tables.deadlines)], far[: len(tables.deadlines)] = tables.deadlines, tables.far_deadlines
    grown = tables._replace(
        reservations=_grown_rows(tables.reservations, capacity),
        reservation_slots=_empty_slots(capacity),
        free_reservations=_grown(tables.free_reservations, capacity),
        deadlines=deadlines,
        far_deadlines=far,
        dirty_reservations=_grown(tables.dirty_reservations, _chunks(capacity)),
    )
    used = int(tables.counters[RESERVATION_HIGH])
    index_reservations(grown.reservation_slots, grown.reservations, used, _seed(tables))
    return grown


def with_chains(tables: Tables, rows: int) -> Tables:
    """Return `tables` with room for `rows` open chains and some to spare."""
    capacity = capacity_for(rows)
    grown = tables._replace(
        chains=_grown_rows(tables.chains, capacity),
        chain_slots=_empty_slots(capacity),
        free_chains=_grown(tables.free_chains, capacity),
    )
    index_reservations(grown.chain_slots, grown.chains, int(tables.counters[CHAIN_HIGH]), _seed(tables))
    return grown


def index_all(tables: Tables) -> None:
    """Build all hash tables anew."""
    for slots in (tables.account_slots, tables.reservation_slots, tables.chain_slots):
        slots[:] = 0
    counters, seed = tables.counters, _seed(tables)
    index_accounts(tables.account_slots, tables.accounts, int(counters[ACCOUNT_COUNT]), seed)
    index_reservations(tables.reservation_slots, tables.reservations, int(counters[RESERVATION_HIGH]), seed)
    index_reservations(tables.chain_slots, tables.chains, int(counters[CHAIN_HIGH]), seed)


def _seed(tables: Tables) -> np.uint64:
    return np.uint64(tables.counters[HASH_SEED])


def capacity_for(rows: int) -> int:
    """Return the capacity for so many rows: the next power of two, with some to spare."""
    return max(CHUNK_ROWS, 1 << rows.bit_length())


def _chunks(rows: int) -> int:
    return -(-rows // CHUNK_ROWS)


def _empty_slots(rows: int) -> U64Array:
    """Return an empty hash table that stays at most half full."""
    return np.zeros(1 << (2 * rows - 1).bit_length(), np.uint64)


def _nothing_in_doubt(accounts: int) -> Words:
    """Debits and credits, each low and high, for every account; pages that are never written take no memory."""
    return np.zeros((accounts, 4), np.uint64)


def _no_deadlines(reservations: int) -> U64Array:
    return np.zeros((2 * reservations + _STALE_DEADLINES_MIN, 3), np.uint64)


def _aligned_rows(rows: int) -> Words:
    """Return zeroed rows that begin at a cache line, so that each takes two lines, not three."""
    raw = np.zeros((rows * RECORD_WORDS + _CACHE_LINE_BYTES // 8,), np.uint64)
    first = (-raw.ctypes.data % _CACHE_LINE_BYTES) // 8
    return raw[first : first + rows * RECORD_WORDS].reshape(rows, RECORD_WORDS)


def _grown_rows(rows: Words, capacity: int) -> Words:
    grown = _aligned_rows(capacity)
    grown[: len(rows)] = rows
    return grown


def _grown(words: npt.NDArray[_Word], count: int) -> npt.NDArray[_Word]:
    grown = np.zeros(count, words.dtype)
    grown[: len(words)] = words
    return grown


_NO_OTHER_GROUP: Final = np.uint64(0xFFFF_FFFF)
"""The most that word 14 of a reservation is where no other group has a part in it."""
_NO_ROWS: Final[Words] = np.empty((0, RECORD_WORDS), np.uint64)


class BookScalars(NamedTuple):
    """What there is to save beside the rows and the settings."""

    account_count: int
    last_timestamp_ns: int
    next_position: int
    allowance_count: int = 0


class Book:
    """One group's accounts and open reservations. See the module's docstring."""

    def __init__(
        self,
        group: int,
        *,
        accounts: int = CHUNK_ROWS,
        reservations: int = CHUNK_ROWS,
        chains: int = CHUNK_ROWS,
        expiries_per_record_max: int = EXPIRIES_PER_RECORD_MAX,
        becomes: tuple[int, ...] = (),
    ) -> None:
        """Make an empty book of `group`, with room for so many rows; it knows no ledger until settings are applied.

        becomes: groups whose book this copy of another one's is in turn, from their cuts on
        (`engine.core.reshard_history`)."""
        self.group, self.becomes, self._logged_by = group, becomes, group
        self.relaid: Relaid | None = None  # how old rows are to be read, where groups have given accounts away
        self._elsewhere: tuple[Relaid, int] | None = None  # how many accounts; for another `relaid` it says nothing
        self.settings: Settings | None = None
        self._noted: tuple[int, ...] = ()
        """Where in the journal each cut was learned of."""
        self.places: tuple[KeptPlace, ...] = ()
        """Of the named subscriptions, by name."""
        self.awaited: Awaited | None = None
        """The accounts that are about to go to a new group."""
        self.day_ends: DayEnds | None = None
        self.zones: LimitZones = ()
        """The time zones of limits that count calendar days."""
        self._today = range(0)
        """Times for which the counters say when day and month end."""
        self.expiries_per_record_max = expiries_per_record_max
        counters = np.zeros(COUNTERS, np.uint64)
        counters[GROUP], counters[PLACEMENT_HASH] = group, FIRST_HASH
        self.tables = empty_tables(accounts, reservations, chains, counters)

    def has_slots_of(self, group: int) -> bool:
        """Whether a group has accounts, by the settings."""
        return self.settings is not None and any(one.group == group for one in self.settings.slots)

    @classmethod
    def restore(
        cls,
        group: int,
        settings: Settings | None,
        scalars: BookScalars,
        account_chunks: Iterable[Words],
        reservation_rows: Words,
        chain_rows: Words = _NO_ROWS,
        becomes: tuple[int, ...] = (),
        noted: tuple[int, ...] = (),
        allowances: Words = _NO_ROWS,
    ) -> "Book":
        """Build a book from what was saved: account rows in chunks of any length, in row order; rows of reservations
        and of chains, of which free ones are skipped. Nothing is dirty afterwards. Raises `EngineStopped(DATA_DAMAGED)`
        if rows lack. noted: of the cuts in the settings (`engine.core.reshard_history.noting_cuts`)."""
        opened, chains = reservation_rows[reservation_rows[:, 15] != 0], chain_rows[chain_rows[:, 15] != 0]
        rooms = capacity_for(scalars.account_count), capacity_for(len(opened)), capacity_for(len(chains))
        book = cls(group, accounts=rooms[0], reservations=rooms[1], chains=rooms[2], becomes=becomes)
        filled = 0
        for chunk in account_chunks:
            require(filled + len(chunk) <= scalars.account_count, ExitCode.DATA_DAMAGED, _ROWS_DIFFER)
            book.tables.accounts[filled : filled + len(chunk)] = chunk
            filled += len(chunk)
        require(filled == scalars.account_count, ExitCode.DATA_DAMAGED, _ROWS_DIFFER)
        book.tables.reservations[: len(opened)] = opened
        book.tables.chains[: len(chains)] = chains
        book.ensure_allowance_room(len(allowances))
        book.tables.allowances[: len(allowances)] = allowances
        book.tables.counters[ALLOWANCE_COUNT] = len(allowances)
        counters = book.tables.counters
        counters[ACCOUNT_COUNT], counters[RESERVATION_COUNT], counters[RESERVATION_HIGH] = filled, *(2 * [len(opened)])
        counters[CHAIN_COUNT], counters[CHAIN_HIGH] = len(chains), len(chains)
        counters[LAST_TIMESTAMP], counters[NEXT_POSITION] = scalars.last_timestamp_ns, scalars.next_position
        if settings is not None:
            book._noted = noted
            book.adopt_settings(settings)
        index_all(book.tables)
        fill_deadlines(book.tables, len(opened))
        fill_in_doubt(book.tables)
        return book

    @property
    def account_count(self) -> int:
        """Accounts, which are the rows 0..account_count-1; none is ever removed."""
        return int(self.tables.counters[ACCOUNT_COUNT])

    @property
    def open_reservation_count(self) -> int:
        """Open reservations."""
        return int(self.tables.counters[RESERVATION_COUNT])

    @property
    def last_timestamp_ns(self) -> int:
        """The group's time: the timestamp of the last journal row, or of a later log record without any; 0 at first."""
        return int(self.tables.counters[LAST_TIMESTAMP])

    @property
    def next_position(self) -> int:
        """The journal position that the next row will get."""
        return int(self.tables.counters[NEXT_POSITION])

    @property
    def hash_seed(self) -> int:
        """The seed of every hash of ids, from the settings."""
        return int(self.tables.counters[HASH_SEED])

    @property
    def placement_hash(self) -> int:
        """Which hash gives an account its slot, from the settings; 0 if this group has them all."""
        return int(self.tables.counters[PLACEMENT_HASH])

    def scalars(self) -> BookScalars:
        """Return what to save in the transaction of every applied record, and beside every checkpoint."""
        return BookScalars(self.account_count, self.last_timestamp_ns, self.next_position, self.allowance_count)

    @property
    def allowance_count(self) -> int:
        """Rows of `tables.allowances`: two for each account that ever had limits over time."""
        return int(self.tables.counters[ALLOWANCE_COUNT])

    def allowance_rows(self) -> Words:
        """Return a view, shape (allowance_count, 16), valid until the next record is applied."""
        return self.tables.allowances[: self.allowance_count]

    @property
    def _calendar(self) -> tuple[Days, DayEnds | None]:
        return Days() if self.settings is None else self.settings.days, self.day_ends

    def periods_at(self, time_ns: int, zone: int = 0) -> tuple[int, int]:
        """Return the last nanosecond of the day and of the month at a time: in a zone, or by the business calendar."""
        if 0 < zone <= len(self.zones):
            return calendar_periods_at(self.zones[zone - 1], time_ns)
        return periods_at(*self._calendar, time_ns)

    def set_time(self, time_ns: int) -> None:
        """Tell the kernel when it is, for allowances: one time for all rows of a record."""
        counters = self.tables.counters
        counters[NOW] = time_ns
        if time_ns not in self._today:
            ends = [self.periods_at(time_ns, zone) for zone in range(len(self.zones) + 1)]
            by_zone = counters[DAY_UNTIL : DAY_UNTIL + 2 * ZONE_NUMBERS].reshape(ZONE_NUMBERS, 2)
            by_zone[: len(ends)], by_zone[len(ends) :] = ends, ends[0]
            counters[DEFAULT_ZONE] = default_zone(self.zones)
            self._today = range(time_ns, min(day_until_ns for day_until_ns, _ in ends) + 1)

    def adopt_zone(self, change: LimitZone) -> None:
        """Add or update a time zone. Days and months that have begun keep their ends."""
        self.zones, self._today = with_zone(self.zones, change), range(0)

    def follow_calendar(self, time_ns: int) -> None:
        """Let days and months end by a calendar that was just changed: what counts in them stays. Each month remains
        the month that it was, and no day outlasts it. A day that was over goes on if it began in what is today now."""
        self._today = range(0)
        if self.allowance_count:
            accounts = self.account_rows()
            has_zone = (accounts.reshape(-1).view(ACCOUNT)["flags"] & ZONE_FLAGS) != 0
            by_business_days = np.ones(self.allowance_count, np.bool_)
            by_business_days[allowances_of(accounts[has_zone])] = False
            rows = self.allowance_rows()[by_business_days]
            before, which = np.unique(rows[:, MONTH + UNTIL], return_inverse=True)
            months = [month_ends(*self._calendar, until_ns) for until_ns in before.tolist()]
            rows[:, MONTH + UNTIL] = np.array(months, np.uint64)[which]
            today = (rows[:, DAY + UNTIL] >= time_ns) | (rows[:, DAY + SINCE] >= day_begins(*self._calendar, time_ns))
            rows[today, DAY + UNTIL] = np.minimum(rows[today, MONTH + UNTIL], np.uint64(self.periods_at(time_ns)[0]))
            self.allowance_rows()[by_business_days] = rows
            self.tables.dirty_accounts[:] = 1

    def account_rows(self) -> Words:
        """Return a view, shape (account_count, 16), of all accounts; valid until the next record is applied."""
        return self.tables.accounts[: self.account_count]

    def account_chunk(self, chunk: int) -> Words:
        """Return a view of the account rows of one chunk, at most `CHUNK_ROWS`."""
        return self.account_rows()[chunk * CHUNK_ROWS : (chunk + 1) * CHUNK_ROWS]

    def dirty_account_chunks(self) -> list[int]:
        """Return the chunks whose account rows changed since `clear_dirty`, ascending: none of those that have no
        account, though one was there for a moment, or a cut has changed them all."""
        chunks = -(-self.account_count // CHUNK_ROWS)
        return [int(chunk) for chunk in np.flatnonzero(self.tables.dirty_accounts[:chunks])]

    def clear_dirty(self) -> None:
        """Note that everything is saved."""
        self.tables.dirty_accounts[:] = 0
        self.tables.dirty_reservations[:] = 0

    def find_accounts(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the row of each account, shape (n,), for ids of shape (n, 2); -1 where there is none."""
        return self._find(self.tables.account_slots, self.tables.accounts, ids)

    def place_accounts(self, ids: Words) -> npt.NDArray[np.int64]:
        """As `find_accounts`, by the slot map: -2 where the account's slot belongs to another group."""
        found = np.empty(len(ids), np.int64)
        find_accounts_here(self.tables, np.array(ids, np.uint64, order="C"), found)
        return found

    def slots_of(self, ids: Words) -> npt.NDArray[np.uint16]:
        """Return the slots of accounts, ids of shape (n, 2)."""
        placed_by = 0 if self.settings is None else self.settings.placement_hash
        return slots_of(np.ascontiguousarray(ids), 0, self.hash_seed, placed_by)

    def rows_here(self) -> npt.NDArray[np.int64]:
        """Return the rows of accounts that count here: none that went to another group, or never came to a new one."""
        rows = self.account_rows()
        if self.relaid is None:
            return np.arange(len(rows))
        return np.flatnonzero((self.place_accounts(rows[:, :2]) != ELSEWHERE) | (rows[:, 0] == ENGINES_OWN))

    def account(self, account_id: bytes) -> npt.NDArray[np.void] | None:
        """Return a copy of one account as the structured dtype `ACCOUNT`, shape (1,); None if there is none."""
        row = int(self.find_accounts(np.frombuffer(account_id, "<u8").reshape(1, 2))[0])
        return None if row < 0 else self.tables.accounts[row].copy().view(ACCOUNT)

    def open_reservations(self) -> Words:
        """Return a copy, shape (n, 16), of the open reservations' rows, in table order (see the module's docstring)."""
        rows = self.tables.reservations[: int(self.tables.counters[RESERVATION_HIGH])]
        opened: Words = rows[rows[:, 15] != 0]
        return opened

    def find_reservations(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the row of each open reservation in `tables.reservations`, for ids of shape (n, 2); -1 if none."""
        return self._find(self.tables.reservation_slots, self.tables.reservations, ids)

    def own_holds(self, ids: Words) -> npt.NDArray[np.int64]:
        """As `find_reservations`, but only those that are this group's alone."""
        rows = self.find_reservations(ids)
        which = np.flatnonzero(rows >= 0)
        rows[which[self.tables.reservations[rows[which], LEDGER] > _NO_OTHER_GROUP]] = -1
        return rows

    @property
    def open_chain_count(self) -> int:
        """Open chains: secured here, waiting for their coordinator's decision."""
        return int(self.tables.counters[CHAIN_COUNT])

    def open_chains(self) -> Words:
        """Return a copy, shape (n, 16), of the open chains' rows, in table order (see the module's docstring)."""
        rows = self.tables.chains[: int(self.tables.counters[CHAIN_HIGH])]
        opened: Words = rows[rows[:, 15] != 0]
        return opened

    def find_chains(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the row of each open chain in `tables.chains`, for chain ids of shape (n, 2); -1 if none."""
        return self._find(self.tables.chain_slots, self.tables.chains, ids)

    def _find(self, slots: U64Array, rows: Words, ids: Words) -> npt.NDArray[np.int64]:
        found = np.empty(len(ids), np.int64)
        find_rows(slots, rows, np.array(ids, np.uint64, order="C"), self.tables.counters[HASH_SEED], found)
        return found

    def next_deadline_ns(self) -> int | None:
        """Return a lower bound of the next expiry, None if nothing expires: a leader without traffic waits until then,
        and proposes an empty record once this is past."""
        if not self.tables.counters[DEADLINE_COUNT]:
            return None
        return int(self.tables.deadlines[0, 0])

    def has_far_due(self, time_ns: int) -> bool:
        """Whether a hold that another group ends may be past its deadline by then."""
        return bool(self.tables.counters[FAR_DEADLINE_COUNT] and self.tables.far_deadlines[0, 0] <= time_ns)

    def has_many_due(self, time_ns: int) -> bool:
        """Whether more reservations are to end by then than one record ends; those that ended early may count, too."""
        tables = self.tables  # once: the apply thread replaces it as a whole when tables grow
        due = tables.deadlines[: int(tables.counters[DEADLINE_COUNT]), 0] <= np.uint64(time_ns)
        return int(np.count_nonzero(due)) > self.expiries_per_record_max

    def adopt_settings(self, settings: Settings) -> None:
        """Take over checked settings: ledgers, slot map, seed. (`apply_settings` is the logged way.)"""
        self._today = range(0)
        owners = np.array(group_of_slots(settings), np.int64)
        ledgers = np.array(sorted(ledger.ledger for ledger in settings.ledgers), np.uint64)
        reseeded = settings.hash_seed != self.hash_seed
        is_cut_since = self.settings is None or self.settings.cuts != settings.cuts
        self.settings = settings
        self._noted = noting_cuts(self._noted, settings, settings.changes[-1] if settings.changes else 0)
        self.tables = self.tables._replace(slot_is_ours=owners == self.group, ledgers=ledgers)
        self.tables.counters[HASH_SEED] = settings.hash_seed
        self.tables.counters[CLOSED_THROUGH : CLOSED_THROUGH + 2] = settings.days.last.bounds
        self.tables.counters[PLACEMENT_HASH] = 0 if (owners == self.group).all() else settings.placement_hash
        # Behind the slots: whoever reads old rows on another thread looks afterwards whether the account is still here.
        if is_cut_since or (self.relaid is not None and self.relaid.eras[-1].group != self.group):
            self.relaid = Relaid(settings, self.group, self._noted) if settings.cuts else None
        self._logged_by = self.group  # last: see `group_at`
        if reseeded:
            index_all(self.tables)

    @property
    def accounts_here(self) -> int:
        """How many accounts count here (`rows_here`); any thread may ask."""
        relaid, counted = self.relaid, self._elsewhere
        if relaid is None:
            return self.account_count
        if counted is None or counted[0] is not relaid:
            count = self.account_count  # others may be made meanwhile, which are all here
            counted = self._elsewhere = relaid, count - int(np.searchsorted(self.rows_here(), count))
        return self.account_count - counted[1]

    @property
    def has_counted(self) -> bool:
        """Whether `accounts_here` is known: after a cut all accounts are looked at once, for a second or more."""
        return self.relaid is None or (self._elsewhere is not None and self._elsewhere[0] is self.relaid)

    @property
    def is_copied(self) -> bool:
        """Whether this is still another group's book (`becomes`)."""
        return bool(self.becomes) or self._logged_by != self.group  # while the cut is made: see `group_at`

    def tells(self, position: int) -> bool:
        """Whether the journal row at a position is this group's own to tell of, not a copy of what another tells."""
        return not self.becomes and self.group_at(position) == self.group

    @property
    def first_own_position(self) -> int:
        """Where in the journal the rows of this group's own begin: behind the cut that gave a new one its accounts."""
        return 0 if self.relaid is None or len(self.relaid.eras) == 1 else self.relaid.eras[-2].end + 1

    def group_at(self, position: int) -> int:
        """Return the group from whose log the journal row at a position comes: another one before a new group's cut.

        Also asked by threads that read the journal while a cut is made: the book is the new group's by then, and only
        the settings behind it say since when.
        """
        logged_by, relaid = self._logged_by, self.relaid  # in this order
        return logged_by if relaid is None else relaid.group_at(position)

    def become(self, group: int, becomes: tuple[int, ...]) -> None:
        """Let this book be another group's, which has become no other yet."""
        self.group, self.becomes = group, becomes
        self.tables.counters[GROUP] = group
        if self.settings is None:
            self._logged_by = group

    def add_account(self, words: npt.NDArray[np.uint64], digest: int) -> int:
        """Append an account, shape (16,), that there is none of yet; digest: the hash of its id. Return its row."""
        self.ensure_room(1, 0)
        row, slots = self.account_count, self.tables.account_slots
        self.tables.accounts[row] = words
        self.tables.counters[ACCOUNT_COUNT] += np.uint64(1)
        slot = digest & (len(slots) - 1)
        while slots[slot]:
            slot = (slot + 1) & (len(slots) - 1)
        slots[slot] = digest >> 32 << 32 | row + 1
        return row

    def replace_reservations(self, rows: Words) -> None:
        """Have these open reservations, shape (n, 16), no more of them than there were."""
        tables, count = self.tables, len(rows)
        tables.reservations[:count] = rows
        tables.reservations[count : int(tables.counters[RESERVATION_HIGH]), 15] = 0
        tables.reservation_slots[:] = 0
        tables.counters[RESERVATION_COUNT] = tables.counters[RESERVATION_HIGH] = count
        tables.counters[FREE_COUNT] = 0
        index_reservations(tables.reservation_slots, tables.reservations, count, self.tables.counters[HASH_SEED])
        fill_deadlines(tables, count)
        tables.dirty_reservations[:] = 1

    def ensure_room(self, accounts: int, reservations: int, chains: int = 0) -> None:
        """Make room for so many more accounts, reservations and open chains; tables grow between batches, never within
        one."""
        if accounts:
            self._ensure_account_room(accounts)
        if reservations:
            self._ensure_reservation_room(reservations)
        if chains:
            self._ensure_chain_room(chains)

    def ensure_allowance_room(self, allowances: int) -> None:
        """As `ensure_room`."""
        rows = self.allowance_count + allowances
        if rows > len(self.tables.allowances):
            self.tables = self.tables._replace(allowances=_grown_rows(self.tables.allowances, capacity_for(rows)))

    def _ensure_account_room(self, accounts: int) -> None:
        rows = self.account_count + accounts
        require(rows <= ACCOUNTS_MAX, ExitCode.APPLY_FAILED, _TOO_MANY.format("accounts", ACCOUNTS_MAX))
        if rows > len(self.tables.accounts):
            self.tables = with_accounts(self.tables, rows)

    def _ensure_chain_room(self, chains: int) -> None:
        counters = self.tables.counters
        if not counters[CHAIN_COUNT]:  # begin anew: who looks for what is open goes through all rows that were in use
            counters[CHAIN_HIGH] = counters[CHAIN_FREE_COUNT] = 0
        rows = int(counters[CHAIN_HIGH]) + max(0, chains - int(counters[CHAIN_FREE_COUNT]))
        require(rows <= OPEN_CHAINS_MAX, ExitCode.APPLY_FAILED, _TOO_MANY.format("open chains", OPEN_CHAINS_MAX))
        if rows > len(self.tables.chains):
            self.tables = with_chains(self.tables, rows)

    def _ensure_reservation_room(self, reservations: int) -> None:
        counters, most = self.tables.counters, OPEN_RESERVATIONS_MAX
        rows = int(counters[RESERVATION_HIGH]) + max(0, reservations - int(counters[FREE_COUNT]))
        require(rows <= most, ExitCode.APPLY_FAILED, _TOO_MANY.format("open reservations", most))
        if rows > len(self.tables.reservations):
            self.tables = with_reservations(self.tables, rows)
        most = max(int(counters[DEADLINE_COUNT]), int(counters[FAR_DEADLINE_COUNT]))
        if most + reservations > len(self.tables.deadlines):  # anew, as what was short may have left many for one
            fill_deadlines(self.tables, int(counters[RESERVATION_HIGH]))


_ROWS_DIFFER: Final = "the saved accounts are not as many as the checkpoint says: restore or replace this replica"
_TOO_MANY: Final = "a group holds no more than {1} {0}: spread them over more groups"


def allowances_of(accounts: Words) -> npt.NDArray[np.int64]:
    """Return the rows of the allowances of accounts, shape (n, 16): two for each that has any, in their order."""
    words = accounts[:, 14]
    pairs = (words[words & np.uint64(sum(COUNTED) << 16) != 0] >> np.uint64(32)).astype(np.int64)
    return np.stack((2 * pairs - 2, 2 * pairs - 1), axis=1).reshape(-1)


def iterate_accounts(book: Book) -> Iterator[npt.NDArray[np.void]]:
    """Yield the accounts chunk by chunk, as the structured dtype `ACCOUNT`: views, valid until the next record."""
    for first in range(0, book.account_count, CHUNK_ROWS):
        yield book.account_rows()[first : first + CHUNK_ROWS].reshape(-1).view(ACCOUNT)
