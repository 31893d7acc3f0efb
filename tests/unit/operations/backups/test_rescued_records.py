"""Tests which decisions `restore` and `promote` keep if their prepares were among a lost group's last records.

In each history, group 0 pays group 1 and then loses its majority. Its records after the first backup are rescued as
a tail, unless the history says that they are lost.
"""

import csv
from contextlib import ExitStack
from unittest.mock import Mock

import numpy as np
import pytest
from click.testing import CliRunner

from cli.backups.restore import restore as restore_command
from cli.main import posting_engine
from engine.config import load_config
from engine.core.cross_group.states import Step, StepCommand
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import RECORD_DTYPE, Kind
from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots
from engine.exit_codes import EngineStopped, ExitCode
from engine.service.backups import restore
from engine.storage.archive import books, restore_limits
from engine.storage.archive.rebuild import read_store_progress
from engine.storage.archive.tail import TailRecord
from engine.storage.archive.writer import open_archive
from engine.storage.folder import FolderIdentity, open_folder
from operations.backups.new_cluster import TIMES_APART_WARNING, restore_cluster
from operations.common.cluster_file import ClusterShape
from operations.common.values import format_timestamp, id_text
from tests.support.core.run_requests import Run, build_request, encode_run_record
from tests.support.storage.archives import CLUSTER, PART_BYTES, add_all, back_up
from tests.support.storage.histories import ROOMY, change_record, number_id, record_of
from tests.support.storage.payments import SECOND_NS, Payments

pytestmark = [pytest.mark.long, pytest.mark.money]


def run(*arguments):
    result = CliRunner().invoke(posting_engine, list(map(str, arguments)), standalone_mode=False)
    if result.exception is not None:
        raise result.exception
    return result.output


def prepare(payments, transactions, time_ns):
    request = build_request(Run(Step.RESERVE, 0, 1, [transaction.rows for transaction in transactions]))
    return payments.world.log(0, encode_run_record(request, time_ns))


def decide(payments, transaction, prepared):
    decided = payments.log_runs(1, Run(Step.DECIDE, 0, 1, [transaction.rows], prepared.first_timestamp_ns))
    assert not len(decided.skipped)


def end_with_several_rows(payments):
    payments.reserve_and_decide(payments.payment(1), payments.payment(2))


def end_with_an_expiry_before_the_prepare(payments):
    debit, credit = payments.world.accounts[0][:2]
    reservation = Event(number_id(900), Kind.RESERVE, debit, credit, 1, ledger=1, timeout_or_version=1)
    payments.world.log(0, record_of(np.frombuffer(pack(reservation), RECORD_DTYPE), payments.tick()))
    time_ns, payment = payments.tick(), payments.payment(1)
    prepared = prepare(payments, [payment], time_ns)
    assert prepared.first_timestamp_ns == time_ns + 1, "the expiry must take the record's first row"
    decide(payments, payment, prepared)


def end_with_an_earlier_timestamp(payments):
    time_ns, payment = payments.tick(), payments.payment(1)
    prepare(payments, [payments.payment(2)], time_ns)
    decide(payments, payment, prepare(payments, [payment], time_ns - SECOND_NS // 2))


def lose_a_prepare_just_after_replayed_rows(payments):
    """Log a prepare whose time is among the times that the previous record's rows would have had. Return 1."""
    retried, payment = [payments.payment(1) for _ in range(3)], payments.payment(2)
    prepare(payments, retried, payments.tick())
    assert len(prepare(payments, retried, payments.tick()).skipped) == len(retried)
    decide(payments, payment, prepare(payments, [payment], payments.time_ns))
    return 1


def build_archive(root, history, *, is_coordinator_lost=False):
    """Create an archive and a standby, and return group 1's log index before and after the history's decision.

    `history` may return the number of records that group 0 has lost.
    """
    with ExitStack() as stack:
        payments = Payments(root / "primary", stack)
        machines = dict(enumerate(payments.machines))
        for group in machines:
            payments.world.log(group, record_of(np.empty(0, RECORD_DTYPE), payments.tick()))
        first_indexes = [group.log_index for group in back_up(root / "archive", machines).groups]
        run("standby", root / "archive", "--to", root / "standby", "--replicas", 1)
        lost_count = history(payments) or 0
        payments.world.log(2, record_of(np.empty(0, RECORD_DTYPE), payments.tick()))
        logs = [[entry.record for entry in log] for log in payments.world.logs]
        del logs[0][len(logs[0]) - lost_count :]
        tails = {
            group: [TailRecord(index, 1, record) for index, record in enumerate(logs[group], 1)][first_indexes[group] :]
            for group in ((0, 1) if is_coordinator_lost else (0,))
        }
        with open_archive(root / "archive", CLUSTER, PART_BYTES) as writer:
            add_all(writer, {group: machine for group, machine in machines.items() if group not in tails})
            writer.commit(tails)
    return first_indexes[1], len(logs[1])


def recover(root, command):
    """Run a recovery command, and return its output and the last log index that group 1 has kept."""
    folder = root / ("restored" if command == "restore" else "standby")
    if command == "restore":
        output = run("restore", root / "archive", "--to", folder, "--replicas", 1)
    else:
        output = run("promote", "--folder", folder, "--yes", *(["--new-plan", root / "plan"] * (command == "plan")))
    identity = FolderIdentity(load_config(folder / "cluster.yml").cluster_id, 1, "a")
    with open_folder(folder / "group-1" / "a", identity) as data_folder:
        return output, read_store_progress(data_folder, 1, ROOMY).head.log_index - 1  # The new cluster id takes one.


@pytest.mark.parametrize(
    ("history", "command"),
    [
        *((end_with_several_rows, command) for command in ("restore", "promote", "plan")),
        *((end_with_an_earlier_timestamp, command) for command in ("restore", "promote", "plan")),
        *((end_with_an_expiry_before_the_prepare, command) for command in ("restore", "promote", "plan")),
    ],
)
def test_recovery_keeps_a_decision_whose_prepare_was_rescued(tmp_path, history, command):
    _, decided_index = build_archive(tmp_path, history)
    output, last_index = recover(tmp_path, command)
    assert last_index == decided_index and "leaves out" not in output


@pytest.mark.parametrize("command", ["restore", "promote", "plan"])
@pytest.mark.parametrize("is_coordinator_lost", [False, True])
def test_recovery_drops_and_reports_a_decision_whose_prepare_was_lost(tmp_path, command, is_coordinator_lost):
    history = lose_a_prepare_just_after_replayed_rows
    earlier_index, _ = build_archive(tmp_path, history, is_coordinator_lost=is_coordinator_lost)
    output, last_index = recover(tmp_path, command)
    assert last_index == earlier_index and output.count("leaves out") == 1
    assert f"Group 1 leaves out log indexes {last_index + 1} to {last_index + 1} (records: 1, rows: 1)" in output
    (report,) = tmp_path.glob("*/left-out.csv")
    (row,) = csv.DictReader(report.read_text().splitlines())
    assert (row["group"], row["id"], row["amount"], row["outcome"]) == ("1", id_text(number_id(5)), "2", "POSTED")


def test_repeated_promotion_still_drops_a_decision_whose_prepare_was_lost(tmp_path, monkeypatch):
    earlier_index, _ = build_archive(tmp_path, lose_a_prepare_just_after_replayed_rows)
    with monkeypatch.context() as patch, pytest.raises(EngineStopped, match="interrupted"):
        patch.setattr(restore, "create_logs", Mock(side_effect=EngineStopped(ExitCode.FAILED, "interrupted")))
        recover(tmp_path, "promote")
    assert recover(tmp_path, "promote")[1] == earlier_index


def overrule_a_decision(payments):
    """Release a prepare in group 0, although group 1's rescued log posts it."""
    payment = payments.payment(2)
    decide(payments, payment, prepare(payments, [payment], payments.tick()))
    payments.log_step(StepCommand(Step.RELEASE, 0, payment))


@pytest.mark.parametrize("command", ["restore", "promote", "plan"])
def test_recovery_drops_a_rescued_decision_that_was_overruled(tmp_path, command):
    earlier_index, _ = build_archive(tmp_path, overrule_a_decision, is_coordinator_lost=True)
    assert recover(tmp_path, command)[1] == earlier_index


def unbalance_a_ledger(ledger_state, summarize=books.summarize_group):
    totals = summarize(ledger_state)
    return totals._replace(ledgers=tuple(ledger._replace(debits_reserved=-1) for ledger in totals.ledgers))


@pytest.mark.parametrize("command", ["restore", "promote", "plan"])
@pytest.mark.parametrize(
    ("module", "name", "fault", "problem"),
    [
        (restore_limits, "match_steps", lambda _: (), "the transit accounts of groups 0 and 1 differ by -2"),
        (books, "summarize_group", unbalance_a_ledger, "in ledger 1 of group 0, debits minus credits"),
    ],
    ids=["transit", "ledger"],
)
def test_recovery_creates_no_cluster_if_the_books_do_not_balance(
    tmp_path, monkeypatch, command, module, name, fault, problem
):
    build_archive(tmp_path, overrule_a_decision, is_coordinator_lost=True)
    monkeypatch.setattr(module, name, fault)
    with pytest.raises(EngineStopped, match=problem) as error:
        recover(tmp_path, command)
    assert error.value.code is ExitCode.CHECK_FAILED and not (tmp_path / "restored").exists()
    assert load_config(tmp_path / "standby" / "cluster.yml").standby and not list(tmp_path.glob("standby/*/a/log"))


def test_restore_writes_unbalanced_books_on_request_and_still_fails(tmp_path, monkeypatch) -> None:
    build_archive(tmp_path, overrule_a_decision, is_coordinator_lost=True)
    monkeypatch.setattr(restore_limits, "match_steps", lambda _: ())
    arguments = [str(tmp_path / "archive"), "--to", str(tmp_path / "restored"), "--replicas", "1", "--unbalanced"]
    with pytest.raises(EngineStopped, match=r"was written, but .* groups 0 and 1 differ by -2") as error:
        restore_command.main(arguments, standalone_mode=False)
    assert error.value.code is ExitCode.CHECK_FAILED
    assert len(load_config(tmp_path / "restored" / "cluster.yml").groups) == 3


def pay_a_year_ahead(payments):
    """Let group 1 decide a payment by a clock that is a year ahead of the other groups' clocks."""
    payment = payments.payment(2)
    prepared, time_ns = prepare(payments, [payment], payments.tick()), payments.time_ns
    payments.time_ns += 365 * 86_400 * SECOND_NS
    decide(payments, payment, prepared)
    payments.time_ns = time_ns


@pytest.mark.parametrize("command", ["restore", "promote", "plan"])
def test_recovery_of_a_complete_backup_keeps_the_records_of_a_group_that_is_ahead(tmp_path, command):
    with ExitStack() as stack:
        payments = Payments(tmp_path / "primary", stack)
        back_up(tmp_path / "archive", dict(enumerate(payments.machines)))
        run("standby", tmp_path / "archive", "--to", tmp_path / "standby", "--replicas", 1)
        pay_a_year_ahead(payments)
        manifest = back_up(tmp_path / "archive", dict(enumerate(payments.machines)))
    assert recover(tmp_path, command)[1] == manifest.groups[1].log_index


@pytest.mark.parametrize("is_ahead", [False, True])
def test_restore_to_a_time_needs_an_override_if_a_group_is_ahead(tmp_path, is_ahead):
    with ExitStack() as stack:
        payments = Payments(tmp_path / "primary", stack)
        if is_ahead:
            pay_a_year_ahead(payments)
        manifest = back_up(tmp_path / "archive", dict(enumerate(payments.machines)))
    if is_ahead:
        at = format_timestamp(manifest.last_ns)
        arguments = "restore", tmp_path / "archive", "--to", tmp_path / "refused", "--at", at
        assert "pass --times-apart" in str(CliRunner().invoke(posting_engine, [*map(str, arguments)]).exception)
        assert not (tmp_path / "refused").exists()
        run(*arguments, "--times-apart")
    messages, shape = [], ClusterShape(0, 1, 1, None)
    restore_cluster(tmp_path / "archive", tmp_path / "restored", manifest.last_ns, shape, messages.append, plain=False)
    assert (TIMES_APART_WARNING in messages) == is_ahead


def test_standby_gains_a_group_whose_source_is_ahead_and_is_promoted_with_it(tmp_path):
    with ExitStack() as stack:
        payments = Payments(tmp_path / "primary", stack)
        machines = dict(enumerate(payments.machines))
        back_up(tmp_path / "archive", machines)
        run("standby", tmp_path / "archive", "--to", tmp_path / "standby", "--replicas", 1)
        pay_a_year_ahead(payments)
        for group in machines:
            payments.world.log(group, change_record(MoveSlots(SlotCutover(1, 3, ((1366, 1999),))), payments.tick()))
        with open_archive(tmp_path / "archive", CLUSTER, PART_BYTES) as writer:
            add_all(writer, machines)
            list(writer.seed_new_groups())
            manifest = writer.commit()
    run("standby", tmp_path / "archive", "--to", tmp_path / "standby")
    output, last_index = recover(tmp_path, "promote")
    assert last_index == manifest.groups[1].log_index and "Group 3 has its records" in output


@pytest.mark.parametrize("command", ["promote", "plan"])
def test_promotion_rolls_back_a_standby_that_has_applied_a_decision_whose_prepare_is_lost(tmp_path, command):
    with ExitStack() as stack:
        payments = Payments(tmp_path / "primary", stack)
        machines = dict(enumerate(payments.machines))
        earlier_index = machines[1].applied_index
        payments.log_step(StepCommand(Step.DECIDE, 1, payments.payment(2), (2,)))
        for group in (1, 0, 2):
            payments.world.log(group, record_of(np.empty(0, RECORD_DTYPE), payments.tick()))
        back_up(tmp_path / "archive", machines)
    run("standby", tmp_path / "archive", "--to", tmp_path / "standby", "--replicas", 1)
    assert recover(tmp_path, command)[1] == earlier_index
