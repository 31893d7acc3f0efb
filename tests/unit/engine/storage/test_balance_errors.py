"""Tests that accounts which do not balance are never saved, and that a start rebuilds them from the journal."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from engine.core.checks.balance_sums import BalanceSums
from engine.core.formats.records import CREDITS_POSTED, DEBITS_RESERVED, RECORD_DTYPE, Kind
from engine.core.ledger_state import CHUNK_ROWS, LedgerState
from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots
from engine.exit_codes import BalancesDamaged, EngineStopped, ExitCode
from engine.storage.apply.block_replay import replay_span
from engine.storage.apply.state_machine import StateMachine
from engine.storage.balance_errors import ERRORS_MAX, read_balance_errors, record_balance_errors
from engine.storage.checkpoint import CHUNKS_SUMMED_PER_SAVE, Checkpoints
from engine.storage.folder import open_folder
from engine.storage.snapshot import install_snapshot, write_snapshot
from engine.storage.verify.verify import verify
from tests.support.storage.cold_history import MemoryObjects, move_history
from tests.support.storage.histories import (
    GENESIS_NS,
    IDENTITY,
    ROOMY,
    TINY,
    apply_all,
    change_record,
    make_records,
    number_id,
    opened,
    record_of,
    settings_record,
)

CUTOVER = change_record(MoveSlots(SlotCutover(0, 1, ((2048, 4095),))))
CHUNK_COUNT = 2 * CHUNKS_SUMMED_PER_SAVE + 1


def plant(ledger_state: LedgerState, row: int = 0, word: int = CREDITS_POSTED) -> None:
    ledger_state.tables.accounts[row, word] += np.uint64(100_000)


def create_many_accounts(machine: StateMachine) -> None:
    apply_all(machine, [settings_record()])
    for chunk in range(CHUNK_COUNT):
        rows = np.zeros(CHUNK_ROWS, RECORD_DTYPE)
        rows["id"] = [number_id(1 + chunk * CHUNK_ROWS + row) for row in range(CHUNK_ROWS)]
        rows["kind"], rows["ledger"] = Kind.CREATE_ACCOUNT, 1
        apply_all(machine, [record_of(rows, GENESIS_NS)])


@contextmanager
def as_earlier_release() -> Iterator[None]:
    with mock.patch.object(BalanceSums, "require_even"):
        yield


@pytest.mark.parametrize("word", [CREDITS_POSTED, DEBITS_RESERVED + 1])
def test_wrong_balance_is_not_saved_and_is_gone_after_a_restart(tmp_path: Path, word: int) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(1, 20))
        machine.save()
        expected = machine.ledger_state.account_rows().copy()
        plant(machine.ledger_state, word=word)
        with pytest.raises(BalancesDamaged):
            machine.checkpoint()
    with opened(tmp_path, ROOMY) as machine:
        assert np.array_equal(machine.ledger_state.account_rows(), expected)


def test_checkpoint_checks_the_chunks_that_it_writes_against_the_sums_of_the_others(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        create_many_accounts(machine)
        payment = np.zeros(1, RECORD_DTYPE)
        payment["id"], payment["debit"], payment["credit"] = map(number_id, (1 << 40, 1, CHUNK_ROWS + 1))
        payment["kind"], payment["ledger"], payment["amount_low"] = Kind.POST, 1, 7
        apply_all(machine, [record_of(payment, GENESIS_NS)])
        machine.close()
    with opened(tmp_path, ROOMY) as machine, mock.patch.object(Checkpoints, "check_balances"):
        payment["id"], payment["credit"] = number_id(1 << 41), number_id(2)
        apply_all(machine, [record_of(payment, GENESIS_NS)])
        plant(machine.ledger_state)
        manifest = Checkpoints(machine.store).manifest
        with pytest.raises(BalancesDamaged, match="are -100000 posted and 0 reserved"):
            machine.checkpoint()
        assert Checkpoints(machine.store).manifest == manifest


def test_saves_find_an_error_in_an_account_that_no_record_changes(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        create_many_accounts(machine)
        machine.checkpoint()
        plant(machine.ledger_state, CHUNK_COUNT * CHUNK_ROWS - 1)
        with pytest.raises(BalancesDamaged):
            list(map(StateMachine.save, [machine] * 3))


def test_cutover_does_not_move_a_wrong_balance(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(1, 5))
        plant(machine.ledger_state)
        with pytest.raises(BalancesDamaged):
            apply_all(machine, [CUTOVER])


@pytest.mark.parametrize("last_records", [[], [CUTOVER]], ids=["one group", "after a cutover"])
def test_wrong_checkpoint_is_rebuilt_by_its_replica_and_by_the_receiver_of_its_snapshot(
    tmp_path: Path, last_records: list[bytes]
) -> None:
    sender, receiver, snapshot = tmp_path / "sender", tmp_path / "receiver", tmp_path / "snapshot"
    with as_earlier_release(), opened(sender, ROOMY) as machine:
        apply_all(machine, [*make_records(2, 20), *last_records])
        expected = machine.ledger_state.account_rows().copy()
        plant(machine.ledger_state)
        machine.checkpoint()
        write_snapshot(machine.store, IDENTITY, snapshot)
    with open_folder(receiver, IDENTITY) as folder:
        install_snapshot(snapshot, folder, IDENTITY)
    for path in (sender, receiver):
        for _ in range(2):
            with opened(path, ROOMY) as machine:
                assert np.array_equal(machine.ledger_state.account_rows(), expected)
                machine.close()
        (error,) = read_balance_errors(path)
        assert "are -100000 posted" in error
        verify(path, outcomes=False)


def test_wrong_checkpoint_is_rebuilt_from_cold_history(tmp_path: Path) -> None:
    limits = TINY._replace(cold_storage=MemoryObjects().connect())
    with as_earlier_release(), opened(tmp_path, limits) as machine:
        apply_all(machine, make_records(1, 30))
        expected = machine.ledger_state.account_rows().copy()
        plant(machine.ledger_state)
        move_history(machine)
        assert machine.store.cold.hot_start.position
    with opened(tmp_path, limits) as machine:
        assert np.array_equal(machine.ledger_state.account_rows(), expected)
    assert len(read_balance_errors(tmp_path)) == 1


def test_start_fails_for_good_if_the_whole_journal_does_not_balance(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(3, 10))
        machine.checkpoint()
        apply_all(machine, make_records(4, 5)[2:])
        machine.save()

    def replay_wrongly(ledger_state, span):
        replay_span(ledger_state, span)
        plant(ledger_state)

    with (
        mock.patch("engine.storage.recovery.replay_span", replay_wrongly),
        pytest.raises(EngineStopped, match="even after a replay of the whole journal") as stopped,
        opened(tmp_path, ROOMY),
    ):
        pass
    assert stopped.value.code == ExitCode.DATA_DAMAGED
    assert len(read_balance_errors(tmp_path)) == 2


def test_replica_stays_down_if_errors_keep_recurring(tmp_path: Path) -> None:
    codes = []
    for _ in range(ERRORS_MAX + 1):
        with pytest.raises(EngineStopped) as stopped, record_balance_errors(tmp_path):
            raise BalancesDamaged("in ledger 1")
        codes.append(stopped.value.code)
    assert codes == [ExitCode.BALANCES_DAMAGED] * (ERRORS_MAX - 1) + [ExitCode.DATA_DAMAGED] * 2
    assert len(read_balance_errors(tmp_path)) == ERRORS_MAX
