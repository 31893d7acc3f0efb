"""Tests that the state machine decides id claims as the model does, and keeps them through crashes and copies."""

from pathlib import Path

import numpy as np
import pytest

from engine.core.cross_group.id_claims import ClaimResults, build_claims
from engine.core.formats.log_record import CLAIMS_VERSION, RecordKind, encode_log_record
from engine.core.formats.records import AMOUNT, CREDIT, DEBIT, ID, LAST_WORD, LEDGER, LINKED_BIT, Kind, Words
from engine.core.model.model import Model
from engine.storage.apply.state_machine import StateMachine
from engine.storage.ids.entries import EntryFamily
from engine.storage.verify.verify import verify
from tests.support.storage.histories import GENESIS_NS, make_records, opened

IDS = 1500


def random_claims(rng: np.random.Generator, ids: np.ndarray) -> bytes:
    """Return claims for these ids, each for one of four different transfers."""
    transfers = np.zeros((len(ids), 16), np.uint64)
    transfers[:, 0], transfers[:, [2, 6]] = ids, rng.integers(1, 3, (len(ids), 2))
    return build_claims(transfers).tobytes()


def apply_claims(machine: StateMachine, payload: bytes) -> ClaimResults:
    record = encode_log_record(
        RecordKind.CLAIMS, b"", timestamp_ns=GENESIS_NS, callers=[], extra=payload, version=CLAIMS_VERSION
    )
    results = machine.apply(machine.applied_index + 1, 1, record)
    assert isinstance(results, ClaimResults)
    return results


def check_claims(machine: StateMachine, model: Model, payload: bytes) -> None:
    assert apply_claims(machine, payload).conflicts.tolist() == model.apply_claims(payload)[1]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", [1, 2])
def test_first_registration_of_a_transfer_id_still_wins_after_crashes_and_in_a_journal_copy(
    tmp_path: Path, seed: int
) -> None:
    rng, model, other_records = np.random.default_rng(seed), Model(0), iter(make_records(seed, 60))
    for _ in range(6):
        with opened(tmp_path / "source") as machine:
            for number in range(20):
                if number % 7 == 0:  # Several blocks of claims follow each other at the same journal position.
                    machine.apply(machine.applied_index + 1, 1, next(other_records))
                check_claims(machine, model, random_claims(rng, rng.integers(1, IDS, rng.integers(1, 25))))
                machine.save()
    with opened(tmp_path / "source") as machine, opened(tmp_path / "copy") as copy:
        assert any(run.level for run in machine.loader.ids.stored_runs.runs[EntryFamily.CLAIMS])
        copy.replay_blocks(bytes(data) for _, data in machine.store.journal.raw_blocks_after(0, 0))
        check_claims(copy, model, random_claims(rng, np.arange(1, IDS)))
    assert verify(tmp_path / "source").outcomes_judged


def test_claim_is_doubted_only_if_the_rows_under_its_id_belong_to_another_chain(tmp_path: Path) -> None:
    transfers = np.zeros((4, 16), np.uint64)
    transfers[:, ID], transfers[:, [DEBIT, CREDIT, AMOUNT, LEDGER, LAST_WORD]] = (
        range(1, 5),
        (1, 2, 5, 1, Kind.POST << 16),
    )
    transfers[1, LAST_WORD] |= LINKED_BIT
    single, chain, changed = transfers[:1], transfers[1:3], transfers[3:].copy()
    changed[0, AMOUNT] += 1
    with opened(tmp_path) as machine:
        machine.apply(1, 1, next(iter(make_records(1, 1))))
        record = encode_log_record(RecordKind.EVENTS, transfers.tobytes(), timestamp_ns=GENESIS_NS, callers=[])
        machine.apply(2, 1, record)

        def list_doubted(claimed: Words) -> list[int]:
            results = apply_claims(machine, build_claims(claimed).tobytes())
            assert not results.is_first.any()
            return results.stored_indexes.tolist()

        assert list_doubted(single) == list_doubted(chain) == []
        assert list_doubted(changed) == list_doubted(chain[1:]) == [0]
        assert list_doubted(np.concatenate((chain[:1], transfers[3:]))) == [0, 1]
