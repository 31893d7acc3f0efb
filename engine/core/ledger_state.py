"""The in-memory state of one group: accounts, open reservations, open cross-group transactions and settings.

`engine.core.apply_batch` and `engine.core.apply_steps` change the state, and storage saves and restores it. Only one
thread at a time may change or read it, unless a method says otherwise.

Account rows have the layout `engine.core.records.ACCOUNT_DTYPE`. Transit accounts are ordinary account rows.

An open reservation is a row of sixteen words:

    0,1    id
    2,3    debit account
    4,5    credit account
    6,7    remaining amount
    8,9    amount originally reserved
    10     deadline (ns; 0 means never)
    11     timestamp of the RESERVE (ns)
    12     journal position of the RESERVE
    13     debit account row | credit account row << 32; all ones in a coordinator that owns neither account
    14     ledger; if cross-group, also (coordinator + 1) << 32 | (other group + 1) << 48
    15     1 if the row is open, 0 if it is free

If another group coordinates the reservation, word 10 does not expire it here, and word 12 is the position of the HOLD
step. Word 15 may then be 1 plus a `ReservationEnd`. Such a reservation has ended, but a COMMIT that was decided earlier
has not arrived yet.

An open transaction is prepared in this group and awaits its coordinator's decision. It is also a row of sixteen words:

    0,1    transaction id
    2,3    digest
    4,5    prepared amount (single-leg transactions only)
    6      journal position of the first RESERVE row
    7      number of legs | coordinator << 16
    8      time after which the recovery worker may abort (ns; 0 means never)
    9      timestamp of the first RESERVE row (ns)
    10     debit and credit account rows, as in word 13 above (single-leg transactions only)
    11     for a single POST of a fixed amount, a hash of its fields and groups; otherwise zero
    12-14  hashed ids of the reservations that the transaction commits or releases
    15     0 if the row is free; otherwise 1, or the log record's format version from version 3 on

Word 11 lets the kernel verify a COMMIT step without reading the journal.

A checkpoint consists of `LedgerScalars`, the settings, and the rows of accounts, velocity limits, open reservations and
open transactions. `LedgerState.restore` rebuilds the hash tables, the deadline heaps and the in-doubt amounts
(`engine.core.kernel.in_doubt`) from these.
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

# Allocating and growing the tables.

CHUNK_ROWS: Final = 4096
"""The number of rows in one chunk (512 KiB). Changes are tracked and saved per chunk."""
_CACHE_LINE_BYTES: Final = 64
_STALE_DEADLINES_MIN: Final = 1024
_Word = TypeVar("_Word", bound=np.generic)


def empty_tables(accounts: int, reservations: int, chains: int, counters: U64Array) -> Tables:
    """Allocate empty tables with the given row capacities. They have no ledgers and own no slots."""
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
    """Return the tables with a larger account table that has capacity for more than `rows` accounts."""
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
    """Return the tables with a larger reservation table that has capacity for more than `rows` reservations."""
    capacity = capacity_for(rows)
    deadlines, remote_deadlines = _no_deadlines(capacity), _no_deadlines(capacity)
    deadlines[: len(tables.deadlines)], remote_deadlines[: len(tables.deadlines)] = (
        tables.deadlines,
        tables.far_deadlines,
    )
    grown = tables._replace(
        reservations=_grown_rows(tables.reservations, capacity),
        reservation_slots=_empty_slots(capacity),
        free_reservations=_grown(tables.free_reservations, capacity),
        deadlines=deadlines,
        far_deadlines=remote_deadlines,
        dirty_reservations=_grown(tables.dirty_reservations, _chunks(capacity)),
    )
    used_rows = int(tables.counters[RESERVATION_HIGH])
    index_reservations(grown.reservation_slots, grown.reservations, used_rows, _seed(tables))
    return grown


def with_chains(tables: Tables, rows: int) -> Tables:
    """Return the tables with a larger table of open transactions that has capacity for more than `rows` of them."""
    capacity = capacity_for(rows)
    grown = tables._replace(
        chains=_grown_rows(tables.chains, capacity),
        chain_slots=_empty_slots(capacity),
        free_chains=_grown(tables.free_chains, capacity),
    )
    index_reservations(grown.chain_slots, grown.chains, int(tables.counters[CHAIN_HIGH]), _seed(tables))
    return grown


def index_all(tables: Tables) -> None:
    """Rebuild the hash tables of accounts, reservations and open transactions."""
    for slots in (tables.account_slots, tables.reservation_slots, tables.chain_slots):
        slots[:] = 0
    counters, seed = tables.counters, _seed(tables)
    index_accounts(tables.account_slots, tables.accounts, int(counters[ACCOUNT_COUNT]), seed)
    index_reservations(tables.reservation_slots, tables.reservations, int(counters[RESERVATION_HIGH]), seed)
    index_reservations(tables.chain_slots, tables.chains, int(counters[CHAIN_HIGH]), seed)


def _seed(tables: Tables) -> np.uint64:
    return np.uint64(tables.counters[HASH_SEED])


def capacity_for(rows: int) -> int:
    """Return the smallest power of two above `rows`, but at least `CHUNK_ROWS`."""
    return max(CHUNK_ROWS, 1 << rows.bit_length())


def _chunks(rows: int) -> int:
    return -(-rows // CHUNK_ROWS)


def _empty_slots(rows: int) -> U64Array:
    """Allocate a hash table that is at most half full when it holds `rows` entries."""
    return np.zeros(1 << (2 * rows - 1).bit_length(), np.uint64)


def _nothing_in_doubt(accounts: int) -> Words:
    """Allocate zeroed in-doubt debits and credits, shape (accounts, 4). Pages that are never written use no memory."""
    return np.zeros((accounts, 4), np.uint64)


def _no_deadlines(reservations: int) -> U64Array:
    return np.zeros((2 * reservations + _STALE_DEADLINES_MIN, 3), np.uint64)


def _aligned_rows(rows: int) -> Words:
    """Allocate zeroed rows that start on a cache line, so that each row spans two cache lines instead of three."""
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
"""The largest value of word 14 in a local reservation. Cross-group reservations also use the upper 32 bits."""
_NO_ROWS: Final[Words] = np.empty((0, RECORD_WORDS), np.uint64)


class BookScalars(NamedTuple):
    """The counters of the ledger state that storage saves in addition to the rows and the settings."""

    account_count: int
    last_timestamp_ns: int
    next_position: int
    allowance_count: int = 0


class Book:
    """The in-memory accounts, open reservations, open transactions and settings of one group."""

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
        """Create the empty state of `group`, with the given row capacities. It has no ledgers until settings are
        applied.

        `future_groups` is set while a new group copies its source group's journal. It lists the groups whose identity
        this state takes at successive cutovers (`engine.core.reshard_history`).
        """
        self.group, self.becomes, self._logged_by = group, becomes, group
        # Set after a cutover, to map old journal rows to the groups that own their accounts now.
        self.relaid: Relaid | None = None
        # The cached number of accounts that belong to other groups, valid only for the same `reshard_view`.
        self._elsewhere: tuple[Relaid, int] | None = None
        self.settings: Settings | None = None
        self._noted: tuple[int, ...] = ()
        """The journal position at which this group logged each cutover."""
        self.places: tuple[KeptPlace, ...] = ()
        """The cursors of the named subscriptions, sorted by name."""
        self.awaited: Awaited | None = None
        """The cutover that this group is waiting for, if any."""
        self.day_ends: DayEnds | None = None
        self.zones: LimitZones = ()
        """The time zones in which velocity limits count calendar days."""
        self._today = range(0)
        """The range of times for which the day and month ends in the counters are valid."""
        self.expiries_per_record_max = expiries_per_record_max
        counters = np.zeros(COUNTERS, np.uint64)
        counters[GROUP], counters[PLACEMENT_HASH] = group, FIRST_HASH
        self.tables = empty_tables(accounts, reservations, chains, counters)

    def has_slots_of(self, group: int) -> bool:
        """Return whether the settings assign any slots to a group."""
        return self.settings is not None and any(slot_range.group == group for slot_range in self.settings.slots)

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
        """Rebuild the ledger state from a checkpoint. No chunk is dirty afterwards.

        `account_chunks` yields the account rows in order, in chunks of any length. Free rows in `reservation_rows` and
        `transaction_rows` are skipped. `cutover_positions` holds the journal position at which the group logged each
        cutover. Raises `EngineStopped(DATA_DAMAGED)` if the number of account rows differs from `scalars`.
        """
        open_rows, transactions = reservation_rows[reservation_rows[:, 15] != 0], chain_rows[chain_rows[:, 15] != 0]
        capacities = capacity_for(scalars.account_count), capacity_for(len(open_rows)), capacity_for(len(transactions))
        ledger_state = cls(
            group, accounts=capacities[0], reservations=capacities[1], chains=capacities[2], becomes=becomes
        )
        account_count = 0
        for chunk in account_chunks:
            require(account_count + len(chunk) <= scalars.account_count, ExitCode.DATA_DAMAGED, _ROWS_DIFFER)
            ledger_state.tables.accounts[account_count : account_count + len(chunk)] = chunk
            account_count += len(chunk)
        require(account_count == scalars.account_count, ExitCode.DATA_DAMAGED, _ROWS_DIFFER)
        ledger_state.tables.reservations[: len(open_rows)] = open_rows
        ledger_state.tables.chains[: len(transactions)] = transactions
        ledger_state.ensure_allowance_room(len(allowances))
        ledger_state.tables.allowances[: len(allowances)] = allowances
        ledger_state.tables.counters[ALLOWANCE_COUNT] = len(allowances)
        counters = ledger_state.tables.counters
        counters[ACCOUNT_COUNT], counters[RESERVATION_COUNT], counters[RESERVATION_HIGH] = (
            account_count,
            *(2 * [len(open_rows)]),
        )
        counters[CHAIN_COUNT], counters[CHAIN_HIGH] = len(transactions), len(transactions)
        counters[LAST_TIMESTAMP], counters[NEXT_POSITION] = scalars.last_timestamp_ns, scalars.next_position
        if settings is not None:
            ledger_state._noted = noted
            ledger_state.adopt_settings(settings)
        index_all(ledger_state.tables)
        fill_deadlines(ledger_state.tables, len(open_rows))
        fill_in_doubt(ledger_state.tables)
        return ledger_state

    @property
    def account_count(self) -> int:
        """The number of accounts. They occupy rows 0 to account_count - 1, because accounts are never removed."""
        return int(self.tables.counters[ACCOUNT_COUNT])

    @property
    def open_reservation_count(self) -> int:
        """The number of open reservations."""
        return int(self.tables.counters[RESERVATION_COUNT])

    @property
    def last_timestamp_ns(self) -> int:
        """The group's time: the timestamp of the last journal row, or of a later log record without rows.

        Initially 0.
        """
        return int(self.tables.counters[LAST_TIMESTAMP])

    @property
    def next_position(self) -> int:
        """The journal position that the next row will get."""
        return int(self.tables.counters[NEXT_POSITION])

    @property
    def hash_seed(self) -> int:
        """The seed for hashing ids, taken from the settings."""
        return int(self.tables.counters[HASH_SEED])

    @property
    def placement_hash(self) -> int:
        """The version of the hash that assigns accounts to slots, or 0 if this group owns all slots."""
        return int(self.tables.counters[PLACEMENT_HASH])

    def scalars(self) -> BookScalars:
        """Return the counters that storage saves with every applied record and every checkpoint."""
        return BookScalars(self.account_count, self.last_timestamp_ns, self.next_position, self.allowance_count)

    @property
    def allowance_count(self) -> int:
        """The number of velocity limit rows: two for each account that has ever had a velocity limit."""
        return int(self.tables.counters[ALLOWANCE_COUNT])

    def allowance_rows(self) -> Words:
        """Return a view of the velocity limit rows, shape (n, 16). It is valid until the next record is applied."""
        return self.tables.allowances[: self.allowance_count]

    @property
    def _calendar(self) -> tuple[Days, DayEnds | None]:
        return Days() if self.settings is None else self.settings.days, self.day_ends

    def periods_at(self, time_ns: int, zone: int = 0) -> tuple[int, int]:
        """Return the last nanosecond of the day and of the month that contain `time_ns`.

        Zone 0 is the business calendar.
        """
        if 0 < zone <= len(self.zones):
            return calendar_periods_at(self.zones[zone - 1], time_ns)
        return periods_at(*self._calendar, time_ns)

    def set_time(self, time_ns: int) -> None:
        """Set the time that the kernel uses for velocity limits. All rows of a log record share this time."""
        counters = self.tables.counters
        counters[NOW] = time_ns
        if time_ns not in self._today:
            ends = [self.periods_at(time_ns, zone) for zone in range(len(self.zones) + 1)]
            by_zone = counters[DAY_UNTIL : DAY_UNTIL + 2 * ZONE_NUMBERS].reshape(ZONE_NUMBERS, 2)
            by_zone[: len(ends)], by_zone[len(ends) :] = ends, ends[0]
            counters[DEFAULT_ZONE] = default_zone(self.zones)
            self._today = range(time_ns, min(day_until_ns for day_until_ns, _ in ends) + 1)

    def adopt_zone(self, change: LimitZone) -> None:
        """Add or update a time zone. Days and months that have already started keep their end times."""
        self.zones, self._today = with_zone(self.zones, change), range(0)

    def follow_calendar(self, time_ns: int) -> None:
        """Move the ends of the current velocity limit periods to match a changed business calendar, keeping their
        usage.

        Each month stays the same calendar month, and no day ends after its month. A day that had ended is reopened if
        it started within the current business day of the new calendar.
        """
        self._today = range(0)
        if self.allowance_count:
            accounts = self.account_rows()
            has_zone = (accounts.reshape(-1).view(ACCOUNT)["flags"] & ZONE_FLAGS) != 0
            by_business_days = np.ones(self.allowance_count, np.bool_)
            by_business_days[allowances_of(accounts[has_zone])] = False
            rows = self.allowance_rows()[by_business_days]
            old_month_ends, month_indices = np.unique(rows[:, MONTH + UNTIL], return_inverse=True)
            months = [month_ends(*self._calendar, until_ns) for until_ns in old_month_ends.tolist()]
            rows[:, MONTH + UNTIL] = np.array(months, np.uint64)[month_indices]
            is_current_day = (rows[:, DAY + UNTIL] >= time_ns) | (
                rows[:, DAY + SINCE] >= day_begins(*self._calendar, time_ns)
            )
            rows[is_current_day, DAY + UNTIL] = np.minimum(
                rows[is_current_day, MONTH + UNTIL], np.uint64(self.periods_at(time_ns)[0])
            )
            self.allowance_rows()[by_business_days] = rows
            self.tables.dirty_accounts[:] = 1

    def account_rows(self) -> Words:
        """Return a view, shape (account_count, 16), of all accounts; valid until the next record is applied."""
        return self.tables.accounts[: self.account_count]

    def account_chunk(self, chunk: int) -> Words:
        """Return a view of the account rows in one chunk, which holds at most `CHUNK_ROWS` rows."""
        return self.account_rows()[chunk * CHUNK_ROWS : (chunk + 1) * CHUNK_ROWS]

    def dirty_account_chunks(self) -> list[int]:
        """Return the numbers of the account chunks that changed since `clear_dirty`, in ascending order.

        Chunks without accounts are omitted, although a rolled-back account or a cutover may have marked them.
        """
        chunks = -(-self.account_count // CHUNK_ROWS)
        return [int(chunk) for chunk in np.flatnonzero(self.tables.dirty_accounts[:chunks])]

    def clear_dirty(self) -> None:
        """Mark all chunks as saved."""
        self.tables.dirty_accounts[:] = 0
        self.tables.dirty_reservations[:] = 0

    def find_accounts(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the row of each account id, or -1 if it has none. `ids` has shape (n, 2), and the result (n,)."""
        return self._find(self.tables.account_slots, self.tables.accounts, ids)

    def place_accounts(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the row of each account id, -1 if the account is unknown, or -2 if it belongs to another group."""
        rows = np.empty(len(ids), np.int64)
        find_accounts_here(self.tables, np.array(ids, np.uint64, order="C"), rows)
        return rows

    def slots_of(self, ids: Words) -> npt.NDArray[np.uint16]:
        """Return the slot of each account id. `ids` has shape (n, 2)."""
        hash_version = 0 if self.settings is None else self.settings.placement_hash
        return slots_of(np.ascontiguousarray(ids), 0, self.hash_seed, hash_version)

    def rows_here(self) -> npt.NDArray[np.int64]:
        """Return the rows of the accounts that this group owns, omitting those that a cutover left with another
        group.
        """
        rows = self.account_rows()
        if self.relaid is None:
            return np.arange(len(rows))
        return np.flatnonzero((self.place_accounts(rows[:, :2]) != ELSEWHERE) | (rows[:, 0] == ENGINES_OWN))

    def account(self, account_id: bytes) -> npt.NDArray[np.void] | None:
        """Return a copy of one account as an `ACCOUNT_DTYPE` array of shape (1,), or None if the account is unknown."""
        row = int(self.find_accounts(np.frombuffer(account_id, "<u8").reshape(1, 2))[0])
        return None if row < 0 else self.tables.accounts[row].copy().view(ACCOUNT)

    def open_reservations(self) -> Words:
        """Return a copy of the open reservations' rows, shape (n, 16), in table order.

        The module docstring has the layout.
        """
        rows = self.tables.reservations[: int(self.tables.counters[RESERVATION_HIGH])]
        open_rows: Words = rows[rows[:, 15] != 0]
        return open_rows

    def find_reservations(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the row in `tables.reservations` of each id, shape (n, 2), or -1 if it is not an open reservation."""
        return self._find(self.tables.reservation_slots, self.tables.reservations, ids)

    def own_holds(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the row of each open reservation that involves only this group, and -1 for all other ids."""
        rows = self.find_reservations(ids)
        open_indices = np.flatnonzero(rows >= 0)
        rows[open_indices[self.tables.reservations[rows[open_indices], LEDGER] > _NO_OTHER_GROUP]] = -1
        return rows

    @property
    def open_chain_count(self) -> int:
        """The number of cross-group transactions that are prepared here and await their coordinator's decision."""
        return int(self.tables.counters[CHAIN_COUNT])

    def open_chains(self) -> Words:
        """Return a copy of the open transactions' rows, shape (n, 16), in table order.

        The module docstring has the layout.
        """
        rows = self.tables.chains[: int(self.tables.counters[CHAIN_HIGH])]
        open_rows: Words = rows[rows[:, 15] != 0]
        return open_rows

    def find_chains(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the row in `tables.transactions` of each id, shape (n, 2), or -1 if it is not an open transaction."""
        return self._find(self.tables.chain_slots, self.tables.chains, ids)

    def _find(self, slots: U64Array, rows: Words, ids: Words) -> npt.NDArray[np.int64]:
        row_numbers = np.empty(len(ids), np.int64)
        find_rows(slots, rows, np.array(ids, np.uint64, order="C"), self.tables.counters[HASH_SEED], row_numbers)
        return row_numbers

    def next_deadline_ns(self) -> int | None:
        """Return a lower bound on the time of the next expiry, or None if no reservation has a deadline.

        An idle leader proposes an empty log record after this time, so that the reservation expires.
        """
        if not self.tables.counters[DEADLINE_COUNT]:
            return None
        return int(self.tables.deadlines[0, 0])

    def has_far_due(self, time_ns: int) -> bool:
        """Return whether a reservation that another group coordinates may be past its deadline at `time_ns`."""
        return bool(self.tables.counters[FAR_DEADLINE_COUNT] and self.tables.far_deadlines[0, 0] <= time_ns)

    def has_many_due(self, time_ns: int) -> bool:
        """Return whether more reservations are due at `time_ns` than one log record can expire.

        The count may include reservations that ended early.
        """
        tables = self.tables  # Read once, because the apply thread replaces the tuple when a table grows.
        due = tables.deadlines[: int(tables.counters[DEADLINE_COUNT]), 0] <= np.uint64(time_ns)
        return int(np.count_nonzero(due)) > self.expiries_per_record_max

    def adopt_settings(self, settings: Settings) -> None:
        """Put validated settings into effect without writing a journal row.

        `apply_settings` applies logged settings.
        """
        self._today = range(0)
        owners = np.array(group_of_slots(settings), np.int64)
        ledgers = np.array(sorted(ledger.ledger for ledger in settings.ledgers), np.uint64)
        reseeded = settings.hash_seed != self.hash_seed
        has_new_cutover = self.settings is None or self.settings.cuts != settings.cuts
        self.settings = settings
        self._noted = noting_cuts(self._noted, settings, settings.changes[-1] if settings.changes else 0)
        self.tables = self.tables._replace(slot_is_ours=owners == self.group, ledgers=ledgers)
        self.tables.counters[HASH_SEED] = settings.hash_seed
        self.tables.counters[CLOSED_THROUGH : CLOSED_THROUGH + 2] = settings.days.last.bounds
        self.tables.counters[PLACEMENT_HASH] = 0 if (owners == self.group).all() else settings.placement_hash
        # This must follow the update of the slots, because a thread that reads old rows checks afterwards whether the
        # account is still in this group.
        if has_new_cutover or (self.relaid is not None and self.relaid.eras[-1].group != self.group):
            self.relaid = Relaid(settings, self.group, self._noted) if settings.cuts else None
        self._logged_by = self.group  # This must be assigned last, because `group_at` reads it first.
        if reseeded:
            index_all(self.tables)

    @property
    def accounts_here(self) -> int:
        """The number of accounts that this group owns (`local_account_rows`). Any thread may read it."""
        reshard_view, cached = self.relaid, self._elsewhere
        if reshard_view is None:
            return self.account_count
        if cached is None or cached[0] is not reshard_view:
            count = self.account_count  # Accounts that are created during the scan all belong to this group.
            cached = self._elsewhere = reshard_view, count - int(np.searchsorted(self.rows_here(), count))
        return self.account_count - cached[1]

    @property
    def has_counted(self) -> bool:
        """Whether `local_account_count` is cached.

        After a cutover, the first read scans all accounts and can take seconds.
        """
        return self.relaid is None or (self._elsewhere is not None and self._elsewhere[0] is self.relaid)

    @property
    def is_copied(self) -> bool:
        """Whether this state is still a copy of a source group's state, because its cutover has not been applied."""
        # The second condition holds while the cutover is being applied. See `group_at`.
        return bool(self.becomes) or self._logged_by != self.group

    def tells(self, position: int) -> bool:
        """Return whether the journal row at `position` came from this group's own log, and not from its source
        group.
        """
        return not self.becomes and self.group_at(position) == self.group

    @property
    def first_own_position(self) -> int:
        """The position of the first journal row from this group's own log.

        For a new group, that row follows its cutover.
        """
        return 0 if self.relaid is None or len(self.relaid.eras) == 1 else self.relaid.eras[-2].end + 1

    def group_at(self, position: int) -> int:
        """Return the group whose log produced the journal row at `position`. Before a new group's cutover, that is its
        source.

        Other threads may call this while a cutover is being applied. At that time `group` has already changed, but the
        settings do not yet record the cutover's position.
        """
        # The order of these reads matters, because `adopt_settings` writes them in the opposite order.
        log_group, reshard_view = self._logged_by, self.relaid
        return log_group if reshard_view is None else reshard_view.group_at(position)

    def become(self, group: int, becomes: tuple[int, ...]) -> None:
        """Assign this state to another group. `future_groups` lists its groups after later cutovers."""
        self.group, self.becomes = group, becomes
        self.tables.counters[GROUP] = group
        if self.settings is None:
            self._logged_by = group

    def add_account(self, words: npt.NDArray[np.uint64], digest: int) -> int:
        """Append the row, shape (16,), of an account that does not exist yet, and return its row number."""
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
        """Replace all open reservations with `rows`, shape (n, 16), which must not outnumber the current ones."""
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
        """Grow the tables to fit this many more accounts, reservations and open transactions.

        Call this before each batch, because the kernel cannot grow a table.
        """
        if accounts:
            self._ensure_account_room(accounts)
        if reservations:
            self._ensure_reservation_room(reservations)
        if chains:
            self._ensure_chain_room(chains)

    def ensure_allowance_room(self, allowances: int) -> None:
        """Grow the velocity limit table to fit this many more rows."""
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
        # Reset the empty table, because scans for open transactions visit every row that was ever used.
        if not counters[CHAIN_COUNT]:
            counters[CHAIN_HIGH] = counters[CHAIN_FREE_COUNT] = 0
        rows = int(counters[CHAIN_HIGH]) + max(0, chains - int(counters[CHAIN_FREE_COUNT]))
        require(rows <= OPEN_CHAINS_MAX, ExitCode.APPLY_FAILED, _TOO_MANY.format("open chains", OPEN_CHAINS_MAX))
        if rows > len(self.tables.chains):
            self.tables = with_chains(self.tables, rows)

    def _ensure_reservation_room(self, reservations: int) -> None:
        counters, count_max = self.tables.counters, OPEN_RESERVATIONS_MAX
        rows = int(counters[RESERVATION_HIGH]) + max(0, reservations - int(counters[FREE_COUNT]))
        require(rows <= count_max, ExitCode.APPLY_FAILED, _TOO_MANY.format("open reservations", count_max))
        if rows > len(self.tables.reservations):
            self.tables = with_reservations(self.tables, rows)
        count_max = max(int(counters[DEADLINE_COUNT]), int(counters[FAR_DEADLINE_COUNT]))
        # Rebuild the heaps, because rolled-back transfers may have left many stale entries.
        if count_max + reservations > len(self.tables.deadlines):
            fill_deadlines(self.tables, int(counters[RESERVATION_HIGH]))


_ROWS_DIFFER: Final = (
    "the number of saved accounts differs from the checkpoint's count: restore or replace this replica"
)
_TOO_MANY: Final = "a group holds no more than {1} {0}: spread them over more groups"


def allowances_of(accounts: Words) -> npt.NDArray[np.int64]:
    """Return the velocity limit row numbers of accounts, shape (n, 16): two for each account that has any, in order."""
    flag_words = accounts[:, 14]
    pairs = (flag_words[flag_words & np.uint64(sum(COUNTED) << 16) != 0] >> np.uint64(32)).astype(np.int64)
    return np.stack((2 * pairs - 2, 2 * pairs - 1), axis=1).reshape(-1)


def iterate_accounts(book: Book) -> Iterator[npt.NDArray[np.void]]:
    """Yield the accounts in chunks, as `ACCOUNT_DTYPE` views that are valid until the next record is applied."""
    for first in range(0, book.account_count, CHUNK_ROWS):
        yield book.account_rows()[first : first + CHUNK_ROWS].reshape(-1).view(ACCOUNT)
