"""Tests that the check of outcomes forgets the history, and still finds every fault that depends on it."""

from contextlib import ExitStack
from itertools import chain
from pathlib import Path

import numpy as np
import pytest

from bench.history.journal import JournalGenerator, build_wallet
from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.formats.records import RECORD_BYTES, RECORD_DTYPE, AccountFlag, Flag, Kind
from engine.core.outcomes import Outcome
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.journal.block_span import SPAN_BYTES, join_blocks
from engine.storage.store import StoreRole
from engine.storage.verify import spilling_model
from engine.storage.verify.outcomes import OutcomeChecker
from engine.storage.verify.scratch import open_scratch
from tests.support.seeds import seeds
from tests.support.storage.histories import GENESIS_NS, ROOMY, apply_all, number_id, opened, record_of, settings_record
from tests.support.storage.outcomes import check_outcomes
from tests.support.storage.resharding_histories import NEW, SOURCE, SplitWorld
from tests.support.storage.step_histories import GROUPS, opened_group
from tests.support.storage.step_views import finish

BANK, WALLET, LOAN, FROZEN, FULL = map(number_id, range(1, 6))
ACCOUNT_FLAGS = {
    BANK: 0,
    WALLET: AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS,
    LOAN: AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS,
    FROZEN: AccountFlag.FROZEN,
    FULL: 0,
}
DEPOSIT = Event(number_id(10), Kind.POST, BANK, WALLET, 100, ledger=1)
REFUNDED = DEPOSIT._replace(id=number_id(11))


def check(blocks: list[bytes], span_bytes: int) -> int:
    """Check encoded blocks without their hashes, and return the most records that the model held between spans."""
    record_counts = []
    with open_scratch() as scratch:
        checker = OutcomeChecker(StoreRole(0), scratch, join_blocks(blocks, span_bytes))
        for span in join_blocks(blocks, span_bytes):
            checker.check(span)
            record_counts.append(max(len(checker._model.history), len(checker._model.deadlines)))
    return max(record_counts)


@pytest.fixture(scope="module")
def blocks(tmp_path_factory: pytest.TempPathFactory) -> list[bytes]:
    """A journal with one row per block, which ends with a valid post of 1 from the bank to the wallet."""
    events = [Event(id, Kind.CREATE_ACCOUNT, ledger=1, code=1, flags=flags) for id, flags in ACCOUNT_FLAGS.items()]
    events += [
        REFUNDED,
        DEPOSIT,
        REFUNDED._replace(id=number_id(12), kind=Kind.REVERSE, followed=REFUNDED.id),
        Event(number_id(13), Kind.RESERVE, WALLET, BANK, 30, ledger=1),
        Event(number_id(14), Kind.POST, LOAN, FROZEN, 1, ledger=1),
        Event(number_id(15), Kind.RESERVE, LOAN, FULL, 2**127 - 1, ledger=1),
        DEPOSIT._replace(id=number_id(16), amount=1),
    ]
    with opened(tmp_path_factory.mktemp("journal")) as machine:
        records = (record_of(np.frombuffer(pack(event), RECORD_DTYPE), GENESIS_NS) for event in events)
        apply_all(machine, [settings_record(), *records])
        machine.save()
        spans = machine.store.journal.spans_after(0, -1)
        return [bytes(span.encoded(index)) for span in spans for index in range(len(span))]


def change_last_row(blocks: list[bytes], **fields: object) -> list[bytes]:
    (row,) = unpack(blocks[-1][-RECORD_BYTES:])
    return [*blocks[:-1], blocks[-1][:-RECORD_BYTES] + pack(row._replace(**fields))]


@pytest.mark.parametrize("span_bytes", [1, SPAN_BYTES])
@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"id": DEPOSIT.id}, id="posted twice"),
        pytest.param({"kind": Kind.REVERSE, "followed": REFUNDED.id}, id="refunded twice"),
        pytest.param({"debit": WALLET, "credit": BANK, "amount": 71}, id="overdrawn"),
        pytest.param({"debit": WALLET, "credit": BANK, "amount": 2**64}, id="overdrawn in the high word"),
        pytest.param({"credit": LOAN}, id="credit limit"),
        pytest.param({"credit": FROZEN}, id="frozen"),
        pytest.param({"credit": FULL}, id="credit overflow"),
        pytest.param({"debit": LOAN}, id="debit overflow"),
        pytest.param({"credit": number_id(99)}, id="unknown account"),
        pytest.param({"ledger": 2}, id="other ledger"),
        pytest.param({"flags": Flag.BALANCING_DEBIT}, id="balancing"),
        pytest.param({"outcome": Outcome.INSUFFICIENT_FUNDS}, id="wrongly refused"),
        pytest.param({"timestamp": 1}, id="timestamp"),
        pytest.param({"leg": 1}, id="leg"),
    ],
)
def test_wrong_last_row_is_found(blocks: list[bytes], fields: dict[str, object], span_bytes: int) -> None:
    with pytest.raises(EngineStopped, match=f"position {len(blocks) - 1} ") as stopped:
        check(change_last_row(blocks, **fields), span_bytes)
    assert stopped.value.code == ExitCode.CHECK_FAILED


def test_reversal_finds_a_transfer_that_has_left_memory(blocks: list[bytes]) -> None:
    assert check(change_last_row(blocks, kind=Kind.REVERSE, followed=DEPOSIT.id), 1) <= 4


@pytest.mark.long
def test_model_holds_only_about_the_open_reservations_of_a_long_history() -> None:
    history = chain.from_iterable(JournalGenerator(build_wallet(customers=10), 3000).generate_blocks())
    assert 0 < check(list(history), 16 << 10) < 50


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", seeds(3, 30))
def test_spilled_cross_group_history_survives_a_cutover(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(spilling_model, "TRIM_GROWTH_FACTOR", seed % 3)
    monkeypatch.setattr(spilling_model, "REMAPPED_CHAINS_MAX", 3)
    with ExitStack() as stack:
        machines = [stack.enter_context(opened_group(tmp_path / str(group), group, ROOMY)) for group in range(GROUPS)]
        world = SplitWorld(machines, seed, splits=seed % 2 == 1)
        world.run(60)
        finish(world)
        world.cut(stack.enter_context(opened_group(tmp_path / str(NEW), NEW, ROOMY, SOURCE)))
        world.run(60)
        for group, machine in enumerate(world.machines):
            machine.save()
            assert len(check_outcomes(machine, group, span_bytes=1)._model.history) < machine.head.next_position / 2


def test_full_temporary_disk_gives_advice() -> None:
    with pytest.raises(EngineStopped, match="set TMPDIR") as stopped, open_scratch() as scratch:
        scratch.executescript("PRAGMA max_page_count=2; CREATE TABLE filler AS SELECT zeroblob(100000)")
    assert stopped.value.code == ExitCode.DISK_FULL
