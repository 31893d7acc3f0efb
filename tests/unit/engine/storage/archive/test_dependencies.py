"""Tests which records a restore keeps if a survivor's log differs from the history that the other groups have seen.

In each history, group 0 pays and group 1 coordinates. A tail is applied only by the restore, so it can diverge.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import build_steps, encode_steps
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import RECORD_DTYPE, Flag, Kind
from engine.core.outcomes import Outcome
from engine.core.settings_change import AnnounceLedger, BecomeCluster
from engine.core.split.buckets import build_bucket_row
from engine.storage.archive.manifest import ArchiveManifest
from tests.support.storage.archives import CLUSTER, back_up
from tests.support.storage.histories import change_record, number_id, record_of
from tests.support.storage.payments import SECOND_NS, Payments
from tests.support.storage.recoveries import build_tail, select_ends

HOLD_S = 100


class History(Payments):
    """Groups with a first backup, after which one of them is lost."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        super().__init__(folder, stack)
        self.archive = folder / "archive"
        self.back_up()

    def back_up(self) -> None:
        self.first = back_up(self.archive, dict(enumerate(self.machines))).groups

    def build(self, number: int, kind: Kind, amount: int, **fields: int | bytes) -> PlannedTransaction:
        debit, credit = self.world.accounts[0][2], self.world.accounts[1][0]
        event = Event(number_id(number), kind, debit, credit, amount, ledger=1)._replace(**fields)
        return build_transaction(pack(event), TransactionPlan((LegGroups(0, 1),), 1))

    def encode(self, command: StepCommand) -> bytes:
        steps = build_steps([command], [self.time_ns if command.step is Step.HOLD else 0])
        rows, extra = steps.rows.tobytes(), encode_steps(steps)
        return encode_log_record(RecordKind.STEPS, rows, timestamp_ns=self.tick(), callers=[], extra=extra)

    def log(self, *commands: StepCommand) -> None:
        for command in commands:
            position = self.machines[command.group].head.next_position
            self.world.log(command.group, self.encode(command))
            assert self.machines[command.group].head.next_position > position, f"{command.step!r} was ignored"

    def log_rows(self, group: int, rows: bytes = b"") -> None:
        self.world.log(group, record_of(np.frombuffer(rows, RECORD_DTYPE), self.tick()))

    def hold(self) -> PlannedTransaction:
        hold = self.build(800, Kind.RESERVE, 40, timeout_or_version=HOLD_S)
        self.log(
            *(
                StepCommand(step, group, hold, (40,))
                for step, group in ((Step.RESERVE, 0), (Step.DECIDE, 1), (Step.HOLD, 0))
            )
        )
        self.back_up()
        return hold

    def count_kept(self, lost_group: int, *tail: bytes) -> tuple[int, int]:
        """Lose a group except for a tail, and return how many records since the backup groups 0 and 1 keep."""
        groups = list(back_up(self.archive, dict(enumerate(self.machines))).groups)
        groups[lost_group] = self.first[lost_group]
        tails = {lost_group: build_tail(tail, groups[lost_group].log_index)}
        ends = select_ends(self.archive, ArchiveManifest(CLUSTER, tuple(groups)), tails)
        return ends[0] - self.first[0].log_index, ends[1] - self.first[1].log_index


@pytest.fixture
def history(tmp_path: Path) -> Iterator[History]:
    with ExitStack() as stack:
        yield History(tmp_path, stack)


@pytest.mark.parametrize("is_released", [False, True])
def test_decision_in_a_tail_is_dropped_if_the_participant_has_released_its_prepare(
    history: History, is_released: bool
) -> None:
    payment = history.payment(5)
    history.log(StepCommand(Step.RESERVE, 0, payment), *[StepCommand(Step.RELEASE, 0, payment)] * is_released)
    kept = history.count_kept(1, history.encode(StepCommand(Step.DECIDE, 1, payment, (5,))))
    assert kept == ((2, 0) if is_released else (1, 1))


@pytest.mark.parametrize(("rescued", "kept"), [("same", 1), ("another id", 0), ("another digest", 0)])
def test_decision_needs_its_own_prepare_however_late_the_tail_ends(history: History, rescued: str, kept: int) -> None:
    payment = history.build(801, Kind.POST, 5)
    history.log(StepCommand(Step.RESERVE, 0, payment), StepCommand(Step.DECIDE, 1, payment, (5,)))
    prepared = history.build(801 + (rescued == "another id"), Kind.POST, 5, code=int(rescued == "another digest"))
    assert history.count_kept(0, history.encode(StepCommand(Step.RESERVE, 0, prepared))) == (1, kept)


def test_decision_is_dropped_if_the_rescued_prepare_has_reserved_less(history: History) -> None:
    balancing = history.build(801, Kind.POST, 45, flags=Flag.BALANCING_DEBIT)
    history.log(StepCommand(Step.RESERVE, 0, balancing), StepCommand(Step.DECIDE, 1, balancing, (45,)))
    spending = Event(number_id(802), Kind.POST, *history.world.accounts[0][2:4], 30, ledger=1)
    spent = record_of(np.frombuffer(pack(spending), RECORD_DTYPE), history.tick())
    prepare = history.encode(StepCommand(Step.RESERVE, 0, balancing))
    assert (history.count_kept(0, prepare), history.count_kept(0, spent, prepare)) == ((1, 1), (2, 0))


@pytest.mark.parametrize(("lost_group", "kept"), [(0, (0, 0)), (1, (1, 0))])
def test_refusal_in_a_tail_is_dropped_if_the_payment_was_posted(
    history: History, lost_group: int, kept: tuple[int, int]
) -> None:
    payment = history.payment(5)
    history.log(
        *(
            StepCommand(step, group, payment, (5,))
            for step, group in ((Step.RESERVE, 0), (Step.DECIDE, 1), (Step.COMMIT, 0))
        )
    )
    refusal = StepCommand(Step.ABORT, lost_group, payment, reason=Outcome.INSUFFICIENT_FUNDS)
    assert history.count_kept(lost_group, history.encode(refusal)) == kept


def test_commit_is_dropped_if_the_tail_has_returned_another_amount(history: History) -> None:
    hold = history.hold()
    part = history.build(801, Kind.COMMIT, 10, followed=hold.transaction_id, flags=Flag.KEEP_REST)
    last = history.build(802, Kind.COMMIT, 5, followed=hold.transaction_id)
    history.log(StepCommand(Step.RESERVE, 0, part), StepCommand(Step.RESERVE, 0, last))
    history.log(StepCommand(Step.DECIDE, 1, last, (5,)), StepCommand(Step.COMMIT, 0, last, (5,), (35,)))
    tail = (
        history.encode(StepCommand(Step.DECIDE, 1, part, (10,))),
        history.encode(StepCommand(Step.DECIDE, 1, last, (5,))),
    )
    assert (history.count_kept(1, tail[1]), history.count_kept(1, *tail)) == ((3, 1), (2, 1))


@pytest.mark.parametrize(("capture", "kept"), [("none", 1), ("open", 1), ("released", 3)])
def test_expiry_needs_its_coordinator_only_while_a_capture_is_open(history: History, capture: str, kept: int) -> None:
    hold = history.hold()
    commit = history.build(801, Kind.COMMIT, 10, followed=hold.transaction_id)
    history.log(
        *(
            StepCommand(step, 0, commit)
            for step in (Step.RESERVE, Step.RELEASE)[: ["none", "open", "released"].index(capture)]
        )
    )
    history.log(StepCommand(Step.EXPIRE, 0, hold, given_back=(40,)))
    expiring = record_of(np.empty(0, RECORD_DTYPE), history.time_ns + HOLD_S * SECOND_NS)
    assert history.count_kept(1) == (kept, 0)
    assert history.count_kept(1, expiring) == (kept + (capture == "open"), 1)


def test_expiry_that_overtook_a_capture_is_kept_if_the_capture_is_released_later(history: History) -> None:
    hold = history.hold()
    commit = history.build(801, Kind.COMMIT, 40, followed=hold.transaction_id)
    history.log(StepCommand(Step.RESERVE, 0, commit), StepCommand(Step.EXPIRE, 0, hold, given_back=(40,)))
    overruled = history.encode(StepCommand(Step.DECIDE, 1, commit, (40,)))
    history.log(StepCommand(Step.RELEASE, 0, commit))
    assert history.count_kept(1, overruled) == (3, 0)


def test_bucket_needs_the_split_and_the_update_that_it_copies(history: History) -> None:
    account = history.world.accounts[1][0]
    split, copy = (build_bucket_row(account, ledger=1, code=7, flags=0, version=version) for version in (1, 2))
    history.log_rows(1, split)
    history.log_rows(1, pack(Event(number_id(801), Kind.UPDATE_ACCOUNT, account, ledger=1, timeout_or_version=1)))
    history.log_rows(0, split)
    history.log_rows(0, copy)
    home_records = [entry.record for entry in history.world.logs[1][-2:]]
    assert [history.count_kept(1, *home_records[:count]) for count in range(3)] == [(0, 0), (1, 1), (2, 2)]


@pytest.mark.parametrize(("scale", "kept"), [(2, 1), (0, 0)])
def test_setting_in_a_tail_is_dropped_if_another_group_has_committed_another_value(
    history: History, scale: int, kept: int
) -> None:
    history.world.log(1, change_record(AnnounceLedger(77, "GBP", 2), history.tick()))
    assert history.count_kept(0, change_record(AnnounceLedger(77, "GBP", scale), history.tick())) == (kept, 1)


def test_restore_to_a_time_also_drops_a_decision_whose_prepare_has_a_later_time(history: History) -> None:
    payment, at_ns = history.payment(5), history.time_ns + 5 * SECOND_NS
    decision = history.encode(StepCommand(Step.DECIDE, 1, payment, (5,)))
    history.time_ns = at_ns
    history.log(StepCommand(Step.RESERVE, 0, payment))
    history.world.log(1, decision)
    manifest = back_up(history.archive, dict(enumerate(history.machines)))
    assert select_ends(history.archive, manifest, {}, at_ns) == {
        group.group: group.log_index for group in history.first
    }
    assert select_ends(history.archive, manifest, {}) == {group.group: group.log_index for group in manifest.groups}


def test_records_from_before_an_earlier_restore_are_never_dropped(history: History) -> None:
    history.log(StepCommand(Step.DECIDE, 1, history.payment(5), (5,)))
    assert history.count_kept(2) == (0, 0)
    for group in range(len(history.machines)):
        history.world.log(group, change_record(BecomeCluster("ab" * 16), history.tick()))
    history.back_up()
    history.log(StepCommand(Step.DECIDE, 1, history.payment(5), (5,)))
    assert history.count_kept(2) == (0, 0)
