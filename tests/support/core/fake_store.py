"""An in-memory fake store for core tests, which keeps every journal row and builds `PreloadedRows` from the rows."""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import BatchResult, PreloadedRows, ReservationEnd, StepBatchResult
from engine.core.cross_group.batched_transactions import with_digests
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord, decode_steps, dense_amounts
from engine.core.formats.records import DEPENDENT_KINDS, Flag, Kind, Words, to_signed
from engine.core.kernel.preventions import mark_prevented_rows
from engine.core.outcomes import Outcome, took_effect
from engine.core.scheme_options import OR_PREVENT, PREVENTING_OUTCOMES

UNINDEXED = (Kind.CREATE_ACCOUNT, Kind.BUCKET, Kind.EXPIRE, Kind.SETTINGS)
AMOUNT = slice(6, 8)
FIRST_WORDS = {Step.RESERVE: State.RESERVED, Step.DECIDE: State.POSTED, Step.ABORT: State.TOMBSTONE}
LATER_WORDS = {
    Step.COMMIT: State.COMMITTED,
    Step.HOLD: State.HELD,
    Step.RELEASE: State.RELEASED,
    Step.EXPIRE: State.HELD,
}
Indexes = npt.NDArray[np.int64]


@dataclass
class Chain:
    """The recorded state of one cross-group transaction."""

    digest: bytes
    coordinator: int
    transaction_state: int
    attempt: int = 0
    chain_id: bytes = b""
    """The result of `identify`."""


class Row(NamedTuple):
    """One stored journal row."""

    words: Words
    requested: Words
    is_last_leg: bool
    chain: Chain | None
    sides: tuple[int, int]
    expected_return: Words


def meta(words: Words) -> tuple[int, int, int, int]:
    """Return (kind, flags, outcome, step) of a row."""
    word = int(words[15])
    return word >> 16 & 0xFF, word >> 24 & 0xFF, word >> 32 & 0xFFFF, word >> 61


def id_at(words: Words, first: int) -> tuple[int, int]:
    return int(words[first]), int(words[first + 1])


def identify(step: np.void) -> bytes:
    """Return the id of a step's transaction, extended so that a chain and a single transfer differ."""
    return bytes(step["chain_id"]) + bytes([bool(step["legs"] > 1)])


def number(words: Words) -> int:
    return int(words[0]) | int(words[1]) << 64


class KnownIds:
    """Holds every stored journal row and the indexes derived from the rows."""

    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.by_id: dict[tuple[int, int], int] = {}
        self.creations: dict[tuple[int, int], int] = {}
        self.ended: dict[int, int] = {}
        self.reversed: dict[int, int] = {}
        self.locks: dict[int, Chain] = {}
        """The latest transaction that prepared a reversal of each transfer that this group coordinates."""
        self.left: dict[int, int] = {}
        self.preventions: set[tuple[tuple[int, int], ...]] = set()
        """The id and the two accounts of each prevented reservation."""
        self.by_digest: dict[bytes, Chain] = {}
        self.fences: dict[bytes, int] = {}
        """The position of each transaction's latest fence, by the result of `identify`."""
        self.bound: dict[tuple[int, int], int] = {}
        """The position of the withdrawn prepare that binds each id without an owner."""
        self.binds_shape = True
        """Whether a withdrawn chain keeps a single transfer from its id, and the reverse, as before log record 24."""

    def add(self, applied: BatchResult | StepBatchResult, runs: bytes = b"") -> None:
        """Record the rows that one log record stored. `runs` is the journal payload if the record held runs."""
        requested = applied.rows[:, AMOUNT].copy()
        requested[applied.requested_index] = applied.requested_amount
        chains, sides, back = self._chains(
            applied.rows, applied.extra if isinstance(applied, StepBatchResult) else runs
        )
        legs = [*(applied.rows[:, 15] >> np.uint64(48)).tolist(), 0]
        for at, words in enumerate(applied.rows):
            last = legs[at + 1] != legs[at] + 1
            self._add(Row(words.copy(), requested[at], last, chains[at], sides[at], back[at]))
        self.bound = {key: position for key, position in self.bound.items() if key not in self.by_id}
        if any(chain and chain.transaction_state == State.WITHDRAWN for chain in chains):
            for key, position in [item for item in self.by_id.items() if self._is_withdrawn(item[1])]:
                del self.by_id[key]
                if meta(self.rows[position].words)[3] == Step.RESERVE:
                    self.bound[key] = position

    def _find_binding(self, key: tuple[int, int], chain_id: bytes, coordinator: int) -> int | None:
        """Return the position of the withdrawn prepare that binds an id to another chain or coordinator, or None."""
        chain = self.rows[self.bound[key]].chain if key in self.bound else None
        size = 16 + self.binds_shape
        is_free = chain is None or (chain.chain_id[:size], chain.coordinator) == (chain_id[:size], coordinator)
        return None if is_free else self.bound[key]

    def _is_withdrawn(self, position: int) -> bool:
        chain = self.rows[position].chain
        return chain is not None and chain.transaction_state == State.WITHDRAWN

    def _chains(self, rows: Words, extra: bytes) -> tuple[list[Chain | None], list[tuple[int, int]], Words]:
        """Return each row's cross-group transaction, its debit and credit groups, and its released amount."""
        count = len(rows)
        back = np.zeros((count, 2), np.uint64)
        if not extra:
            return [None] * count, [(0, 0)] * count, back
        expired = count - int.from_bytes(extra[8:12], "little")
        record = with_digests(decode_steps(rows[expired:], extra))
        chains: list[Chain | None] = [None] * expired
        for entry in record.steps:
            chains += [self._chain(entry, rows[int(entry["first_row"]) + expired])] * int(entry["rows"])
        back[expired:] = dense_amounts(record.rows[:, AMOUNT], record.amounts)[1]
        return chains, [(0, 0)] * expired + [(int(debit), int(credit)) for debit, credit in record.sides], back

    def _chain(self, entry: np.void, row: Words) -> Chain:
        """Return the cross-group transaction that a step belongs to, with its state updated for the step."""
        step, digest, outcome = Step(int(entry["step"])), bytes(entry["digest"]), meta(row)[2]
        if step in FIRST_WORDS:
            refused = step is not Step.ABORT and not took_effect(outcome)
            state = State.REFUSED if refused else FIRST_WORDS[step]
            chain_id = identify(entry)
            self.by_digest[digest] = Chain(digest, int(entry["decider"]), state, int(entry["attempt"]), chain_id)
        chain = self.by_digest[digest]
        chain.transaction_state = LATER_WORDS.get(step, chain.transaction_state)
        if outcome == Outcome.WITHDRAWN:
            chain.transaction_state = State.WITHDRAWN
        return chain

    def _add(self, row: Row) -> None:
        position, (kind, flags, outcome, step) = len(self.rows), meta(row.words)
        self.rows.append(row)
        if outcome == Outcome.WITHDRAWN and int(row.words[15]) >> 48 == Step.ABORT << 13:
            self.fences[row.chain.chain_id] = position
        if kind == Kind.RELEASE and flags & OR_PREVENT and outcome in PREVENTING_OUTCOMES:
            self.preventions.add(tuple(id_at(row.words, word) for word in (8, 2, 4)))
        if kind == Kind.CREATE_ACCOUNT:
            self.creations[id_at(row.words, 0)] = position
        identity = (row.chain.chain_id, row.chain.coordinator) if row.chain else (b"", 0)
        is_bound = self._find_binding(id_at(row.words, 0), *identity) is not None
        if kind not in UNINDEXED and step not in LATER_WORDS and not is_bound:
            self.by_id.setdefault(id_at(row.words, 0), position)
        if row.chain is not None and kind == Kind.RESERVE and row.chain.transaction_state == State.POSTED:
            row.chain.transaction_state = State.HELD
        if took_effect(outcome) and step != Step.RESERVE:
            self._follow(kind, flags, step, row.words)
        elif took_effect(outcome) and kind == Kind.REVERSE and row.chain is not None:
            original = self.by_id.get(id_at(row.words, 8))
            if original is not None and self._is_coordinated_here(original):
                self.locks[original] = row.chain

    def _is_coordinated_here(self, position: int) -> bool:
        row = self.rows[position]
        return took_effect(meta(row.words)[2]) and (row.chain is None or row.chain.coordinator == 0)

    def _end_code(self, position: int) -> int:
        is_locked = position in self.locks and self.locks[position].transaction_state == State.RESERVED
        return ReservationEnd.LOCKED if is_locked else self.ended.get(position, 0)

    def _follow(self, kind: int, flags: int, step: int, words: Words) -> None:
        if kind == Kind.RESERVE:
            self.left[self.by_id[id_at(words, 0)]] = number(words[AMOUNT])
        original = self.by_id.get(id_at(words, 8)) if kind in DEPENDENT_KINDS or kind == Kind.EXPIRE else None
        if original is None:
            return
        if kind == Kind.REVERSE:
            self.reversed[original] = self.reversed.get(original, 0) + number(words[AMOUNT])
        elif kind == Kind.COMMIT:
            self.left[original] = max(0, self.left[original] - number(words[AMOUNT]))
            if not (flags & Flag.KEEP_REST and self.left[original]):
                self.ended.setdefault(original, ReservationEnd.COMMITTED)
        elif kind == Kind.ADJUST:
            self.left[original] += to_signed(number(words[AMOUNT]))
        elif kind == Kind.RELEASE:
            self.ended.setdefault(original, ReservationEnd.RELEASED)
        else:  # A participant can learn of an expiry after the forced commit that followed it.
            self.ended[original] = ReservationEnd.EXPIRED

    def known(self, batch: Words, record: StepRecord | None = None) -> PreloadedRows:
        """Build the `PreloadedRows` lookup results that the kernel needs for a batch, listing each stored row once."""
        used: dict[int, int] = {}

        def row_of(position: int | None) -> int:
            return -1 if position is None else used.setdefault(position, len(used))

        id_row, followed_row = np.full(len(batch), -1, np.int64), np.full(len(batch), -1, np.int64)
        identities = [(b"", 0)] * len(batch)
        for step in () if record is None else record.steps:
            for at in range(int(step["first_row"]), int(step["first_row"]) + int(step["rows"])):
                identities[at] = identify(step), int(step["decider"])
        for at, words in enumerate(batch):
            kind = meta(words)[0]
            ids = self.creations if kind == Kind.CREATE_ACCOUNT else self.by_id
            id_row[at] = row_of(ids.get(id_at(words, 0)) if kind != Kind.BUCKET else None)
            if id_row[at] < 0 and kind not in (Kind.CREATE_ACCOUNT, Kind.BUCKET):
                id_row[at] = row_of(self._find_binding(id_at(words, 0), *identities[at]))
            if kind in DEPENDENT_KINDS:
                followed_row[at] = row_of(self.by_id.get(id_at(words, 8)))
        for step in () if record is None else record.steps:
            at, attempt = int(step["first_row"]), int(step["attempt"])
            key = id_at(batch[at], 0)
            fence = None if key in self.by_id or key in self.bound else self.fences.get(identify(step))
            is_checked = step["step"] == Step.DECIDE or (step["step"] == Step.ABORT and attempt)
            if is_checked and fence is not None and attempt <= self.rows[fence].chain.attempt:
                id_row[at] = row_of(fence)
        prevented = [
            at
            for at, words in enumerate(batch)
            if meta(words)[0] == Kind.RESERVE and tuple(id_at(words, word) for word in (0, 2, 4)) in self.preventions
        ]
        return mark_prevented_rows(self._known(id_row, followed_row, list(used)), np.array(prevented, np.int64))

    def _known(self, id_row: Indexes, followed_row: Indexes, positions: list[int]) -> PreloadedRows:
        rows = [self.rows[position] for position in positions]
        sums = [self.reversed.get(position, 0) for position in positions]
        return PreloadedRows(
            id_row,
            followed_row,
            np.array([row.words for row in rows], np.uint64).reshape(-1, 16),
            np.array(positions, np.uint64),
            np.array([row.requested for row in rows], np.uint64).reshape(-1, 2),
            np.array([row.is_last_leg for row in rows], np.bool_),
            np.array([self._end_code(position) for position in positions], np.uint8),
            np.array([(part & (1 << 64) - 1, part >> 64) for part in sums], np.uint64).reshape(-1, 2),
            np.array([row.chain.transaction_state if row.chain else 0 for row in rows], np.uint8),
            np.array([np.frombuffer(row.chain.digest if row.chain else bytes(16), np.uint64) for row in rows])
            .reshape(-1, 2)
            .astype(np.uint64),
            np.array([row.sides for row in rows], np.uint16).reshape(-1, 2),
            np.array([row.chain.coordinator if row.chain else 0 for row in rows], np.uint16),
            np.array([row.expected_return for row in rows], np.uint64).reshape(-1, 2),
            np.array([self._reserved_ns(row.words) for row in rows], np.uint64),
        )

    def _reserved_ns(self, words: Words) -> int:
        reserve = self.by_id.get(id_at(words, 8)) if meta(words)[0] == Kind.COMMIT else None
        return 0 if reserve is None else int(self.rows[reserve].words[13])
