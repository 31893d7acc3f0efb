"""Tests the generator of long histories."""

from collections import Counter
from itertools import chain
from pathlib import Path

from bench.history.journal import JournalGenerator, build_wallet
from bench.history.payments import PaymentSource, build_opening_batches
from engine.core.formats.log_record import ROUTE_RULES, RecordKind, read_format_version, read_record_kind
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.journal.block import decode_block
from engine.storage.recovery import open_state_machine

PAYMENTS = 3000
"""More than one batch."""


def test_generated_journal_equals_the_journal_of_applying_each_payment_alone(tmp_path: Path) -> None:
    wallet = build_wallet(customers=50)
    generator = JournalGenerator(wallet, PAYMENTS)
    payments = [
        batch.rows[start:end]
        for batch in PaymentSource(wallet).draw_batches(PAYMENTS)
        for start, end in zip([0, *batch.ends], batch.ends, strict=False)
    ]
    assert len(payments) == PAYMENTS
    requests, outcomes = chain(build_opening_batches(wallet), payments), Counter[tuple[int, int]]()
    with open_folder(tmp_path, FolderIdentity(generator.settings.cluster_id, 0, "a")) as folder:
        machine, _ = open_state_machine(folder, 0)
        for block in map(decode_block, chain.from_iterable(generator.generate_blocks())):
            body = block.extra
            if read_record_kind(block.preamble) == RecordKind.EVENTS:
                body = next(requests).tobytes()
                assert read_format_version(block.preamble) == ROUTE_RULES
                outcomes.update((row.kind, row.outcome) for row in unpack(block.rows.tobytes()))
            machine.apply(block.header.log_index, block.header.term, block.preamble + body)
            assert machine.state_hash == block.header.hash
        machine.close()
    assert next(requests, None) is None
    posted = {(kind, Outcome.POSTED) for kind in (Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.REVERSE)}
    others = {(Kind.CREATE_ACCOUNT, Outcome.ACCOUNT_CREATED), (Kind.POST, Outcome.INSUFFICIENT_FUNDS)}
    assert outcomes.keys() == posted | others
