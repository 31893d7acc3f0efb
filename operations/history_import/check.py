"""Checks the files of one run, and saves them as a batch that can be written to the cluster without further checks."""

from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import UTC
from itertools import compress, islice
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.bounds import BATCH_TRANSFERS_MAX, LOG_RECORD_BYTES_TARGET
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import LEDGER, RECORD_WORDS, TIMESTAMP, Flag, Kind, Words, as_records, as_words
from engine.core.formats.texts import decode_texts, encode_texts
from engine.core.outcomes import Outcome
from engine.core.settings import Settings
from engine.formatting import NS_PER_S
from engine.storage.journal.imported_blocks import assign_booking_times, locate_rows
from operations.common.account_names import format_account
from operations.common.output import report_progress
from operations.common.values import format_amount, format_timestamp, id_text
from operations.history_import.accounts import AccountChanges
from operations.history_import.mapping import FileKind
from operations.history_import.mirrors import MirrorFinder
from operations.history_import.originals import OriginalTable, list_reversed_ids
from operations.history_import.overdrafts import OverdraftFinder
from operations.history_import.problems import Problems, format_location
from operations.history_import.reading import HISTORY_KINDS, NEWEST_FIRST, FileReader, ImportFiles
from operations.history_import.rehearsal import Rehearsal
from operations.history_import.repeats import EARLIER_RUN, RepeatFinder
from operations.history_import.report import ChangedValueDate, ForcedRow, ImportReport, LedgerTotals
from operations.history_import.row_texts import RowTextSpool
from operations.history_import.rows import AccountDirectory, EncodedRows
from operations.history_import.spool import (
    BUFFERED_ITEMS_MAX,
    PARTITIONS,
    BatchFiles,
    Partitions,
    read_sections,
    write_sections,
)

CHUNK_ROWS: Final = BATCH_TRANSFERS_MAX
UNDATED_OPENING_NS: Final = 86_400 * NS_PER_S
"""The opening time of undated accounts if the first run has no date at all. It precedes every valid booking time."""
UNCHECKED_ACCOUNTS_SHOWN_MAX: Final = 5
_TIME_WORDS: Final = slice(TIMESTAMP, LEDGER + 1)
_OUTCOME_NAMES: Final = (
    "imported",
    "imported beyond a balance limit",
    "changed since an earlier run",
    "already imported",
    "skipped as the other side of a payment",
)
_IMPORTED, _FORCED, _CHANGED, _REPEATED, _MIRRORED = range(len(_OUTCOME_NAMES))
_MERGE_NOTE: Final = (
    "A merged payment keeps the id, time, value date and texts of its imported row. The skipped row's id is not "
    "stored, so a later post with that id moves the money again."
)
RowNumbers = npt.NDArray[np.int64]


class BatchSummary(msgspec.Struct):
    """The numbers of new rows in a batch, and the times that it occupies."""

    accounts: int = 0
    transfers: int = 0
    holds: int = 0
    changed_accounts: int = 0
    repeated_rows: int = 0
    """The number of rows that were skipped, because an earlier run imported them."""
    mirrored_rows: int = 0
    """The number of rows that were skipped, because they are the other side of an imported payment."""
    forced_rows: int = 0
    postponed_rows: int = 0
    """The number of accounts and holds that were booked late, because an earlier run imported later rows."""
    compared_balances: int = 0
    unchecked_accounts: int = 0
    """The number of accounts that the files of balances omit, if there are such files."""
    merged_rows: int = 0
    """The number of rows of earlier runs in this batch. If there are any, the batch replaces all earlier batches."""
    start_ns: int = 0
    """The time of the batch's first block."""
    free_ns: int = 0
    """The first time after the batch's last block."""
    latest_ns: int = 0
    """The latest time in the files so far. Rows with equal times are booked some nanoseconds later."""

    @property
    def row_count(self) -> int:
        """The number of the files' rows that change the cluster."""
        return self.accounts + self.transfers + self.holds + self.changed_accounts


class LimitsBelowUse(Exception):
    """Raised if overdrafts are allowed, but some accounts exceed their new limits, which no update can then set."""

    def __init__(self, accounts: Collection[bytes]) -> None:
        self.accounts = accounts


class BatchCheck:
    """The check of one run's files. It needs about 40 bytes of memory per row, and keeps the rest on disk.

    Rows are numbered in the order of their arrival: the rows of the files, then any rows of earlier runs that are
    written again, and then the account updates.
    """

    def __init__(
        self, files: ImportFiles, settings: Settings, batches: Sequence[BatchFiles], report: Callable[[str], None]
    ) -> None:
        """Prepare to fill the last of `batches`. `report` receives notes for the user."""
        *earlier_batches, self._batch = batches
        self._files, self._settings, self._report, self._earlier_batches = files, settings, report, earlier_batches
        self._problems, self._summary, self._directory = Problems(), BatchSummary(), AccountDirectory(settings)
        self._reader = FileReader(files, self._directory, self._problems, report)
        self._sources, self._accounts = self._reader.sources, AccountChanges(earlier_batches)
        self._repeats, self._mirrors = RepeatFinder(self._batch, earlier_batches), MirrorFinder(earlier_batches)
        self._overdrafts = OverdraftFinder() if files.allows_overdrafts else None
        self._totals, self._reversed_ids, self._unsorted = LedgerTotals(), bytearray(), self._batch.folder / "unsorted"
        groups = {slot_range.group for slot_range in settings.slots}
        self._texts = {
            group: Partitions(self._batch.locate_texts(group), BUFFERED_ITEMS_MAX // len(groups)) for group in groups
        }
        self._row_texts = RowTextSpool(self._batch.folder / "unsorted-texts")
        self._times, self._links, self._outcomes = array("q"), bytearray(), np.empty(0, np.uint8)
        self._accounts_below_use, self._is_tightened = set[bytes](), False
        self.report = ImportReport()

    def run(self, summaries: Sequence[BatchSummary], tightened_accounts: Collection[bytes] = ()) -> BatchSummary:
        """Write the new batch, given the summaries of the earlier batches. Raises `BadRows` or `LimitsBelowUse`.

        The `tightened_accounts` get their new limits from their creation on.
        """
        previous, self._is_tightened = summaries[-1] if summaries else BatchSummary(), bool(tightened_accounts)
        first_batch = max((index for index, earlier in enumerate(summaries) if earlier.merged_rows), default=0)
        batches, self._reader.latest_ns = self._earlier_batches[first_batch:], previous.latest_ns
        self._scan_batches(batches)
        first_transfer = self._read_files(FileKind.ACCOUNTS)
        self._problems.require_none("the transfers")  # A missing account would make all of its transfers bad too.
        first_hold = self._read_files(*HISTORY_KINDS)
        self._read_files(FileKind.HOLDS)
        is_new = self._select_new_rows(first_transfer, first_hold)
        self._problems.require_none("the ledger rules and the balances")
        rehearsal = Rehearsal(self._settings, OriginalTable(self._reversed_ids, self._batch.folder / "originals"))
        used_accounts = self._select_used(self._accounts.list_restricted(), is_new)
        is_late = (np.frombuffer(self._times, np.int64) < previous.latest_ns) & is_new
        is_late[:first_transfer] = is_late[first_hold:] = False
        rewritten = next(iter(tightened_accounts), None) or self._accounts.find_rewritten(used_accounts)
        if rewritten or is_late.any():
            self._report(
                f"{self._locate_account(rewritten)} has a change that no account update can make"
                ", so all rows are written again"
                if rewritten
                else f"{self._locate(int(is_late.argmax()))} precedes the end of the imported history at "
                f"{format_timestamp(previous.latest_ns)}, so all rows are written again"
            )
            order, previous = self._merge(batches, is_new, first_transfer, tightened_accounts), BatchSummary()
            used_accounts = []
        else:
            order = self._sort_rows()
            order = order if is_new.all() else order[is_new[order]]
            for rows in (as_words(data) for batch in batches for data in read_sections(batch.rows)):
                rehearsal.apply(rows)
                if self._overdrafts:
                    self._overdrafts.force(rows.copy())
        opening = self._add_rows(self._accounts.build_opening_updates(used_accounts))
        closing = self._add_rows(self._accounts.build_closing_updates())
        self._write_batch(
            np.concatenate((opening, order, closing)) if len(closing) + len(opening) else order, previous, rehearsal
        )
        self._problems.require_none("the balances" if self._files.paths.get(FileKind.BALANCES) else "")
        if self._accounts_below_use:
            raise LimitsBelowUse(self._accounts_below_use)
        self._compare_balances(rehearsal)
        self._problems.require_none()
        self.report.files = self._sources.build_reports(self._outcomes, _OUTCOME_NAMES)
        self.report.totals = self._totals.format(self._directory.ledgers_by_number)
        write_sections(self._batch.report, [msgspec.json.encode(self.report)])
        return self._summary

    def _scan_batches(self, batches: Sequence[BatchFiles]) -> None:
        """Collect the accounts and the reversed ids of earlier runs."""
        ledgers = self._directory.ledgers_by_number
        for batch in batches:
            self._directory.padded_numbers |= msgspec.msgpack.decode(b"".join(read_sections(batch.padded_numbers)))
            names, owners = batch.read_names(), batch.read_owners()
            for rows, texts in _read_original_rows(batch):
                self._reversed_ids += list_reversed_ids(rows)
                if len(accounts := as_records(rows)[as_records(rows)["kind"] == Kind.CREATE_ACCOUNT]):
                    self._directory.ledgers |= {
                        id: ledgers[number] for id, number in accounts[["id", "ledger"]].tolist()
                    }
                    self._accounts.add_earlier(rows, msgspec.msgpack.decode(texts), names, owners)

    def _read_files(self, *kinds: FileKind) -> int:
        """Read all files of some kinds, and return the number of rows so far."""
        for kind in kinds:
            for first_number, layout, encoded in self._reader.read_rows(kind):
                self._add_rows(encoded)
                self._repeats.add(encoded.rows, are_accounts=kind is FileKind.ACCOUNTS)
                self._reversed_ids += list_reversed_ids(encoded.rows)
                if kind is FileKind.ACCOUNTS:
                    self._accounts.add(encoded, layout.sources, first_number)
                if encoded.are_debits is not None:
                    self._mirrors.add(encoded.rows, encoded.are_debits, first_number)
            self._reader.require_used_mapping(
                kind, is_optional=kind is FileKind.ACCOUNTS and bool(self._earlier_batches)
            )
        return len(self._times)

    def _add_rows(self, encoded: EncodedRows) -> RowNumbers:
        """Store rows with their texts, and return their numbers."""
        first_number, fields = len(self._times), as_records(encoded.rows)
        with self._unsorted.open("ab") as output:
            output.write(encoded.rows.tobytes())
        self._times.frombytes(fields["timestamp"].tobytes())
        self._links += ((fields["flags"] & Flag.LINKED != 0) & (fields["kind"] < Kind.CREATE_ACCOUNT)).tobytes()
        self._row_texts.add(encoded.row_texts)
        self._store_texts(encoded)
        return np.arange(first_number, len(self._times))

    def _store_texts(self, encoded: EncodedRows) -> None:
        """Give each group the texts of its rows. The rows must be the last that `_add_rows` has added, or accounts."""
        if not (encoded.texts and len(encoded.rows)):
            return
        debit_groups, credit_groups = locate_rows(encoded.rows, self._settings)
        links = np.frombuffer(self._links[-len(debit_groups) - 1 :].rjust(len(debit_groups) + 1, b"\0"), np.bool_)
        is_leg = links[1:] | links[:-1]  # Every group of a chain stores all of its legs.
        for group, texts in self._texts.items():
            is_needed = ((debit_groups == group) | (credit_groups == group) | is_leg).tolist()
            for column in encoded.texts:
                texts.add(filter(None, set(compress(column, is_needed))))

    def _select_new_rows(self, first_transfer: int, first_hold: int) -> npt.NDArray[np.bool_]:
        """Return which rows are neither imported already nor the other side of a payment, and count the outcomes."""
        zone = self._files.formats.zone or UTC
        pairs, mirrored = self._mirrors.resolve(self._batch, zone, merges=self._files.mirrored != "keep")
        for number, other, _ in pairs[:1] if self._files.mirrored is None else ():
            self._problems.add(
                self._locate(number),
                f"this row and {self._locate(other)} could be "
                "one payment in the statements of both its accounts, or two payments: pass --mirrored merge to book "
                f"each such pair once, or --mirrored keep to book both rows (pairs found: {len(pairs)})",
            )
        self.report.notes += [_MERGE_NOTE] if len(mirrored) else []
        self.report.changed_value_dates = [
            ChangedValueDate(self._locate(dropped), str(dates[0]), self._locate(kept), str(dates[1]))
            for dropped, kept, dates in pairs
            if dates and self._files.mirrored == "merge"
        ]
        is_new, summary = self._repeats.select_new_rows(self._report_conflict, mirrored), self._summary
        for number in np.flatnonzero(np.frombuffer(self._links, np.bool_)[:-1] & (is_new[:-1] != is_new[1:])).tolist():
            if not len(self._problems):
                self._problems.add(
                    self._locate(number), "an earlier run imported a part of this chain: correct its ids"
                )
        self._outcomes = np.where(is_new, np.uint8(_IMPORTED), np.uint8(_REPEATED))
        self._outcomes[mirrored], self._outcomes[self._accounts.changed_numbers] = _MIRRORED, _CHANGED
        summary.accounts, summary.transfers, summary.holds = (
            int(part.sum()) for part in np.split(is_new, [first_transfer, first_hold])
        )
        summary.changed_accounts, summary.mirrored_rows = len(self._accounts.changed_numbers), len(mirrored)
        summary.repeated_rows = len(is_new) - summary.row_count - len(mirrored)
        return is_new

    def _select_used(self, accounts: Sequence[bytes], is_new: npt.NDArray[np.bool_]) -> list[bytes]:
        """Return those accounts that a new transfer or hold uses."""
        unused = set(accounts)
        for _, rows in self._gather(np.flatnonzero(is_new)) if accounts else ():
            unused.difference_update(as_records(rows)["debit"].tolist(), as_records(rows)["credit"].tolist())
        return [account for account in accounts if account not in unused]

    def _sort_rows(self, *tie_breakers: npt.NDArray[np.bool_]) -> RowNumbers:
        """Return the numbers of all rows by time, then by the `tie_breakers` from last to first, then by file order."""
        keys = [*tie_breakers, np.frombuffer(self._times, np.int64)]
        if self._files.order == NEWEST_FIRST:
            positions = np.cumsum(np.append(False, ~np.frombuffer(self._links, np.bool_)[:-1]))  # Equal within a chain.
            for file in (file for file in self._sources.files if file.kind in HISTORY_KINDS and file.numbers):
                part = positions[file.numbers.start : file.numbers.stop]
                part[:] = part[0] + part[-1] - part
            keys.insert(0, positions[: len(self._times)])
        order: RowNumbers = np.lexsort(keys) if keys[1:] else np.argsort(keys[0], kind="stable")
        return order

    def _merge(
        self,
        batches: Sequence[BatchFiles],
        is_new: npt.NDArray[np.bool_],
        first_transfer: int,
        tightened_accounts: Collection[bytes],
    ) -> RowNumbers:
        """Add the contents of earlier batches to this batch, and return the booking order of all rows."""
        are_transfers = [np.arange(len(is_new)) >= first_transfer]
        creations = dict(self._accounts.recreate(tightened_accounts))
        for batch in batches:
            for rows, section in _read_original_rows(batch):
                fields, row_texts = as_records(rows), msgspec.msgpack.decode(section)
                for index in np.flatnonzero(fields["kind"] == Kind.CREATE_ACCOUNT).tolist():
                    if creation := creations.get(fields["id"][index].tobytes()):
                        rows[index], row_texts[index] = creation.rows[0], creation.row_texts[0]
                        self._store_texts(creation)
                is_kept = fields["kind"] != Kind.UPDATE_ACCOUNT
                self._add_rows(EncodedRows(rows[is_kept], [], list(compress(row_texts, is_kept.tolist()))))
                are_transfers.append(fields["kind"][is_kept] != Kind.CREATE_ACCOUNT)
            for group, texts in self._texts.items():
                for payload in read_sections(batch.locate_texts(group)):
                    texts.add(encode_texts([pair]) for pair in decode_texts(payload))
        self._summary.merged_rows = len(self._times) - len(is_new)
        is_new = np.pad(is_new, (0, self._summary.merged_rows))
        order = self._sort_rows(is_new, np.concatenate(are_transfers))
        return order[is_new[order] | (order >= len(self._outcomes))]

    def _write_batch(self, order: RowNumbers, previous: BatchSummary, rehearsal: Rehearsal) -> None:
        times, summary = np.frombuffer(self._times, np.int64), self._summary
        summary.latest_ns = int(times.max(initial=previous.latest_ns))
        with report_progress("Sorting texts", len(self._texts) * PARTITIONS, "parts") as advance:
            text_blocks = max(
                write_sections(self._batch.locate_texts(group), _sort_texts(texts, advance))
                for group, texts in self._texts.items()
            )
        first_ns = int(times.min(initial=summary.latest_ns, where=times > 0)) or UNDATED_OPENING_NS
        # The settings, the texts, a block of id claims and the undated accounts precede the first dated row.
        summary.start_ns = previous.free_ns or first_ns - int((times == 0).sum()) - text_blocks - 2
        summary.free_ns = summary.start_ns + 1 + text_blocks
        write_sections(self._batch.rows, self._book_rows(order, previous.latest_ns, rehearsal))
        write_sections(self._batch.original_times, (rows[:, _TIME_WORDS].tobytes() for _, rows in self._gather(order)))
        write_sections(self._batch.row_texts, map(self._row_texts.encode_section, self._split_into_chunks(order)))
        write_sections(self._batch.padded_numbers, [msgspec.msgpack.encode(self._directory.padded_numbers)])
        self._accounts.save(self._batch)
        self._unsorted.unlink()
        self._row_texts.path.unlink()

    def _split_into_chunks(self, order: RowNumbers) -> Iterator[RowNumbers]:
        """Yield consecutive parts of some row numbers, without dividing a chain."""
        start = 0
        while start < len(order):
            end = min(start + CHUNK_ROWS, len(order))
            while end > start and self._links[order.item(end - 1)]:
                end -= 1
            while end == start or self._links[order.item(end - 1)]:  # The chain is longer than a part.
                end += 1
            yield order[start:end]
            start = end

    def _gather(self, order: RowNumbers) -> Iterator[tuple[RowNumbers, Words]]:
        """Yield chunks of row numbers with their rows. Each maps the file again, so that no pages stay resident."""
        for numbers in self._split_into_chunks(order):
            yield numbers, np.array(np.memmap(self._unsorted, np.uint64, "r").reshape(-1, RECORD_WORDS)[numbers])

    def _locate(self, number: int) -> str:
        if number == EARLIER_RUN:
            return "a row of an earlier run"
        if number >= len(self._sources.lines):
            return f"the row that an earlier run booked at {format_timestamp(self._times[number])}"
        return self._sources.locate(number)

    def _describe_forced(self, rows: Words) -> Iterator[ForcedRow]:
        """Name rows of earlier runs, shape (n, 16), by their fields, because their files are no longer known."""
        for row in unpack(rows.tobytes()):
            ledger = self._directory.ledgers_by_number[row.ledger]
            sides = (row.credit, row.debit) if row.kind == Kind.REVERSE else (row.debit, row.credit)
            payer, payee = (format_account(id, self._accounts.names.get(id, "")) for id in sides)
            amount = f"{format_amount(row.amount, ledger.scale)} {ledger.code}"
            yield ForcedRow(id_text(row.id), format_timestamp(row.timestamp), payer, payee, amount)

    def _locate_account(self, account: bytes) -> str:
        number = self._accounts.numbers.get(account)
        return f"the account {self._directory.describe(account)}" if number is None else self._locate(number)

    def _report_conflict(self, number: int, previous_number: int) -> None:
        self._problems.add(
            self._locate(number),
            "an earlier run imported this id with other fields: use the same cells, --mapping, --dates and --zone, "
            "or import everything into a new folder"
            if previous_number == EARLIER_RUN
            else f"the id is also used by {self._locate(previous_number)}: remove this row if it repeats that one, "
            "because a new id would book it twice; otherwise give it its own id",
        )

    def _book_rows(self, order: RowNumbers, imported_ns: int, rehearsal: Rehearsal) -> Iterator[bytes]:
        """Yield the rows in booking order with their final times, and check them against the ledger rules."""
        summary = self._summary
        with report_progress("Checking", len(order), "rows") as advance:
            for numbers, rows in self._gather(order):
                self._postpone_late_rows(rows, imported_ns)
                summary.free_ns = assign_booking_times(rows, self._settings, summary.free_ns)
                if self._overdrafts:
                    forced = self._overdrafts.force(rows)
                    summary.forced_rows += len(forced)
                    is_earlier = numbers[forced] >= len(self._outcomes)
                    self._outcomes[numbers[forced[~is_earlier]]] = _FORCED
                    self.report.forced_earlier_rows += self._describe_forced(rows[forced[is_earlier]])
                for index, outcome, message in rehearsal.apply(rows):
                    account, kind = as_records(rows)[["debit", "kind"]][index].tolist()
                    if self._overdrafts and outcome == Outcome.LIMIT_BELOW_USE and not self._is_tightened:
                        self._accounts_below_use.add(account)
                    elif kind == Kind.UPDATE_ACCOUNT:
                        self._problems.add(self._locate_account(account), message)
                    else:
                        self._problems.add(self._locate(numbers.item(index)), message)
                self._totals.add(rows[numbers < len(self._outcomes)] if summary.merged_rows else rows)
                yield rows.tobytes()
                advance(len(rows))
        if len(order) and rehearsal.first_expiry_ns < summary.free_ns:
            self._problems.add(
                self._locate(int(order[np.frombuffer(self._times, np.int64)[order].argmax()])),
                f"an imported hold expires at {format_timestamp(rehearsal.first_expiry_ns)}, before this row: "
                "start again in a new folder, and import the holds only in the last run",
            )

    def _postpone_late_rows(self, rows: Words, imported_ns: int) -> None:
        """Count the accounts and holds that precede the imported history's end, and keep the holds' deadlines."""
        fields = as_records(rows)
        is_late = (fields["timestamp"] > 0) & (fields["timestamp"] < imported_ns)
        self._summary.postponed_rows += int(is_late.sum())
        is_late &= fields["timeout_s"] > 0
        fields["timeout_s"][is_late] -= (imported_ns - fields["timestamp"][is_late]) // NS_PER_S

    def _compare_balances(self, rehearsal: Rehearsal) -> None:
        if not self._files.paths.get(FileKind.BALANCES):
            return
        unchecked = dict(self._directory.ledgers)
        for path, lines, accounts, balances in self._reader.read_balances():
            self._summary.compared_balances += len(lines)
            for line, account_id, expected in zip(lines, accounts["id"].tolist(), balances, strict=True):
                unchecked.pop(account_id, None)
                if (actual := rehearsal.read_balance(account_id)) != expected:
                    scale = self._directory.ledgers[account_id].scale
                    self._problems.add(
                        format_location(path, line),
                        f"the balance is {format_amount(expected, scale)}, but the account's credits minus debits "
                        f"are {format_amount(actual, scale)}: check the sign, and look for missing transfers",
                    )
        self._reader.require_used_mapping(FileKind.BALANCES)
        self._summary.unchecked_accounts = len(unchecked)
        # Every transfer has two accounts, so a wrong row changes a compared balance even if one account is omitted.
        self._problems.resolve_doubts(is_refuted=len(unchecked) <= 1 and not len(self._problems))
        if not len(self._problems) and (funded := list(filter(rehearsal.read_balance, unchecked))):
            examples = ", ".join(
                f"{self._directory.describe(id)} has {format_amount(rehearsal.read_balance(id), unchecked[id].scale)}"
                for id in funded[:UNCHECKED_ACCOUNTS_SHOWN_MAX]
            )
            self._report(
                f"warning: {len(funded)} of the {len(self._directory.ledgers)} accounts have a balance that was not "
                f"checked, because --balances does not list them: {examples}"
            )


def _read_original_rows(batch: BatchFiles) -> Iterator[tuple[Words, bytes]]:
    """Yield the rows of a batch with the times that their files gave them, and the encoded list of their texts."""
    for data, times, texts in zip(
        *map(read_sections, (batch.rows, batch.original_times, batch.row_texts)), strict=True
    ):
        rows = as_words(bytearray(data))
        rows[:, _TIME_WORDS] = np.frombuffer(times, np.uint64).reshape(-1, 2)
        yield rows, texts


def _sort_texts(texts: Partitions, advance: Callable[[int], None]) -> Iterator[bytes]:
    """Yield the payloads of blocks that hold all texts by ascending key.

    Keys are hashes. In the order of the rows, each save would therefore rewrite most pages of the store's texts.
    """
    payload = bytearray()
    for partition in texts.drain():
        sorted_texts = iter(sorted(set(partition)))  # Each text starts with its key.
        while encoded := b"".join(islice(sorted_texts, 32)):
            payload += encoded
            if len(payload) >= LOG_RECORD_BYTES_TARGET:
                yield bytes(payload)
                payload.clear()
        advance(1)
    if payload:
        yield bytes(payload)
