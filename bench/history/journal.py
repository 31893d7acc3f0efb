"""Generates the journal that one group writes if each payment of the wallet mix gets its own log record.

The kernel applies thousands of payments at once. Their rows are then given the payments' arrival times, and are cut
into one block per payment. That changes no outcome, because no rule of this mix depends on the time: there are no
velocity limits, and every reservation is committed long before its deadline. `tests/apps/bench/test_history.py` checks
that a state machine writes the same bytes from single records.
"""

import struct
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import numpy as np
from blake3 import blake3
from xxhash import xxh3_64_intdigest

from bench.harness.flows.wallet import Wallet
from bench.history.payments import PaymentBatch, PaymentSource, build_opening_batches
from engine.core.apply.batch import apply_events, apply_settings
from engine.core.apply.batch_io import BatchResult, build_empty_preload
from engine.core.bounds import SLOTS
from engine.core.formats import log_record
from engine.core.formats.log_record import Caller, RecordKind, decode_log_record, encode_log_record
from engine.core.formats.records import RECORD_BYTES, TIMESTAMP, Words
from engine.core.ledger_state import LedgerState
from engine.core.settings import NEWEST_HASH_VERSION, ChainRouting, Settings, SlotRange, encode_settings
from engine.progress import ProgressDisplay, hide_progress
from engine.storage.archive.writer import open_archive
from engine.storage.journal import block
from operations.common.cluster_file import DEFAULT_LEDGERS

CUSTOMERS: Final = 10_000
GAP_NS_MIN: Final = 100_000
GAP_NS_MAX: Final = 10_000_000
"""The time between two payments is random within these bounds, which gives about 200 payments per second."""
OPENING_NS: Final = 10**9
"""The time between the creation of the cluster and the start of the payments."""
TERM: Final = 1
_RECORD_HEAD: Final = struct.Struct("<" + log_record.HEADER.format[2:] + log_record.CALLER.format[1:])
"""A log record's header after the checksum, and the entry of one anonymous caller."""
_BLOCK_HEAD: Final = struct.Struct(block.HEADER.format.removesuffix("32s"))
_CHECKSUM: Final = struct.Struct("<Q")


def build_wallet(customers: int = CUSTOMERS, seed: int = 1) -> Wallet:
    """Return the accounts of a generated history."""
    return Wallet("history", customers, 0, seed)


class JournalGenerator:
    """Generates one journal, which ends before the present."""

    def __init__(self, wallet: Wallet, payments: int) -> None:
        self._wallet, self._payments, self._rng = wallet, payments, np.random.default_rng([wallet.seed, 1])
        cluster_id, slots = wallet.derive_id("cluster").hex, (SlotRange(0, 0, SLOTS - 1),)
        self.settings = Settings(
            cluster_id,
            wallet.seed,
            DEFAULT_LEDGERS,
            slots,
            placement_hash=NEWEST_HASH_VERSION,
            chain_routing=ChainRouting.ON,
        )
        self.opened_ns = self._time_ns = time.time_ns() - (payments + 1) * GAP_NS_MAX
        """A time after the opening deposits and before the first payment."""
        self.ledger_state = LedgerState(0)
        """The balances after the generated blocks. Its times are not those of the journal."""
        self._log_index, self._position, self._hash = 0, 0, block.GENESIS_HASH

    def generate_blocks(self, show_progress: ProgressDisplay = hide_progress) -> Iterator[list[bytes]]:
        """Yield the whole journal as lists of encoded blocks."""
        time_ns, extra = self.opened_ns - OPENING_NS, encode_settings(self.settings)
        record = encode_log_record(RecordKind.SETTINGS, b"", timestamp_ns=time_ns, callers=[], extra=extra)
        yield [self._encode_whole(record, apply_settings(self.ledger_state, self.settings, time_ns))]
        for rows in build_opening_batches(self._wallet):
            callers = [Caller(0, len(rows), "", time_ns)]
            record = encode_log_record(
                RecordKind.EVENTS, rows.tobytes(), timestamp_ns=time_ns, callers=callers, version=log_record.ROUTE_RULES
            )
            yield [self._encode_whole(record, self._apply(rows))]
        with show_progress("generating", self._payments, "payments") as advance:
            for batch in PaymentSource(self._wallet).draw_batches(self._payments):
                yield list(self._cut_into_blocks(batch, self._apply(batch.rows)))
                advance(len(batch.ends))

    def write_archive(self, archive: Path, show_progress: ProgressDisplay = hide_progress) -> None:
        """Write the journal into a new archive, from which `posting-engine restore` creates a cluster."""
        with open_archive(archive, self.settings.cluster_id) as writer:
            for blocks in self.generate_blocks(show_progress):
                writer.group_writer(0).add(b"".join(blocks))
            writer.commit()

    def _apply(self, rows: Words) -> BatchResult:
        no_stored_rows = build_empty_preload(len(rows))
        return apply_events(self.ledger_state, rows.copy(), no_stored_rows, 0, log_record.ROUTE_RULES)

    def _encode_whole(self, data: bytes, result: BatchResult) -> bytes:
        record = decode_log_record(data)
        return self._encode_block(record.preamble, result.timestamp_ns, result.rows.tobytes(), extra=record.extra)

    def _cut_into_blocks(self, batch: PaymentBatch, result: BatchResult) -> Iterator[bytes]:
        starts, sizes = [0, *batch.ends[:-1]], np.diff(batch.ends, prepend=0)
        times_ns = self._time_ns + self._rng.integers(GAP_NS_MIN, GAP_NS_MAX, len(starts)).cumsum()
        seen_times_ns = times_ns - self._rng.integers(GAP_NS_MIN // 4, GAP_NS_MIN // 2, len(starts))
        self._time_ns = int(times_ns[-1])
        result.rows[:, TIMESTAMP] = (times_ns - starts).repeat(sizes) + np.arange(len(batch.rows))
        version = log_record.ROUTE_RULES
        requested = dict[int, dict[int, bytes]]()
        first_rows = np.repeat(starts, sizes)[result.requested_index].tolist()
        for start, row, amount in zip(
            first_rows, result.requested_index.tolist(), result.requested_amount, strict=True
        ):
            requested.setdefault(start, {})[row - start] = amount.tobytes()
        sent_rows, stored_rows, kind = batch.rows.tobytes(), result.rows.tobytes(), int(RecordKind.EVENTS)
        for start, end, time_ns, seen_ns in zip(
            starts, batch.ends, times_ns.tolist(), seen_times_ns.tolist(), strict=True
        ):
            if texts := batch.texts.get(start):
                record = encode_log_record(RecordKind.TEXTS, b"", timestamp_ns=seen_ns, callers=[], extra=texts)
                yield self._encode_block(record[: -len(texts)], seen_ns, b"", extra=texts)
            count, rows = end - start, slice(start * RECORD_BYTES, end * RECORD_BYTES)
            head = _RECORD_HEAD.pack(
                version, kind, count, time_ns, 1, 0, 0, 0, 0, log_record.NO_DUPLICATES, 0, count, 1, 0, 0, seen_ns
            )
            preamble = _CHECKSUM.pack(xxh3_64_intdigest(head + sent_rows[rows])) + head
            yield self._encode_block(preamble, time_ns, stored_rows[rows], requested.get(start))

    def _encode_block(
        self, preamble: bytes, time_ns: int, rows: bytes, requested: dict[int, bytes] | None = None, extra: bytes = b""
    ) -> bytes:
        """Encode the next block as `encode_block` would, but without arrays. `requested` has amounts by row index."""
        body, row_count = preamble + rows, len(rows) // RECORD_BYTES
        if requested:
            body += struct.pack(f"<{len(requested)}I{len(requested) % 2 * 4}x", *requested)
            body += b"".join(requested.values())
        body += extra
        self._log_index += 1
        head = _BLOCK_HEAD.pack(
            block.MAGIC,
            block.FORMAT_VERSION,
            0,
            len(preamble),
            self._log_index,
            TERM,
            time_ns,
            self._position,
            row_count,
            len(requested or ()),
            len(extra),
            0,
            self._hash,
        )
        self._position, self._hash = self._position + row_count, blake3(head + body).digest()
        return head + self._hash + body
