"""Tests deadlock detection between cross-group transactions, and the choice of the transaction to end."""

from collections.abc import Collection, Mapping

import pytest

from engine.core.cross_group.driver import AbortReason
from engine.core.cross_group.step_replies import read_replies
from engine.core.cross_group.step_responses import blank_step_responses, encode_step_responses
from engine.core.outcomes import Outcome
from engine.service.recovery.deadlocks import (
    BLOCKER_REPORTS_MAX,
    DEADLOCK_CONFIRMATION_NS,
    HOPS_MAX,
    REPORT_TTL_NS_MIN,
    BlockerReport,
    DeadlockDetector,
    read_blocker_report,
    write_blocker_report,
)
from tests.support.core.protocol_rows import laid_out, row

X, Y, Z = (bytes([number]) * 16 for number in (0x11, 0x22, 0x33))
REFUSAL = AbortReason(Outcome.INSUFFICIENT_FUNDS, 1)


class Groups:
    """One group for each of the transactions X, Y and Z, which that group has prepared."""

    def __init__(self) -> None:
        self.now_ns = REPORT_TTL_NS_MIN
        self.detectors = {digest: DeadlockDetector(lambda: self.now_ns) for digest in (X, Y, Z)}

    def retry(
        self,
        waits: Mapping[bytes, list[bytes]],
        count: int,
        *,
        singles: Collection[bytes] = (),
        refused: Collection[bytes] = (),
    ) -> None:
        """Let each worker retry its transaction, which waits in the group of the first of its blockers."""
        for _ in range(count):
            self.now_ns += DEADLOCK_CONFIRMATION_NS // 4
            for digest, blockers in waits.items():
                report = self.detectors[blockers[0]].find_greatest_blocker(blockers)
                assert report is not None
                report = report._replace(refusal=REFUSAL if digest in refused else None)
                self.detectors[digest].record_blocker(digest, report, is_chain=digest not in singles)

    def list_victims(self) -> list[bytes]:
        return [digest for digest, detector in self.detectors.items() if detector.is_deadlock_victim(digest)]


@pytest.mark.parametrize(
    ("singles", "refused", "victim"),
    [([], [], Z), ([X, Y, Z], [], Z), ([Y, Z], [], X), ([X], [X], X), ([], [X, Y], Y)],
    ids=["chains", "single transfers", "a chain first", "a refusal before a chain", "two refusals"],
)
def test_deadlock_victim_is_chosen_by_priority_and_then_by_the_greatest_transaction_digest(
    singles: list[bytes], refused: list[bytes], victim: bytes
) -> None:
    groups = Groups()
    groups.retry({X: [Y], Y: [Z], Z: [X]}, 8, singles=singles, refused=refused)
    assert groups.list_victims() == [victim]
    assert groups.detectors[victim].find_refusal(victim) == (REFUSAL if refused else None)


def test_transaction_proven_to_fail_before_a_deadlock_is_confirmed_becomes_the_victim() -> None:
    groups, waits = Groups(), {X: [Y], Y: [X]}
    groups.retry(waits, 3)
    groups.retry(waits, 1, refused=[X])
    groups.retry(waits, 6)
    assert groups.list_victims() == [X]


def test_deadlock_probe_falls_back_to_the_digest_only_form_that_older_releases_understand() -> None:
    groups = Groups()
    groups.detectors[Y].record_blocker(Y, BlockerReport(X, 0, REFUSAL), is_chain=True)
    assert groups.detectors[Y].find_greatest_blocker([Y]) == BlockerReport(X, 1)


def test_transactions_that_wait_without_a_cycle_have_no_victim() -> None:
    groups = Groups()
    groups.retry({X: [Y], Y: [Z]}, 8, refused=[X, Y])
    assert not groups.list_victims()


def test_deadlock_victim_is_chosen_only_while_the_wait_cycle_persists_across_retries() -> None:
    groups = Groups()
    groups.retry({X: [Y], Y: [X]}, 3)
    assert not groups.list_victims()
    groups.retry({X: [Y], Y: [X]}, 4)
    assert groups.list_victims() == [Y]
    groups.now_ns += REPORT_TTL_NS_MIN + 1
    assert not groups.list_victims()


def test_stale_probe_of_a_finished_transaction_delays_deadlock_detection_by_bounded_hops() -> None:
    groups = Groups()
    groups.detectors[Y].record_blocker(Y, BlockerReport(Z, 0), is_chain=True)
    groups.retry({X: [Y], Y: [X]}, 7)
    assert not groups.list_victims()
    groups.retry({X: [Y], Y: [X]}, HOPS_MAX)
    assert groups.list_victims() == [Y]


def test_deadlock_detector_keeps_a_bounded_number_of_wait_for_reports() -> None:
    groups, report = Groups(), BlockerReport(Z, 0, REFUSAL)
    detector = groups.detectors[Y]
    for number in range(BLOCKER_REPORTS_MAX):
        detector.record_blocker(number.to_bytes(16, "big"), report, is_chain=True)
    detector.record_blocker(Y, report, is_chain=True)
    assert detector.find_refusal(Y) is None
    groups.now_ns += REPORT_TTL_NS_MIN + 1
    detector.record_blocker(Y, report, is_chain=True)
    assert detector.find_refusal(Y) == REFUSAL


@pytest.mark.parametrize("position", [0, 2**64 - 1])
@pytest.mark.parametrize("refusal", [None, REFUSAL])
def test_deadlock_probe_in_a_group_response_carries_a_refusal_only_if_it_is_proven(
    position: int, refusal: AbortReason | None
) -> None:
    def read_report() -> BlockerReport | None:
        (reply,) = read_replies(encode_step_responses(responses), [laid_out(row(), sides=((0, 1),))], 0)
        return read_blocker_report(reply)

    entries = (responses := blank_step_responses(1)).entries
    entries["reason"], entries["leg"], entries["position"] = *REFUSAL, position
    assert read_report() is None
    write_blocker_report(entries[0], BlockerReport(X, 3, refusal))
    assert read_report() == BlockerReport(X, 3, refusal)
