"""Builds the journal blocks that a group would have written if it had booked another system's history itself.

A row's timestamp is its block's time plus its index, so rows with their own booking times need their own blocks.
Applying one log record per row would be slow. The importer instead validates all rows in bulk, and this module writes
down their known outcomes. `verify` checks such a journal like any other.

A transfer between groups that is booked at the time T leaves three blocks:

1. The debit group prepares it at T.
2. The credit group decides it at T.
3. The debit group applies the decision at T + 1 ns.

A chain of n legs between groups leaves the same three kinds of block. The credit group of its last leg decides it at T,
and the other groups apply the decision at T + n ns. Such a chain has only posts, and no imported row reverses its legs.

A reversal lists its accounts in its original's order, so it has the same coordinator. With `unique_ids`, a block of id
claims precedes each array of rows by 1 ns.

The blocks depend only on the arguments. After a crash, the same arguments therefore continue the stored journal.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from blake3 import blake3
from xxhash import xxh3_64_intdigest

from engine.core.apply.batch import NO_REQUESTED_AMOUNTS, NO_RESULTS, apply_settings
from engine.core.apply.batch_io import BatchResult
from engine.core.cross_group.id_claims import build_claims
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import build_steps, encode_steps, legs_carried
from engine.core.formats.log_record import (
    BOOKS_RULES,
    CLAIMS_VERSION,
    FORMAT_VERSION,
    ISOLATION_RULES,
    NO_DUPLICATES,
    PAYMENT_RULES,
    RUN_RULES,
    WITHDRAWAL_RULES,
    Caller,
    RecordKind,
    encode_log_record,
    encode_single_step,
    encode_single_transfer,
)
from engine.core.formats.records import (
    CREDIT,
    DEBIT,
    ID,
    LAST_WORD,
    LEG_MASK,
    LEG_SHIFT,
    OUTCOME_SHIFT,
    RECORD_BYTES,
    RECORD_WORDS,
    STEP_SHIFT,
    TIMESTAMP,
    Flag,
    Kind,
    Words,
    as_records,
    as_words,
)
from engine.core.formats.tagged_settings import (
    SEALED_NAME,
    SettingsPayload,
    encode_settings_payload,
    encode_tagged_settings,
)
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import Outcome
from engine.core.placement import compute_account_slots
from engine.core.settings import Settings, encode_settings, list_slot_owners
from engine.storage.journal.block import (
    GENESIS_HASH,
    HASH_BYTES,
    HASH_OFFSET,
    HEADER_BYTES,
    encode_block,
    encode_small_block,
)
from engine.storage.journal.journal import JournalHead

CALLER_NAME: Final = "import"
"""The caller that histories and events name for an imported row."""
TERM: Final = 1
BLOCK_ROWS_MAX: Final = 1024
_SMALL_BLOCK: Final = np.dtype(
    {
        "names": [
            "log_index",
            "time",
            "position",
            "checksum",
            "record_time",
            "first_seen",
            "row",
            "step_time",
            "digest",
        ],
        "formats": [*["<u8"] * 6, ("<u8", RECORD_WORDS), "<u8", "V16"],
        "offsets": [16, 32, 40, 128, 144, 208, 224, 384, 392],
    }
)
"""The fields that differ between blocks of one transfer with the same route, apart from the hashes.

The block of a local transfer ends after its row, and only a reversal has a digest.
`engine.storage.journal.block` has the whole layout.
"""
_PREVIOUS_HASH_OFFSET: Final = HASH_OFFSET - HASH_BYTES

_NO_LABELS: Final[Mapping[bytes, str]] = {}

Groups = npt.NDArray[np.uint16]


def locate_rows(rows: Words, settings: Settings) -> tuple[Groups, Groups]:
    """Return the debit group and the credit group of each row. An account command has one group on both sides."""
    kinds = as_records(rows)["kind"]
    own, debit, credit = _locate_ids(rows, settings, ID, DEBIT, CREDIT)
    debit = np.where(kinds == Kind.CREATE_ACCOUNT, own, debit)
    return debit, np.where(kinds >= Kind.CREATE_ACCOUNT, debit, credit)


def list_chains(rows: Words) -> list[slice]:
    """Return the rows of each chain of several legs. `rows` has shape (n, 16), and ends with no linked transfer."""
    fields = as_records(rows)
    is_linked = (fields["flags"] & Flag.LINKED != 0) & (fields["kind"] < Kind.CREATE_ACCOUNT)
    edges = np.flatnonzero(np.diff(is_linked, prepend=False)).tolist()
    return [slice(first, last + 1) for first, last in zip(edges[::2], edges[1::2], strict=True)]


def _is_cross_group(chain: slice, debit_groups: Groups, credit_groups: Groups) -> bool:
    return len({*debit_groups[chain].tolist(), *credit_groups[chain].tolist()}) > 1


def _locate_ids(rows: Words, settings: Settings, *words: int) -> list[Groups]:
    owners = np.array(list_slot_owners(settings), np.uint16)
    return [owners[compute_account_slots(rows, word, settings.hash_seed, settings.placement_hash)] for word in words]


def _needs_claims(settings: Settings) -> bool:
    """Return whether ids need claims. A single group sees every id, and every later group starts with its journal."""
    return settings.unique_ids and len({slot_range.group for slot_range in settings.slots}) > 1


def assign_booking_times(rows: Words, settings: Settings, free_ns: int) -> int:
    """Raise the rows' timestamps in place until each row has its own nanoseconds, and return the next free time."""
    debit_groups, credit_groups = locate_rows(rows, settings)
    widths = 1 + (debit_groups != credit_groups).astype(np.int64)
    for chain in list_chains(rows) if widths.max() > 1 or np.ptp(debit_groups) else ():
        widths[chain] = 1
        widths[chain.stop - 1] += (chain.stop - chain.start) * _is_cross_group(chain, debit_groups, credit_groups)
    offsets = np.cumsum(widths) - widths
    free_ns += _needs_claims(settings)
    times = np.maximum.accumulate(np.maximum(rows[:, TIMESTAMP].astype(np.int64) - offsets, free_ns)) + offsets
    rows[:, TIMESTAMP] = times
    return int(times[-1] + widths[-1])


class _GroupRows(NamedTuple):
    """The `n` journal rows that some imported rows leave in one group."""

    requests: Words
    """The rows as a caller would have sent them, shape (n, 16)."""
    stored: Words
    """The rows with their timestamps, outcomes and steps, shape (n, 16)."""
    booked_ns: npt.NDArray[np.uint64]
    routes: Groups
    """The step, the debit group, the credit group and whether the row is a reversal, shape (n, 4)."""

    def select(self, indexes: slice | npt.NDArray[np.int64]) -> _GroupRows:
        return _GroupRows(self.requests[indexes], self.stored[indexes], self.booked_ns[indexes], self.routes[indexes])

    def plan_transaction(self, index: int) -> PlannedTransaction:
        _, debit_group, credit_group, _ = self.routes[index].tolist()
        plan = TransactionPlan((LegGroups(debit_group, credit_group),), credit_group)
        return build_transaction(self.requests[index].tobytes(), plan)


def _list_group_rows(rows: Words, group: int, settings: Settings) -> tuple[_GroupRows, dict[int, bytes]]:
    """Return a group's journal rows, and the payload of each step of a chain by the time of that step's first row."""
    debit_groups, credit_groups = locate_rows(rows, settings)
    copies = np.where(credit_groups == group, 1, 2 * (debit_groups == group))
    legs, chain_parts, payloads = np.zeros(len(rows), np.uint64), list[_GroupRows](), dict[int, bytes]()
    for chain in list_chains(rows):
        legs[chain] = np.arange(chain.stop - chain.start)
        if _is_cross_group(chain, debit_groups, credit_groups):
            copies[chain], sides = (
                0,
                map(LegGroups, debit_groups[chain].tolist(), credit_groups[chain].tolist(), strict=True),
            )
            for part, payload in _list_chain_steps(rows[chain], tuple(sides), group):
                chain_parts.append(part)
                payloads[part.stored.item(0, TIMESTAMP)] = payload
    sources = np.arange(len(rows)).repeat(copies)
    requests, debit_groups, credit_groups = rows[sources], debit_groups[sources], credit_groups[sources]
    kinds, is_second = as_records(requests)["kind"], np.diff(sources, prepend=-1) == 0
    steps = np.select(
        [debit_groups == credit_groups, credit_groups == group, ~is_second, kinds != Kind.RESERVE],
        [Step.NONE, Step.DECIDE, Step.RESERVE, Step.COMMIT],
        Step.HOLD,
    )
    outcomes = np.select(
        [kinds == Kind.CREATE_ACCOUNT, kinds == Kind.UPDATE_ACCOUNT, steps == Step.RESERVE],
        [Outcome.ACCOUNT_CREATED, Outcome.ACCOUNT_UPDATED, Outcome.SECURED],
        Outcome.POSTED,
    )
    stored, booked_ns = requests.copy(), requests[:, TIMESTAMP].copy()
    stored[:, TIMESTAMP] += is_second
    stored[:, LAST_WORD] |= outcomes.astype(np.uint64) << OUTCOME_SHIFT | steps.astype(np.uint64) << STEP_SHIFT
    stored[:, LAST_WORD] |= legs[sources] << LEG_SHIFT
    requests[:, TIMESTAMP] = 0
    routes = np.column_stack((steps, debit_groups, credit_groups, kinds == Kind.REVERSE)).astype(np.uint16)
    own = _GroupRows(requests, stored, booked_ns, routes)
    if chain_parts:
        own = _GroupRows._make(map(np.concatenate, zip(own, *chain_parts, strict=True)))
        own = own.select(own.stored[:, TIMESTAMP].argsort())
    return own, payloads


def _list_chain_steps(legs: Words, sides: tuple[LegGroups, ...], group: int) -> Iterator[tuple[_GroupRows, bytes]]:
    """Yield the journal rows and the payload of each step that a chain between groups leaves in one group."""
    booked_ns, requests, coordinator = legs.item(0, TIMESTAMP), legs.copy(), sides[-1].credit
    if not any(group in side for side in sides):
        return
    requests[:, TIMESTAMP] = 0
    transaction = build_transaction(requests.tobytes(), TransactionPlan(sides, coordinator))
    for step in (Step.DECIDE,) if group == coordinator else (Step.RESERVE, Step.COMMIT):
        command = StepCommand(step, group, transaction)
        record, numbers = build_steps([command], [booked_ns]), legs_carried(command)
        stored, routes = requests[numbers], np.zeros((len(numbers), 4), np.uint16)
        fields = as_records(stored)
        fields["timestamp"] = booked_ns + len(legs) * (step is Step.COMMIT) + np.arange(len(numbers))
        fields["outcome"], fields["leg"] = Outcome.SECURED if step is Step.RESERVE else Outcome.POSTED, numbers
        stored[:, LAST_WORD] |= np.uint64(step) << STEP_SHIFT
        routes[:, 0], routes[:, 1:3] = step, group  # A single transfer must not rely on the chain's transit accounts.
        yield _GroupRows(record.rows, stored, np.full(len(numbers), booked_ns, np.uint64), routes), encode_steps(record)


class ImportedJournal:
    """Encodes the next blocks of one group's journal."""

    def __init__(self, group: int, settings: Settings, head: JournalHead) -> None:
        self._group, self._settings = group, settings
        self._log_index, _, self._position, self._hash = head
        self._transit_accounts = set[int]()
        """The other group and the ledger of each transit account that these blocks have used, packed into a number."""

    @property
    def head(self) -> JournalHead:
        """The end of the journal after the last encoded block."""
        return JournalHead(self._log_index, TERM, self._position, self._hash)

    def encode_genesis(self, time_ns: int) -> bytes:
        """Return the first block of the journal."""
        rows = apply_settings(LedgerState(self._group), self._settings, time_ns).rows
        chart = self._settings.books.chart
        version = PAYMENT_RULES if chart.needs_record_23 else BOOKS_RULES if chart.codes else FORMAT_VERSION
        return self._encode(RecordKind.SETTINGS, b"", rows, time_ns, encode_settings(self._settings), version)

    def encode_texts(self, payload: bytes, time_ns: int) -> bytes:
        """Return a block of texts, which must precede the rows that refer to them."""
        return self._encode(RecordKind.TEXTS, b"", as_words(b""), time_ns, payload)

    def select_stored_rows(self, rows: Words) -> Words:
        """Return the rows that the blocks of `encode_rows` would hold, shape (n, 16)."""
        return _list_group_rows(rows, self._group, self._settings)[0].stored

    def encode_rows(
        self,
        rows: Words,
        names: Mapping[bytes, str],
        owners: Mapping[bytes, str] = _NO_LABELS,
        sealed_names: Mapping[bytes, str] = _NO_LABELS,
    ) -> Iterator[bytes]:
        """Yield this group's blocks for new account commands, transfers and complete chains, shape (n, 16).

        The ledger rules must accept every row, the timestamps must come from one `assign_booking_times`, and no
        reservation may expire before the last row. The mappings hold what each account command sets, by its id.
        """
        if _needs_claims(self._settings) and (claims := self._encode_claims(rows)):
            yield self._encode(
                RecordKind.CLAIMS, b"", as_words(b""), rows.item(0, TIMESTAMP) - 1, claims, CLAIMS_VERSION
            )
        own, chain_payloads = _list_group_rows(rows, self._group, self._settings)
        kinds, is_step = as_records(own.stored)["kind"], own.routes[:, 0] != Step.NONE
        is_first = is_step.copy()
        is_first[1:] |= is_step[:-1] | (np.diff(own.booked_ns) != 1) | (kinds[1:] != kinds[:-1])
        is_first[::BLOCK_ROWS_MAX] = True
        is_chain_step = is_step & (own.routes[:, 1] == own.routes[:, 2])
        is_first &= own.stored[:, LAST_WORD] >> LEG_SHIFT & LEG_MASK == 0
        is_first |= np.isin(own.stored[:, TIMESTAMP], np.array([*chain_payloads], np.uint64))
        starts = np.flatnonzero(is_first)
        counts = np.diff(starts, append=len(kinds))
        is_payment = ((kinds == Kind.POST) | (kinds == Kind.REVERSE)) & ~is_chain_step
        is_small = (counts == 1) & (is_payment & ~self._find_new_transit_accounts(own))[starts]
        small_blocks = self._lay_out_small_blocks(own, starts[is_small], np.flatnonzero(is_small))
        for start, count, is_laid_out in zip(starts.tolist(), counts.tolist(), is_small.tolist(), strict=True):
            if is_laid_out:
                block = next(small_blocks)
                header, body = block[:_PREVIOUS_HASH_OFFSET] + self._hash, block[HEADER_BYTES:]
                self._hash = blake3(header + body).digest()
                self._log_index += 1
                self._position += 1
                yield header + self._hash + body
                continue
            part, kind, payload = own.select(slice(start, start + count)), RecordKind.EVENTS, b""
            time_ns, version = part.stored.item(0, TIMESTAMP), FORMAT_VERSION
            if is_chain_step[start]:
                kind, payload, version = RecordKind.STEPS, chain_payloads[time_ns], WITHDRAWAL_RULES
            elif is_step[start]:
                kind, payload = RecordKind.STEPS, self._encode_step(part, is_run=False)
            elif kinds[start] >= Kind.CREATE_ACCOUNT:
                payload = _encode_labels(part.stored, {"name": names, "owner": owners, SEALED_NAME: sealed_names})
                version = ISOLATION_RULES if payload or kinds[start] == Kind.UPDATE_ACCOUNT else version
            yield self._encode(kind, part.requests.tobytes(), part.stored, time_ns, payload, version)

    def _encode_claims(self, rows: Words) -> bytes:
        requests = rows[as_records(rows)["kind"] < Kind.CREATE_ACCOUNT]
        requests[:, TIMESTAMP] = 0
        (claim_groups,) = _locate_ids(requests, self._settings, ID)
        return build_claims(requests)[np.flatnonzero(claim_groups == self._group)].tobytes()

    def _find_new_transit_accounts(self, own: _GroupRows) -> npt.NDArray[np.bool_]:
        """Return which rows belong to a transfer that may create a transit account, which a run cannot do."""
        other_groups = (own.routes[:, 1] + own.routes[:, 2] - self._group).astype(np.int64)
        keys, indexes = np.unique(other_groups << 32 | as_records(own.stored)["ledger"], return_index=True)
        is_new = np.zeros(len(other_groups), np.bool_)
        is_new[indexes] = [key not in self._transit_accounts for key in keys.tolist()]
        self._transit_accounts.update(keys.tolist())
        return np.isin(own.booked_ns, own.booked_ns[is_new])

    def _encode_step(self, row: _GroupRows, *, is_run: bool) -> bytes:
        command = StepCommand(Step(row.routes.item(0, 0)), self._group, row.plan_transaction(0))
        return encode_steps(
            build_steps([command], row.booked_ns.tolist())._replace(compact=True, stores_digests=not is_run)
        )

    def _lay_out_small_blocks(
        self, own: _GroupRows, indexes: npt.NDArray[np.int64], block_numbers: npt.NDArray[np.int64]
    ) -> Iterator[bytes]:
        """Return one block without hashes for each selected transfer, by filling in a template per route."""
        rows, size = own.select(indexes), _SMALL_BLOCK.itemsize
        _, examples, choices = np.unique(rows.routes.view(np.uint64).ravel(), return_index=True, return_inverse=True)
        templates = [self._encode_template(rows.select(slice(index, index + 1))) for index in examples.tolist()]
        data = np.array(templates, f"S{size}")[choices]
        blocks, sizes = data.view(_SMALL_BLOCK), np.array(list(map(len, templates)), np.int64)[choices].tolist()
        blocks["log_index"], blocks["position"] = self._log_index + 1 + block_numbers, self._position + indexes
        blocks["time"] = blocks["record_time"] = rows.stored[:, TIMESTAMP]
        blocks["first_seen"] = blocks["step_time"] = rows.booked_ns
        blocks["row"] = rows.requests
        for index in np.flatnonzero((rows.routes[:, 0] != Step.NONE) & (rows.routes[:, 3] != 0)).tolist():
            blocks["digest"][index] = rows.plan_transaction(index).digest
        packed, starts = data.tobytes(), range(0, data.nbytes, size)
        blocks["checksum"] = [
            xxh3_64_intdigest(packed[start + HEADER_BYTES + 8 : start + length])
            for start, length in zip(starts, sizes, strict=True)
        ]
        blocks["row"] = rows.stored
        packed = data.tobytes()
        return iter([packed[start : start + length] for start, length in zip(starts, sizes, strict=True)])

    def _encode_template(self, row: _GroupRows) -> bytes:
        request, payload = row.requests.tobytes(), b""
        if row.routes[0, 0] == Step.NONE:
            record = encode_single_transfer(request, CALLER_NAME, 1, 0, NO_DUPLICATES)
        else:
            payload = self._encode_step(row, is_run=not row.routes[0, 3])
            record = encode_single_step(request, payload, (CALLER_NAME, 1, 0), 0, RUN_RULES, NO_DUPLICATES)
        preamble = record[: -RECORD_BYTES - len(payload)]
        return encode_small_block(preamble, request, 0, TERM, 0, 0, GENESIS_HASH, payload)[0]

    def _encode(
        self, kind: RecordKind, request: bytes, rows: Words, time_ns: int, payload: bytes, version: int = FORMAT_VERSION
    ) -> bytes:
        record = encode_log_record(
            kind,
            request,
            timestamp_ns=time_ns,
            callers=[Caller(0, len(request) // RECORD_BYTES, CALLER_NAME, time_ns)],
            extra=payload,
            version=version,
            duplicates=NO_DUPLICATES,
        )
        self._log_index += 1
        block, self._hash = encode_block(
            BatchResult(rows, *NO_REQUESTED_AMOUNTS, NO_RESULTS, time_ns),
            preamble=record[: len(record) - len(request) - len(payload)],
            extra=payload,
            log_index=self._log_index,
            term=TERM,
            first_position=self._position,
            previous_hash=self._hash,
        )
        self._position += len(rows)
        return bytes(block)


def _encode_labels(accounts: Words, values_by_label: Mapping[str, Mapping[bytes, str]]) -> bytes:
    by_row = {}
    for row, id in enumerate(as_records(accounts)["id"].tolist()):
        if labels := {label: values[id] for label, values in values_by_label.items() if id in values}:
            by_row[row] = encode_tagged_settings(labels)
    return encode_settings_payload(SettingsPayload(by_row))
