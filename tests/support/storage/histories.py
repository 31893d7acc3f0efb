"""Random log records for storage tests, rich in dependent transfers, retries, chains, expiries and small amounts.

The records must pass validation but need not be realistic. Every random choice derives from the seed.
"""

import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from engine.core.formats.log_record import Caller, RecordKind, encode_log_record
from engine.core.formats.records import AMOUNT_ALL, RECORD_DTYPE, AccountFlag, Flag, Kind
from engine.core.formats.texts import encode_texts
from engine.core.settings import Ledger, Settings, SlotRange, encode_settings
from engine.core.settings_change import SettingsChange, encode_change
from engine.storage.apply.state_machine import StateMachine
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.ids.index import IdIndexLimits
from engine.storage.recovery import StoreLimits, open_state_machine

Rows: TypeAlias = Any
"""An array of structured records, typed as Any because NumPy's field types are too loose to help."""

IDENTITY: Final = FolderIdentity("0" * 32, 0, "g0r0")
SETTINGS: Final = Settings(
    cluster_id="0" * 32,
    hash_seed=0x1234_5678_9ABC_DEF0,
    ledgers=(Ledger(1, "EUR", 2), Ledger(2, "USD", 2)),
    slots=(SlotRange(0, 0, 4095),),
)
TINY: Final = StoreLimits(
    map_bytes_max=1 << 28,
    checkpoint_journal_bytes=8 << 10,
    recent_rows=256,
    ids=IdIndexLimits(newest_entries=32, part_bytes=1024, filter_keys=64, unmerged_runs_max=3),
)
"""Limits so small that index runs, merges, checkpoints and evictions from memory happen every few records."""
ROOMY: Final = StoreLimits(map_bytes_max=1 << 28)
GENESIS_NS: Final = 1_700_000_000_000_000_000


class Reserved(NamedTuple):
    """The fields of an original transfer that a dependent transfer needs."""

    id: bytes
    debit: bytes
    credit: bytes
    ledger: int
    amount: int


def number_id(number: int) -> bytes:
    """Return a 16-byte id that sorts in numeric order."""
    return number.to_bytes(16, "big")


def record_of(rows: Rows, timestamp_ns: int) -> bytes:
    """Encode an EVENTS record whose rows are divided between two callers."""
    half = len(rows) // 2
    callers = [Caller(0, half, "cards", timestamp_ns), Caller(half, len(rows) - half, "payroll", timestamp_ns, 2)]
    return encode_log_record(RecordKind.EVENTS, rows.tobytes(), timestamp_ns=timestamp_ns, callers=callers)


def settings_record(settings: Settings = SETTINGS, timestamp_ns: int = GENESIS_NS) -> bytes:
    """Encode a SETTINGS record."""
    extra = encode_settings(settings)
    return encode_log_record(RecordKind.SETTINGS, b"", timestamp_ns=timestamp_ns, callers=[], extra=extra)


def change_record(change: SettingsChange, timestamp_ns: int = GENESIS_NS) -> bytes:
    """Encode a CHANGE record requested by the caller "alice"."""
    callers, extra = [Caller(0, 0, "alice", timestamp_ns)], encode_change(change)
    return encode_log_record(RecordKind.CHANGE, b"", timestamp_ns=timestamp_ns, callers=callers, extra=extra)


def texts_record(texts: Iterable[tuple[bytes, bytes]], timestamp_ns: int = GENESIS_NS) -> bytes:
    """Encode a TEXTS record."""
    extra = encode_texts(texts)
    return encode_log_record(RecordKind.TEXTS, b"", timestamp_ns=timestamp_ns, callers=[], extra=extra)


class History:
    """Generates a sequence of random log records."""

    def __init__(self, seed: int, accounts: int = 12) -> None:
        self.rng = np.random.default_rng(seed)
        self.accounts = [number_id(1_000_000 + number) for number in range(accounts)]
        self.ledger_of = {account: 1 if number % 4 else 2 for number, account in enumerate(self.accounts)}
        self.next_id = 1
        self.sent: list[Rows] = []
        self.chains: list[Rows] = []
        self.moves: list[Reserved] = []
        self.holds: list[Reserved] = []
        self.time_ns = GENESIS_NS

    def first_records(self) -> list[bytes]:
        """Return the records that store the initial settings and create the accounts.

        Every third account is limited.
        """
        rows = np.zeros(len(self.accounts), RECORD_DTYPE)
        for number, (row, account) in enumerate(zip(rows, self.accounts, strict=True)):
            row["id"], row["ledger"], row["kind"], row["code"] = (
                account,
                self.ledger_of[account],
                Kind.CREATE_ACCOUNT,
                7,
            )
            if number % 3 == 2:
                row["flags"] = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
                row["amount_low"] = 50
        return [settings_record(), record_of(rows, self._tick())]

    def record(self, rows_max: int = 20) -> bytes:
        """Return the next record, which is sometimes empty or has a timestamp that goes backward."""
        rows = np.zeros(int(self.rng.integers(0, rows_max + 1)), RECORD_DTYPE)
        if self.chains and self.rng.random() < 0.3:
            return self._chain_again()
        chain_left = 0
        for number, row in enumerate(rows):
            if chain_left == 0 and self.rng.random() < 0.1:
                chain_left = int(self.rng.integers(2, 5))
            linked = chain_left > 1 and number + 1 < len(rows)
            self._fill(row, in_chain=chain_left > 0)
            if linked:
                row["flags"] |= Flag.LINKED
            chain_left = max(0, chain_left - 1)
        self._unique_in_chains(rows)
        self.sent += [row.copy() for row in rows]
        self.chains += [chain.copy() for chain in np.split(rows, self._unit_starts(rows)) if len(chain) > 1]
        return record_of(rows, self._tick())

    def _chain_again(self) -> bytes:
        """Resend an earlier chain, either unchanged, shortened at one end, extended, or rebuilt around a known id."""
        chain = self._one_of(self.chains).copy()
        draw = self.rng.random()
        if draw < 0.2:
            chain = chain[1:]
        elif draw < 0.4:
            chain = chain[:-1]
            chain[-1]["flags"] &= ~np.uint8(Flag.LINKED)
        elif draw < 0.4 + 0.2 * bool(self.sent):
            chain = self._chain_that_meets(chain)
        elif draw < 0.8:
            chain = np.concatenate((chain, np.zeros(1, RECORD_DTYPE)))
            chain[-2]["flags"] |= np.uint8(Flag.LINKED)
            self._fill_move(chain[-1], in_chain=True)
        return record_of(chain, self._tick())

    def _chain_that_meets(self, chain: Rows) -> Rows:
        """Return a chain of new legs around one previously sent transfer, and remember the chain for later retries."""
        for row in chain:
            row["id"] = self._new_id()
        number, again = int(self.rng.integers(0, len(chain))), self._one_of(self.sent)
        if again["kind"] < Kind.CREATE_ACCOUNT:
            flags = chain[number]["flags"] & Flag.LINKED
            chain[number] = again
            chain[number]["flags"] = (again["flags"] & ~np.uint8(Flag.LINKED)) | flags
        self.chains.append(chain.copy())
        return chain

    @staticmethod
    def _unit_starts(rows: Rows) -> Rows:
        return np.flatnonzero((rows["flags"][:-1] & Flag.LINKED == 0) | (rows["kind"][:-1] >= Kind.CREATE_ACCOUNT)) + 1

    def _tick(self) -> int:
        self.time_ns += int(self.rng.integers(-200_000_000, 1_500_000_000))
        return self.time_ns

    def _fill(self, row: Rows, *, in_chain: bool) -> None:
        draw = self.rng.random()
        if draw < 0.12 and self.sent and not in_chain:
            again = self._again()
            for field in RECORD_DTYPE.names or ():
                row[field] = again[field]
        elif draw < 0.16 and not in_chain:
            self._fill_update(row)
        elif draw < 0.35 and self.holds:
            self._fill_follower(row, self._one_of(self.holds), Kind(int(self.rng.choice([Kind.COMMIT, Kind.RELEASE]))))
        elif draw < 0.45 and self.moves:
            self._fill_follower(row, self._one_of(self.moves), Kind.REVERSE)
        else:
            self._fill_move(row, in_chain=in_chain)

    def _again(self) -> Rows:
        """Return a retry of an earlier row, often a recent one, and sometimes with a changed field."""
        late = self.rng.random() < 0.5
        row = self.sent[int(self.rng.integers(max(0, len(self.sent) - 40) if late else 0, len(self.sent)))].copy()
        row["flags"] &= ~np.uint8(Flag.LINKED)
        if self.rng.random() < 0.3 and row["kind"] != Kind.UPDATE_ACCOUNT:
            row["code"] += 1
        return row

    def _fill_move(self, row: Rows, *, in_chain: bool) -> None:
        debit = self._one_of(self.accounts)
        peers = [one for one in self.accounts if one != debit and self.ledger_of[one] == self.ledger_of[debit]]
        credit = self._one_of(peers)
        amount = int(self.rng.integers(1, 60))
        if self.rng.random() < 0.05:
            amount = (1 << 70) + amount
        row["id"], row["debit"], row["credit"] = self._new_id(), debit, credit
        row["ledger"], row["code"] = self.ledger_of[debit], int(self.rng.integers(0, 5))
        row["amount_low"], row["amount_high"] = amount & (1 << 64) - 1, amount >> 64
        if self.rng.random() < 0.3:
            row["effective_at"] = GENESIS_NS + int(self.rng.integers(0, 40)) * 1_000_000_000
        moved = Reserved(row["id"].tobytes(), debit, credit, self.ledger_of[debit], amount)
        if self.rng.random() < 0.4:
            row["kind"] = Kind.RESERVE
            row["timeout_s"] = int(self.rng.choice([0, 0, 2, 5, 20]))
            self.holds.append(moved)
        else:
            row["kind"] = Kind.POST
            if self.rng.random() < 0.1 and not in_chain:
                row["flags"] = int(self.rng.choice([Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT, Flag.FORCE]))
            self.moves.append(moved)

    def _fill_follower(self, row: Rows, followed: Reserved, kind: Kind) -> None:
        row["id"], row["kind"], row["followed"] = self._new_id(), kind, followed.id
        row["debit"], row["credit"], row["ledger"] = followed.debit, followed.credit, followed.ledger
        if kind == Kind.RELEASE:
            return
        amount = int(self.rng.integers(1, min(followed.amount, 1 << 62) + 1))
        if kind == Kind.COMMIT and self.rng.random() < 0.3:
            amount = AMOUNT_ALL
        if kind == Kind.COMMIT and self.rng.random() < 0.5:
            row["flags"] = Flag.KEEP_REST
        row["amount_low"], row["amount_high"] = amount & (1 << 64) - 1, amount >> 64
        if kind == Kind.COMMIT:
            self.moves.append(followed._replace(id=row["id"].tobytes(), amount=min(amount, followed.amount)))

    def _fill_update(self, row: Rows) -> None:
        account = self._one_of(self.accounts)
        row["id"], row["kind"], row["debit"] = self._new_id(), Kind.UPDATE_ACCOUNT, account
        row["ledger"], row["timeout_s"] = self.ledger_of[account], int(self.rng.integers(1, 4))
        row["flags"] = AccountFlag.FROZEN if self.rng.random() < 0.1 else 0
        row["amount_low"] = int(self.rng.integers(0, 200))

    def _unique_in_chains(self, rows: Rows) -> None:
        """Replace ids that repeat within a chain, because such a chain is invalid and is never logged."""
        seen: set[bytes] = set()
        for number, row in enumerate(rows):
            if not (number and rows[number - 1]["flags"] & Flag.LINKED):
                seen = set()
            if row["id"].tobytes() in seen:
                row["id"] = self._new_id()
            seen.add(row["id"].tobytes())

    def _new_id(self) -> bytes:
        self.next_id += 1
        return number_id(self.next_id - 1)

    def _one_of[T](self, things: list[T]) -> T:
        """Pick a random item, favoring recent ones."""
        if self.rng.random() < 0.5:
            things = things[-8:]
        return things[int(self.rng.integers(0, len(things)))]


@contextmanager
def scratch_folder() -> Iterator[Path]:
    """Yield a temporary folder, in memory if possible, because these tests do not need real durability."""
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as folder:
        yield Path(folder)


@contextmanager
def opened(path: Path, limits: StoreLimits = TINY) -> Iterator[StateMachine]:
    """Open a data folder's state machine. On exit it is dropped as if by SIGKILL, unless the test closed it."""
    with open_folder(path, IDENTITY) as folder:
        machine, _ = open_state_machine(folder, IDENTITY.group, limits)
        try:
            yield machine
        finally:
            kill(machine)


def kill(machine: StateMachine) -> None:
    """Close a state machine without saving, as if its process were killed. Calling this twice is harmless."""
    machine._failed = True
    machine.close()


def apply_all(machine: StateMachine, records: list[bytes]) -> list[list[tuple[int, ...]]]:
    """Apply EVENTS and SETTINGS records at the next log indexes, and return their results."""
    results = (machine.apply(machine.applied_index + 1, 1, record) for record in records)
    return [one.tolist() for one in results if isinstance(one, np.ndarray)]


def make_records(seed: int, records: int, rows_max: int = 20, accounts: int = 12) -> list[bytes]:
    """Return the initial settings and account records, followed by `records` random records."""
    history = History(seed, accounts)
    return [*history.first_records(), *(history.record(rows_max) for _ in range(records))]
