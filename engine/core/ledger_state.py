"""The in-memory state of one group: accounts, open reservations, open cross-group transactions and settings.

`engine.core.apply.batch` and `engine.core.cross_group.apply_steps` change the state, and storage saves and restores it.
Only one thread at a time may change or read it, unless a method says otherwise.

Account rows have the layout `engine.core.formats.records.ACCOUNT_DTYPE`. Transit accounts are ordinary account rows.

An open reservation is a row of sixteen words:

    0,1    id
    2,3    debit account
    4,5    credit account
    6,7    remaining amount
    8,9    amount originally reserved
    10     deadline (ns; 0 means never); the top bit is set while a prepared transaction has locked the reservation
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
    2,3    digest; zero if a run prepared the transaction (`engine.core.cross_group.runs`)
    4,5    prepared amount (single-leg transactions only)
    6      journal position of the first RESERVE row
    7      number of legs | coordinator << 16
    8      time after which the recovery worker may abort (ns; 0 means never)
    9      timestamp of the first RESERVE row (ns)
    10     debit and credit account rows, as in word 13 above (single-leg transactions only)
    11     for a single POST of a fixed amount that has a digest, a hash of its fields and groups; otherwise zero
    12-14  hashed ids of the reservations that the transaction commits or releases
    15     0 if the row is free; otherwise 1, or the log record's format version from version 3 on

Word 11 lets the kernel verify a COMMIT step without reading the journal. If the RESERVE step named a fence, its attempt
time is in word 4 of a chain, or in word 13 of a single transfer (`engine.core.cross_group.withdrawal`).

A checkpoint consists of `LedgerScalars`, the settings, and the rows of accounts, velocity limits, controls, open
reservations and open transactions. `LedgerState.restore` rebuilds the hash tables, the deadline heaps and the in-doubt
amounts (`engine.core.cross_group.kernel.in_doubt`) from these.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.accounts.controls import CONTROL_WORDS, find_controlled_accounts
from engine.core.accounts.limit_zones import (
    ZONE_NUMBERS,
    LimitZone,
    LimitZones,
    default_zone,
    find_zone_period_ends,
    with_zone,
)
from engine.core.accounts.velocity_limits import (
    DAY_USAGE,
    MONTH_USAGE,
    PERIOD_END,
    PERIOD_START,
    VELOCITY_FLAGS,
    ZONE_FLAGS,
)
from engine.core.bounds import EXPIRIES_PER_RECORD_MAX, SLOTS
from engine.core.business_days import CalendarState, DayEnds, find_day_start, find_month_end, find_period_ends
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.cross_group.balance_locks import list_locks
from engine.core.cross_group.kernel.in_doubt import rebuild_in_doubt
from engine.core.cross_group.kernel.open_transactions import FIELD_HASH
from engine.core.cross_group.kernel.open_transactions import POSITION as PREPARED_POSITION
from engine.core.cross_group.states import TransactionState
from engine.core.cross_group.suspended_deadlines import SUSPENDED_DEADLINE_NS, SuspendDeadlines
from engine.core.formats.records import ACCOUNT_DTYPE, FLAGS_WORD, ID, LEDGER, OPEN, RECORD_WORDS, Words
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    ACCOUNT_REMOTE,
    BALANCE_LOCK_COUNT,
    CHAIN_ROUTING,
    CLOSED_THROUGH,
    DAY_END_NS,
    DEADLINE_COUNT,
    DEFAULT_ZONE,
    FREE_RESERVATION_COUNT,
    FREE_TRANSACTION_COUNT,
    GROUP,
    HASH_SEED,
    ISOLATION_RULES,
    LAST_TIMESTAMP,
    LOCK_COLUMNS,
    LOCKED_THROUGH,
    NEXT_POSITION,
    NOW,
    PLACEMENT_HASH,
    REMOTE_DEADLINE_COUNT,
    RESERVATION_COUNT,
    RESERVATION_HIGH_WATER,
    SETTLING,
    TABLE_COUNTER_WORDS,
    TRANSACTION_COUNT,
    TRANSACTION_HIGH_WATER,
    VELOCITY_ROW_COUNT,
    LedgerTables,
    U64Array,
)
from engine.core.kernel.reservations import DEADLINE, rebuild_deadline_heaps
from engine.core.kernel.tables import find_local_accounts, find_rows, index_accounts, index_reservations
from engine.core.pinned_accounts import NO_PINNED_ACCOUNTS, PinnedAccounts, find_sorted_ids
from engine.core.placement import are_in_slots, compute_account_slots
from engine.core.proposals import Proposals
from engine.core.reshard_history import INTERNAL_ID_PREFIX, ReshardView, extend_cutover_positions
from engine.core.settings import LEGACY_HASH_VERSION, Settings, allows_reused_ids, list_slot_owners
from engine.core.settings_change import PendingCutover, SubscriptionCursor
from engine.exit_codes import ExitCode, require

# Allocating and growing the tables.

CHUNK_ROWS: Final = 4096
"""The number of rows in one chunk (512 KiB) of an in-memory table. Changes are tracked and checkpointed per chunk."""
_CACHE_LINE_BYTES: Final = 64
_STALE_DEADLINES_MIN: Final = 1024
_find_local_accounts: Final = skip_type_checks(find_local_accounts)


def allocate_tables(accounts: int, reservations: int, transactions: int, counters: U64Array) -> LedgerTables:
    """Allocate empty in-memory tables for this many accounts, reservations and open transactions.

    The tables list no ledgers and own no placement slots yet.
    """
    return LedgerTables(
        accounts=_allocate_aligned_rows(accounts),
        account_slots=_allocate_hash_table(accounts),
        reservations=_allocate_aligned_rows(reservations),
        reservation_slots=_allocate_hash_table(reservations),
        free_reservations=np.zeros(reservations, np.uint64),
        deadlines=_allocate_deadline_heap(reservations),
        slot_is_ours=np.zeros(SLOTS, np.bool_),
        home_exceptions=NO_PINNED_ACCOUNTS.ids,
        ledgers=np.zeros(0, np.uint64),
        dirty_accounts=np.zeros(_count_chunks(accounts), np.uint8),
        dirty_reservations=np.zeros(_count_chunks(reservations), np.uint8),
        counters=counters,
        transactions=_allocate_aligned_rows(transactions),
        transaction_slots=_allocate_hash_table(transactions),
        free_transactions=np.zeros(transactions, np.uint64),
        in_doubt=_allocate_in_doubt(accounts),
        remote_deadlines=_allocate_deadline_heap(reservations),
        deadline_moves=np.zeros(reservations, np.uint64),
        velocity_rows=_allocate_aligned_rows(0),
        controls=_allocate_controls(accounts),
        locks=np.zeros((accounts, LOCK_COLUMNS), np.int32),
    )


def grow_account_table(tables: LedgerTables, rows: int) -> LedgerTables:
    """Return the tables with a larger account table that has capacity for more than `rows` accounts."""
    capacity = round_up_capacity(rows)
    grown_tables = tables._replace(
        accounts=_grow_rows(tables.accounts, capacity),
        account_slots=_allocate_hash_table(capacity),
        dirty_accounts=_grow_array(tables.dirty_accounts, _count_chunks(capacity)),
        in_doubt=_allocate_in_doubt(capacity),
        controls=_allocate_controls(capacity),
        locks=np.zeros((capacity, LOCK_COLUMNS), np.int32),
    )
    if tables.counters[TRANSACTION_COUNT]:  # Only the locks are copied, because unwritten pages use no memory.
        lock_indexes = np.flatnonzero(tables.locks)
        grown_tables.locks.put(lock_indexes, tables.locks.take(lock_indexes))
    controlled_rows = find_controlled_accounts(tables.accounts[: int(tables.counters[ACCOUNT_COUNT])])
    grown_tables.controls[controlled_rows] = tables.controls[controlled_rows]
    index_accounts(
        grown_tables.account_slots, grown_tables.accounts, int(tables.counters[ACCOUNT_COUNT]), _read_hash_seed(tables)
    )
    rebuild_in_doubt(grown_tables)
    return grown_tables


def grow_reservation_table(tables: LedgerTables, rows: int) -> LedgerTables:
    """Return the tables with a larger reservation table that has capacity for more than `rows` reservations."""
    capacity = round_up_capacity(rows)
    deadlines, remote_deadlines = _allocate_deadline_heap(capacity), _allocate_deadline_heap(capacity)
    deadlines[: len(tables.deadlines)], remote_deadlines[: len(tables.deadlines)] = (
        tables.deadlines,
        tables.remote_deadlines,
    )
    grown_tables = tables._replace(
        reservations=_grow_rows(tables.reservations, capacity),
        reservation_slots=_allocate_hash_table(capacity),
        free_reservations=_grow_array(tables.free_reservations, capacity),
        deadlines=deadlines,
        remote_deadlines=remote_deadlines,
        deadline_moves=_grow_array(tables.deadline_moves, capacity),
        dirty_reservations=_grow_array(tables.dirty_reservations, _count_chunks(capacity)),
    )
    used_rows = int(tables.counters[RESERVATION_HIGH_WATER])
    index_reservations(grown_tables.reservation_slots, grown_tables.reservations, used_rows, _read_hash_seed(tables))
    return grown_tables


def grow_transaction_table(tables: LedgerTables, rows: int) -> LedgerTables:
    """Return the tables with a larger table of open transactions that has capacity for more than `rows` of them."""
    capacity = round_up_capacity(rows)
    grown_tables = tables._replace(
        transactions=_grow_rows(tables.transactions, capacity),
        transaction_slots=_allocate_hash_table(capacity),
        free_transactions=_grow_array(tables.free_transactions, capacity),
    )
    index_reservations(
        grown_tables.transaction_slots,
        grown_tables.transactions,
        int(tables.counters[TRANSACTION_HIGH_WATER]),
        _read_hash_seed(tables),
    )
    return grown_tables


def rebuild_indexes(tables: LedgerTables) -> None:
    """Rebuild the hash tables of accounts, reservations and open transactions."""
    for slots in (tables.account_slots, tables.reservation_slots, tables.transaction_slots):
        slots[:] = 0
    counters, seed = tables.counters, _read_hash_seed(tables)
    index_accounts(tables.account_slots, tables.accounts, int(counters[ACCOUNT_COUNT]), seed)
    index_reservations(tables.reservation_slots, tables.reservations, int(counters[RESERVATION_HIGH_WATER]), seed)
    index_reservations(tables.transaction_slots, tables.transactions, int(counters[TRANSACTION_HIGH_WATER]), seed)


def _read_hash_seed(tables: LedgerTables) -> np.uint64:
    return np.uint64(tables.counters[HASH_SEED])


def round_up_capacity(rows: int) -> int:
    """Return the smallest power of two above `rows`, but at least `CHUNK_ROWS`."""
    return max(CHUNK_ROWS, 1 << rows.bit_length())


def _count_chunks(rows: int) -> int:
    return -(-rows // CHUNK_ROWS)


def _allocate_hash_table(rows: int) -> U64Array:
    """Allocate a hash table that is at most half full when it holds `rows` entries."""
    return np.zeros(1 << (2 * rows - 1).bit_length(), np.uint64)


def _allocate_controls(accounts: int) -> Words:
    """Allocate zeroed per-account controls. Pages that are never written use no memory."""
    return np.zeros((accounts, CONTROL_WORDS), np.uint64)


def _allocate_in_doubt(accounts: int) -> Words:
    """Allocate zeroed per-account totals of the debits and credits that await a cross-group decision.

    The shape is (accounts, 4). Pages that are never written use no memory.
    """
    return np.zeros((accounts, 4), np.uint64)


def _allocate_deadline_heap(reservations: int) -> U64Array:
    return np.zeros((2 * reservations + _STALE_DEADLINES_MIN, 3), np.uint64)


def _allocate_aligned_rows(rows: int) -> Words:
    """Allocate zeroed rows that start on a cache line, so that each row spans two cache lines instead of three."""
    buffer = np.zeros((rows * RECORD_WORDS + _CACHE_LINE_BYTES // 8,), np.uint64)
    first_word = (-buffer.ctypes.data % _CACHE_LINE_BYTES) // 8
    return buffer[first_word : first_word + rows * RECORD_WORDS].reshape(rows, RECORD_WORDS)


def _grow_rows(rows: Words, capacity: int) -> Words:
    grown_rows = _allocate_aligned_rows(capacity)
    grown_rows[: len(rows)] = rows
    return grown_rows


def _grow_array[Word: np.generic](words: npt.NDArray[Word], count: int) -> npt.NDArray[Word]:
    grown_array = np.zeros(count, words.dtype)
    grown_array[: len(words)] = words
    return grown_array


_NO_ROWS: Final[Words] = np.empty((0, RECORD_WORDS), np.uint64)


class LedgerScalars(NamedTuple):
    """The counters of the ledger state that storage saves in addition to the rows and the settings."""

    account_count: int
    last_timestamp_ns: int
    next_position: int
    velocity_row_count: int = 0


class LedgerState:
    """The in-memory accounts, open reservations, open transactions and settings of one group."""

    def __init__(
        self,
        group: int,
        *,
        accounts: int = CHUNK_ROWS,
        reservations: int = CHUNK_ROWS,
        transactions: int = CHUNK_ROWS,
        expiries_per_record_max: int = EXPIRIES_PER_RECORD_MAX,
        future_groups: tuple[int, ...] = (),
    ) -> None:
        """Create the empty ledger state of `group`, with the given row capacities.

        The state has no ledgers until settings are applied. `future_groups` is set while resharding copies an existing
        group's journal to a new group. It lists the group numbers that this state takes at successive cutovers
        (`engine.core.reshard_history`).
        """
        self.group, self.future_groups, self._log_group = group, future_groups, group
        self.is_source_copy = bool(future_groups)
        """Whether this is a new group's state that mirrors its source group, until a cutover is completely applied."""
        # Set after a cutover, to map old journal rows to the groups that own their accounts now.
        self.pinned_accounts, self._slot_owners = NO_PINNED_ACCOUNTS, np.zeros(SLOTS, np.uint16)
        self.reshard_view: ReshardView | None = None
        # The cached number of accounts that belong to other groups, valid only for the same `reshard_view`.
        self._foreign_count_cache: tuple[ReshardView, int] | None = None
        self.settings: Settings | None = None
        self._cutover_positions: tuple[int, ...] = ()
        """The journal position at which this group logged each resharding cutover."""
        self.ids_always_unique = True
        """Whether the cluster has had `unique_ids` for as long as it has had several groups. Any thread may read it."""
        self.was_restored = False
        """True if a restore or a promotion may have lost id claims. Any thread may read it."""
        self.cursors: tuple[SubscriptionCursor, ...] = ()
        """The cursors of the named subscriptions, in the order of their `sort_key`."""
        self.proposals: Proposals = ()
        self.pending_cutover: PendingCutover | None = None
        """The resharding cutover that this group is waiting for, if any."""
        self.day_ends: DayEnds | None = None
        self.zones: LimitZones = ()
        """The time zones in which velocity limits count calendar days."""
        self._period_ends_valid_range = range(0)
        """The range of timestamps for which the cached ends of the current velocity limit day and month are valid."""
        self.expiries_per_record_max = expiries_per_record_max
        counters = np.zeros(TABLE_COUNTER_WORDS, np.uint64)
        counters[GROUP], counters[PLACEMENT_HASH] = group, LEGACY_HASH_VERSION
        self.tables = allocate_tables(accounts, reservations, transactions, counters)
        self.counter_words = counters.data
        """A view of `tables.counters`, which is several times faster than NumPy for single values."""
        self.kernel_lock: AbstractContextManager[object] = nullcontext()
        """Held while a kernel applies a record, so that another thread can read the tables between two kernel calls.

        An owner that shares this state between threads must replace it with a lock (`docs/internals/threads.md`).
        """
        self.reservation_layout = 0
        """A number that changes whenever open reservations move to other rows of their table."""

    def group_has_slots(self, group: int) -> bool:
        """Return whether the settings assign any account placement slots to a group."""
        return self.settings is not None and any(slot_range.group == group for slot_range in self.settings.slots)

    @classmethod
    def restore(
        cls,
        group: int,
        settings: Settings | None,
        scalars: LedgerScalars,
        account_chunks: Iterable[Words],
        reservation_rows: Words,
        transaction_rows: Words = _NO_ROWS,
        future_groups: tuple[int, ...] = (),
        cutover_positions: tuple[int, ...] = (),
        velocity_rows: Words = _NO_ROWS,
        control_rows: Words = _NO_ROWS,
    ) -> LedgerState:
        """Rebuild the ledger state from a checkpoint. No chunk is dirty afterwards.

        `account_chunks` yields the account rows in order, in chunks of any length. Free rows in `reservation_rows` and
        `transaction_rows` are skipped. `cutover_positions` holds the journal position at which the group logged each
        cutover. `control_rows` is the result of the method of that name. Raises `EngineStopped(DATA_DAMAGED)` if the
        number of account rows differs from `scalars`.
        """
        open_rows, transactions = (
            reservation_rows[reservation_rows[:, OPEN] != 0],
            transaction_rows[transaction_rows[:, OPEN] != 0],
        )
        capacities = (
            round_up_capacity(scalars.account_count),
            round_up_capacity(len(open_rows)),
            round_up_capacity(len(transactions)),
        )
        ledger_state = cls(
            group,
            accounts=capacities[0],
            reservations=capacities[1],
            transactions=capacities[2],
            future_groups=future_groups,
        )
        account_count = 0
        for chunk in account_chunks:
            require(account_count + len(chunk) <= scalars.account_count, ExitCode.DATA_DAMAGED, _ROW_COUNT_MESSAGE)
            ledger_state.tables.accounts[account_count : account_count + len(chunk)] = chunk
            account_count += len(chunk)
        require(account_count == scalars.account_count, ExitCode.DATA_DAMAGED, _ROW_COUNT_MESSAGE)
        controlled_rows = find_controlled_accounts(ledger_state.tables.accounts[:account_count])
        ledger_state.tables.controls[controlled_rows] = control_rows.reshape(len(controlled_rows), CONTROL_WORDS)
        ledger_state.tables.reservations[: len(open_rows)] = open_rows
        ledger_state.tables.transactions[: len(transactions)] = transactions
        ledger_state.ensure_velocity_capacity(len(velocity_rows))
        ledger_state.tables.velocity_rows[: len(velocity_rows)] = velocity_rows
        ledger_state.tables.counters[VELOCITY_ROW_COUNT] = len(velocity_rows)
        counters = ledger_state.tables.counters
        counters[ACCOUNT_COUNT], counters[RESERVATION_COUNT], counters[RESERVATION_HIGH_WATER] = (
            account_count,
            *(2 * [len(open_rows)]),
        )
        counters[TRANSACTION_COUNT], counters[TRANSACTION_HIGH_WATER] = len(transactions), len(transactions)
        counters[LAST_TIMESTAMP], counters[NEXT_POSITION] = scalars.last_timestamp_ns, scalars.next_position
        if settings is not None:
            ledger_state._cutover_positions = cutover_positions
            ledger_state.adopt_settings(settings)
        rebuild_indexes(ledger_state.tables)
        rebuild_deadline_heaps(ledger_state.tables, len(open_rows))
        rebuild_in_doubt(ledger_state.tables)
        return ledger_state

    @property
    def account_count(self) -> int:
        """The number of accounts. They occupy rows 0 to account_count - 1, because accounts are never removed."""
        return self.counter_words[ACCOUNT_COUNT]

    @property
    def open_reservation_count(self) -> int:
        """The number of open reservations."""
        return self.counter_words[RESERVATION_COUNT]

    @property
    def last_timestamp_ns(self) -> int:
        """The group's time: the timestamp of the last journal row, or of a later log record without rows.

        Initially 0.
        """
        return self.counter_words[LAST_TIMESTAMP]

    @property
    def next_position(self) -> int:
        """The journal position that the next row will get."""
        return self.counter_words[NEXT_POSITION]

    @property
    def hash_seed(self) -> int:
        """The seed for hashing ids, taken from the settings."""
        return self.counter_words[HASH_SEED]

    @property
    def placement_hash(self) -> int:
        """The version of the hash that assigns accounts to slots, or 0 if this group owns all slots."""
        return self.counter_words[PLACEMENT_HASH]

    def scalars(self) -> LedgerScalars:
        """Return the account count, last timestamp, next journal position and velocity limit row count.

        Storage saves these counters with every applied log record and every checkpoint.
        """
        return LedgerScalars(self.account_count, self.last_timestamp_ns, self.next_position, self.velocity_row_count)

    @property
    def velocity_row_count(self) -> int:
        """The number of rows in the velocity limit table: two for each account that has ever had a velocity limit."""
        return self.counter_words[VELOCITY_ROW_COUNT]

    def restore_locks(self, read_prepared: Callable[[int], TransactionState]) -> None:
        """Give the open transactions their locks (`engine.core.cross_group.balance_locks`), after `restore` and replay.

        `read_prepared` returns the state of the open transaction at a journal position.
        """
        rows = self.open_transactions()
        positions = np.sort(rows[(rows[:, OPEN] >= ISOLATION_RULES) & (rows[:, FIELD_HASH] == 0), PREPARED_POSITION])
        counts = Counter(
            lock for state in map(read_prepared, positions.tolist()) for lock in list_locks(state, self.group)
        )
        if counts:
            accounts, columns = zip(*counts, strict=True)
            account_rows = self.find_accounts(np.frombuffer(bytearray().join(accounts), np.uint64).reshape(-1, 2))
            self.tables.locks[account_rows, columns] = list(counts.values())
        self.tables.counters[BALANCE_LOCK_COUNT] = sum(
            count for (_, column), count in counts.items() if column < SETTLING
        )

    def control_rows(self) -> Words:
        """Return a copy of the controls of the accounts that have any, in table order. Shape (n, `CONTROL_WORDS`)."""
        return self.tables.controls[find_controlled_accounts(self.account_rows())]

    def velocity_rows(self) -> Words:
        """Return a view of the velocity limit rows, shape (n, 16). It is valid until the next record is applied."""
        return self.tables.velocity_rows[: self.velocity_row_count]

    @property
    def _calendar(self) -> tuple[CalendarState, DayEnds | None]:
        return CalendarState() if self.settings is None else self.settings.days, self.day_ends

    def find_period_ends(self, time_ns: int, zone: int = 0) -> tuple[int, int]:
        """Return the last nanosecond of the day and of the month that contain `time_ns`.

        Zone 0 is the business calendar.
        """
        if 0 < zone <= len(self.zones):
            return find_zone_period_ends(self.zones[zone - 1], time_ns)
        return find_period_ends(*self._calendar, time_ns)

    def set_time(self, time_ns: int) -> None:
        """Set the time that the kernel uses for velocity limits. All rows of a log record share this time."""
        self.counter_words[NOW] = time_ns
        valid_range = self._period_ends_valid_range
        if not valid_range.start <= time_ns < valid_range.stop:  # The operator `in` would divide large integers.
            counters = self.tables.counters
            ends = [self.find_period_ends(time_ns, zone) for zone in range(len(self.zones) + 1)]
            by_zone = counters[DAY_END_NS : DAY_END_NS + 2 * ZONE_NUMBERS].reshape(ZONE_NUMBERS, 2)
            by_zone[: len(ends)], by_zone[len(ends) :] = ends, ends[0]
            counters[DEFAULT_ZONE] = default_zone(self.zones)
            self._period_ends_valid_range = range(time_ns, min(day_until_ns for day_until_ns, _ in ends) + 1)

    def adopt_zone(self, change: LimitZone) -> None:
        """Add or update a time zone for velocity limits.

        Days and months that have already started keep their end times.
        """
        self.zones, self._period_ends_valid_range = with_zone(self.zones, change), range(0)

    def realign_velocity_periods(self, time_ns: int) -> None:
        """Move the ends of the current velocity limit periods to match a changed business calendar, keeping their
        usage.

        Each month stays the same calendar month, and no day ends after its month. A day that had ended is reopened if
        it started within the current business day of the new calendar.
        """
        self._period_ends_valid_range = range(0)
        if self.velocity_row_count:
            accounts = self.account_rows()
            has_zone = (accounts.reshape(-1).view(ACCOUNT_DTYPE)["flags"] & ZONE_FLAGS) != 0
            by_business_days = np.ones(self.velocity_row_count, np.bool_)
            by_business_days[find_velocity_rows(accounts[has_zone])] = False
            rows = self.velocity_rows()[by_business_days]
            old_month_ends, month_indices = np.unique(rows[:, MONTH_USAGE + PERIOD_END], return_inverse=True)
            months = [find_month_end(*self._calendar, until_ns) for until_ns in old_month_ends.tolist()]
            rows[:, MONTH_USAGE + PERIOD_END] = np.array(months, np.uint64)[month_indices]
            is_current_day = (rows[:, DAY_USAGE + PERIOD_END] >= time_ns) | (
                rows[:, DAY_USAGE + PERIOD_START] >= find_day_start(*self._calendar, time_ns)
            )
            rows[is_current_day, DAY_USAGE + PERIOD_END] = np.minimum(
                rows[is_current_day, MONTH_USAGE + PERIOD_END], np.uint64(self.find_period_ends(time_ns)[0])
            )
            self.velocity_rows()[by_business_days] = rows
            self.tables.dirty_accounts[:] = 1

    def account_rows(self) -> Words:
        """Return a view, shape (account_count, 16), of all accounts; valid until the next record is applied."""
        return self.tables.accounts[: self.account_count]

    def account_chunk(self, chunk: int) -> Words:
        """Return a view of the account rows in one chunk, which holds at most `CHUNK_ROWS` rows."""
        return self.account_rows()[chunk * CHUNK_ROWS : (chunk + 1) * CHUNK_ROWS]

    def dirty_account_chunks(self) -> list[int]:
        """Return the numbers of the account chunks that changed since a checkpoint copied them, in ascending order.

        Chunks without accounts are omitted, although a rolled-back account or a cutover may have marked them.
        """
        chunks = -(-self.account_count // CHUNK_ROWS)
        return [int(chunk) for chunk in np.flatnonzero(self.tables.dirty_accounts[:chunks])]

    def find_accounts(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the account table index of each account id, or -1 if it has none.

        `ids` has shape (n, 2), and the result (n,).
        """
        return self._find_rows(self.tables.account_slots, self.tables.accounts, ids)

    def locate_accounts(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the account table index of each account id, -1 if the account is unknown, or -2 if another group owns
        it.
        """
        rows = np.empty(len(ids), np.int64)
        _find_local_accounts(self.tables, np.array(ids, np.uint64, order="C"), rows)
        return rows

    def compute_slots(self, ids: Words) -> npt.NDArray[np.uint16]:
        """Return the placement slot of each account id, which determines the group that owns it.

        `ids` has shape (n, 2).
        """
        hash_version = 0 if self.settings is None else self.settings.placement_hash
        return compute_account_slots(np.ascontiguousarray(ids), 0, self.hash_seed, hash_version)

    def owns_ids(self, rows: Words) -> bool:
        """Return whether the ids with which some rows start all hash to this group's slots."""
        if (settings := self.settings) is None:
            return False
        seed, version = np.uint64(settings.hash_seed), np.uint64(settings.placement_hash)
        return bool(are_in_slots(rows, self.tables.slot_is_ours, seed, version))

    def find_homes(self, ids: Words) -> npt.NDArray[np.uint16]:
        """Return the home group of each account id, shape (n, 2). Any thread may call this."""
        slot_owners = self._slot_owners[self.compute_slots(ids)]
        return self.pinned_accounts.correct_homes(ids, slot_owners)

    def mask_home_accounts(self, ids: Words) -> npt.NDArray[np.bool_]:
        """Return whether this group is the home of each account id, shape (n, 2). Any thread may call this."""
        tables = self.tables
        is_home: npt.NDArray[np.bool_] = tables.slot_is_ours[self.compute_slots(ids)]
        if len(tables.home_exceptions):
            is_home ^= find_sorted_ids(tables.home_exceptions, ids) >= 0
        return is_home

    def local_account_rows(self) -> npt.NDArray[np.int64]:
        """Return the account table indices of the accounts that this group owns.

        Accounts that belong to another group after resharding are omitted.
        """
        rows = self.account_rows()
        if self.reshard_view is None:
            return np.arange(len(rows))
        return np.flatnonzero(
            (self.locate_accounts(rows[:, ID : ID + 2]) != ACCOUNT_REMOTE) | (rows[:, ID] == INTERNAL_ID_PREFIX)
        )

    def account(self, account_id: bytes) -> npt.NDArray[np.void] | None:
        """Return a copy of one account as an `ACCOUNT_DTYPE` array of shape (1,), or None if the account is unknown."""
        row = int(self.find_accounts(np.frombuffer(account_id, "<u8").reshape(1, 2))[0])
        return None if row < 0 else self.tables.accounts[row].copy().view(ACCOUNT_DTYPE)

    def open_reservations(self) -> Words:
        """Return a copy of the open reservations' rows, shape (n, 16), in table order.

        The module docstring has the layout.
        """
        rows = self.tables.reservations[: int(self.tables.counters[RESERVATION_HIGH_WATER])]
        open_rows: Words = rows[rows[:, OPEN] != 0]
        return open_rows

    def find_reservations(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the row in `tables.reservations` of each id, shape (n, 2), or -1 if it is not an open reservation."""
        return self._find_rows(self.tables.reservation_slots, self.tables.reservations, ids)

    @property
    def open_transaction_count(self) -> int:
        """The number of cross-group transactions that are prepared here and await their coordinator's decision."""
        return self.counter_words[TRANSACTION_COUNT]

    def open_transactions(self) -> Words:
        """Return a copy of the open transactions' rows, shape (n, 16), in table order.

        The module docstring has the layout.
        """
        rows = self.tables.transactions[: int(self.tables.counters[TRANSACTION_HIGH_WATER])]
        open_rows: Words = rows[rows[:, OPEN] != 0]
        return open_rows

    def find_transactions(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the row in `tables.transactions` of each id, shape (n, 2), or -1 if it is not an open transaction."""
        return self._find_rows(self.tables.transaction_slots, self.tables.transactions, ids)

    def _find_rows(self, slots: U64Array, rows: Words, ids: Words) -> npt.NDArray[np.int64]:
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

    def suspend_deadlines(self, change: SuspendDeadlines) -> None:
        """Suspend the deadlines of reservations that other groups coordinate. Their heap entries become stale."""
        rows = self.find_reservations(np.frombuffer(bytearray(change.ids), np.uint64).reshape(-1, 2))
        rows, reservations = rows[rows >= 0], self.tables.reservations
        coordinators_plus_one, deadlines_ns = reservations[rows, LEDGER] >> 32 & 0xFFFF, reservations[rows, DEADLINE]
        is_remote = (coordinators_plus_one != 0) & (coordinators_plus_one != self.group + 1)
        rows = rows[is_remote & (deadlines_ns != 0) & (deadlines_ns <= change.due_ns)]
        reservations[rows, DEADLINE] = SUSPENDED_DEADLINE_NS
        self.tables.dirty_reservations[rows // CHUNK_ROWS] = 1

    def has_overdue_remote_reservation(self, time_ns: int) -> bool:
        """Return whether a reservation that another group coordinates may be past its deadline at `time_ns`."""
        return bool(self.tables.counters[REMOTE_DEADLINE_COUNT] and self.tables.remote_deadlines[0, 0] <= time_ns)

    def has_expiry_backlog(self, time_ns: int) -> bool:
        """Return whether more reservations are due at `time_ns` than one log record can expire.

        The count may include reservations that ended early.
        """
        tables = self.tables  # Read once, because the apply thread replaces the tuple when a table grows.
        is_due = tables.deadlines[: int(tables.counters[DEADLINE_COUNT]), 0] <= np.uint64(time_ns)
        return int(np.count_nonzero(is_due)) > self.expiries_per_record_max

    def adopt_settings(self, settings: Settings) -> None:
        """Put validated settings into effect without writing a journal row.

        `apply_settings` applies logged settings.
        """
        self._period_ends_valid_range = range(0)
        owners = np.array(list_slot_owners(settings), np.uint16)
        ledgers = np.array(sorted(ledger.ledger for ledger in settings.ledgers), np.uint64)
        has_new_seed = settings.hash_seed != self.hash_seed
        has_new_cutover = self.settings is None or self.settings.cuts != settings.cuts
        if has_new_cutover:  # The pins go first, because they are right for the old slots too.
            self.pinned_accounts = PinnedAccounts.from_cutovers(settings.cuts)
        self.ids_always_unique &= not allows_reused_ids(settings)
        self.was_restored |= self.settings is not None and self.settings.cluster_id != settings.cluster_id
        self.settings, self._slot_owners = settings, owners
        self._cutover_positions = extend_cutover_positions(
            self._cutover_positions, settings, settings.changes[-1] if settings.changes else 0
        )
        slot_is_ours, pinned = owners == self.group, self.pinned_accounts
        pinned_slots = compute_account_slots(pinned.ids, 0, settings.hash_seed, settings.placement_hash)
        exceptions = pinned.ids[slot_is_ours[pinned_slots] != (pinned.groups == self.group)]
        self.tables = self.tables._replace(slot_is_ours=slot_is_ours, home_exceptions=exceptions, ledgers=ledgers)
        self.tables.counters[HASH_SEED] = settings.hash_seed
        self.tables.counters[CHAIN_ROUTING] = settings.chain_routing
        self.tables.counters[CLOSED_THROUGH : CLOSED_THROUGH + 2] = settings.days.last_closed.bounds
        self.tables.counters[LOCKED_THROUGH : LOCKED_THROUGH + 2] = settings.books.lock.through.bounds
        self.tables.counters[PLACEMENT_HASH] = 0 if (owners == self.group).all() else settings.placement_hash
        # This must follow the update of the slots, because a thread that reads old rows checks afterwards whether the
        # account is still in this group.
        if has_new_cutover or (self.reshard_view is not None and self.reshard_view.eras[-1].group != self.group):
            self.reshard_view = ReshardView(settings, self.group, self._cutover_positions) if settings.cuts else None
        self._log_group = self.group  # This must be assigned last, because `group_at` reads it first.
        self.is_source_copy = bool(self.future_groups)
        if has_new_seed:
            rebuild_indexes(self.tables)

    @property
    def local_account_count(self) -> int:
        """The number of accounts that this group owns (`local_account_rows`). Any thread may read it."""
        reshard_view, cache_entry = self.reshard_view, self._foreign_count_cache
        if reshard_view is None:
            return self.account_count
        if cache_entry is None or cache_entry[0] is not reshard_view:
            count = self.account_count  # Accounts that are created during the scan all belong to this group.
            cache_entry = self._foreign_count_cache = (
                reshard_view,
                count - int(np.searchsorted(self.local_account_rows(), count)),
            )
        return self.account_count - cache_entry[1]

    @property
    def is_local_count_cached(self) -> bool:
        """Whether the number of accounts that this group owns (`local_account_count`) can be read without a scan.

        After a resharding cutover, the first read scans all accounts and can take seconds.
        """
        return self.reshard_view is None or (
            self._foreign_count_cache is not None and self._foreign_count_cache[0] is self.reshard_view
        )

    def is_own_row(self, position: int) -> bool:
        """Return whether the journal row at `position` came from this group's own log.

        The other rows were copied from a source group during resharding.
        """
        return not self.future_groups and self.group_at(position) == self.group

    @property
    def first_own_position(self) -> int:
        """The position of the first journal row that came from this group's own log, and was not copied during
        resharding.

        In a group created by resharding, that row follows the cutover.
        """
        return (
            0 if self.reshard_view is None or len(self.reshard_view.eras) == 1 else self.reshard_view.eras[-2].end + 1
        )

    def group_at(self, position: int) -> int:
        """Return the group whose log produced the journal row at `position`.

        Resharding creates a new group as a copy of a source group, so rows before the cutover came from the source
        group.

        Other threads may call this while a cutover is being applied. At that time `self.group` has already changed, but
        the settings do not yet record the cutover's position.
        """
        # The order of these reads matters, because `adopt_settings` writes them in the opposite order.
        log_group, reshard_view = self._log_group, self.reshard_view
        return log_group if reshard_view is None else reshard_view.group_at(position)

    def assume_group(self, group: int, future_groups: tuple[int, ...]) -> None:
        """Make this ledger state belong to another group, as happens when a new group takes over at a resharding
        cutover.

        `future_groups` lists the groups to which the state will belong after later cutovers.
        """
        self.group, self.future_groups = group, future_groups
        self.tables.counters[GROUP] = group
        if self.settings is None:
            self._log_group = group
        self.is_source_copy = bool(future_groups) or self._log_group != group

    def add_account(self, account_row: npt.NDArray[np.uint64], id_hash: int) -> int:
        """Append a new account to the account table, and return its index. `account_row` has shape (16,)."""
        self.ensure_capacity(1, 0)
        row, slots = self.account_count, self.tables.account_slots
        self.tables.accounts[row] = account_row
        self.tables.counters[ACCOUNT_COUNT] += np.uint64(1)
        slot = id_hash & (len(slots) - 1)
        while slots[slot]:
            slot = (slot + 1) & (len(slots) - 1)
        slots[slot] = id_hash >> 32 << 32 | row + 1
        return row

    def replace_reservations(self, rows: Words) -> None:
        """Replace all open reservations with `rows`, shape (n, 16), which must not outnumber the current ones."""
        tables, count = self.tables, len(rows)
        with self.kernel_lock:
            self.reservation_layout += 1
            tables.reservations[:count] = rows
            tables.reservations[count : int(tables.counters[RESERVATION_HIGH_WATER]), OPEN] = 0
            tables.counters[RESERVATION_COUNT] = tables.counters[RESERVATION_HIGH_WATER] = count
        tables.reservation_slots[:] = 0
        tables.counters[FREE_RESERVATION_COUNT] = 0
        index_reservations(tables.reservation_slots, tables.reservations, count, self.tables.counters[HASH_SEED])
        rebuild_deadline_heaps(tables, count)
        tables.dirty_reservations[:] = 1

    def ensure_capacity(self, accounts: int, reservations: int, transactions: int = 0) -> None:
        """Grow the tables to fit this many more accounts, reservations and open transactions.

        Call this before each batch, because the kernel cannot grow a table. No limit applies here, because a logged
        record must be applied. A leader enforces the limits before it logs (`engine.service.pipeline.capacity`).
        """
        if accounts:
            self._ensure_account_capacity(accounts)
        if reservations:
            self._ensure_reservation_capacity(reservations)
        if transactions:
            self._ensure_transaction_capacity(transactions)

    def ensure_velocity_capacity(self, velocity_rows: int) -> None:
        """Grow the table of velocity limits to fit `velocity_rows` more rows."""
        rows = self.velocity_row_count + velocity_rows
        if rows > len(self.tables.velocity_rows):
            self.tables = self.tables._replace(
                velocity_rows=_grow_rows(self.tables.velocity_rows, round_up_capacity(rows))
            )

    def _ensure_account_capacity(self, accounts: int) -> None:
        rows = self.account_count + accounts
        if rows > len(self.tables.accounts):
            self.tables = grow_account_table(self.tables, rows)

    def _ensure_transaction_capacity(self, transactions: int) -> None:
        counters = self.counter_words
        # Reset the empty table, because scans for open transactions visit every row that was ever used.
        if not counters[TRANSACTION_COUNT]:
            counters[TRANSACTION_HIGH_WATER] = counters[FREE_TRANSACTION_COUNT] = 0
        rows = counters[TRANSACTION_HIGH_WATER] + max(0, transactions - counters[FREE_TRANSACTION_COUNT])
        if rows > len(self.tables.transactions):
            self.tables = grow_transaction_table(self.tables, rows)

    def _ensure_reservation_capacity(self, reservations: int) -> None:
        counters = self.counter_words
        rows = counters[RESERVATION_HIGH_WATER] + max(0, reservations - counters[FREE_RESERVATION_COUNT])
        if rows > len(self.tables.reservations):
            self.tables = grow_reservation_table(self.tables, rows)
        count_max = max(counters[DEADLINE_COUNT], counters[REMOTE_DEADLINE_COUNT])
        # Rebuild the heaps, because rolled-back transfers may have left many stale entries.
        if count_max + reservations > len(self.tables.deadlines):
            rebuild_deadline_heaps(self.tables, counters[RESERVATION_HIGH_WATER])


_ROW_COUNT_MESSAGE: Final = (
    "the number of saved accounts differs from the checkpoint's count: restore or replace this replica"
)


def find_velocity_rows(accounts: Words) -> npt.NDArray[np.int64]:
    """Return the indices of these accounts' rows in the velocity limit table, in order.

    `accounts` has shape (n, 16). An account has either two such rows (debit and credit) or none.
    """
    flag_words = accounts[:, FLAGS_WORD]
    pairs = (flag_words[flag_words & np.uint64(sum(VELOCITY_FLAGS) << 16) != 0] >> np.uint64(32)).astype(np.int64)
    return np.stack((2 * pairs - 2, 2 * pairs - 1), axis=1).reshape(-1)
