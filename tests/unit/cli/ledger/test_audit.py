"""Tests the conditions under which `posting-engine audit` reports the ledger as unbalanced."""

import json

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.service.reading.audit import trial_balance_message
from engine.storage.sums.audit import TrialBalance
from operations.common.trial_balance import require_balanced
from operations.common.values import format_amount
from postingengine.common.amounts import int128
from postingengine.v1.admin_service_pb2 import AuditedBucket, AuditResponse, GroupAudit, LedgerTrialBalance
from postingengine.v1.types_pb2 import Uint128
from tests.support.cli.scripted_admin import described, leader, run


def sums(debits: int, credits: int) -> LedgerTrialBalance:
    return LedgerTrialBalance(ledger=1, debits_posted=Uint128(low=debits), credits_posted=Uint128(low=credits))


def test_audit_passes_for_a_group_without_accounts() -> None:
    require_balanced([GroupAudit(balanced=True), GroupAudit(balanced=True, trial_balances=[sums(5, 5)])])


@pytest.mark.parametrize(
    "group",
    [
        GroupAudit(balanced=False, trial_balances=[sums(5, 5)]),
        GroupAudit(balanced=False),
        GroupAudit(balanced=True, trial_balances=[sums(5, 5), sums(5, 6)]),
    ],
)
def test_audit_fails_if_a_group_reports_imbalance_or_its_sums_differ(group: GroupAudit) -> None:
    with pytest.raises(EngineStopped, match="is not balanced") as stopped:
        require_balanced([group])
    assert stopped.value.code == ExitCode.CHECK_FAILED


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("total", [(1 << 128) - 1, 1 << 128, 5 * (1 << 128) + 7, (1 << 191) + 1])
def test_audit_prints_sums_beyond_128_bits_exactly(total: int) -> None:
    """Four accounts of 2^126 each are enough to pass 128 bits."""
    balance = TrialBalance(1, 4, total, total, total - 1, total - 1)
    group = GroupAudit(balanced=True, trial_balances=[trial_balance_message(balance, total - 1)])
    asked = {"Audit": AuditResponse(groups=[group]), "DescribeCluster": described(leader(0))}
    printed, code = run("audit", asked)
    assert code == ExitCode.OK
    assert [format_amount(total, 2)] * 2 == printed.splitlines()[1].split()[3:5]
    (ledger,) = json.loads(run("audit", asked, "--json")[0])[0]["ledgers"]
    assert (ledger["debits_posted"], ledger["credits_reserved"]) == (total, total - 1)


def test_audit_detects_sums_that_differ_only_above_128_bits() -> None:
    uneven = trial_balance_message(TrialBalance(1, 4, 1 << 128, 0, 0, 0), 0)
    with pytest.raises(EngineStopped, match="is not balanced"):
        require_balanced([GroupAudit(balanced=True, trial_balances=[uneven])])


def test_equal_audit_sums_beyond_128_bits_stay_equal_for_clients_that_read_only_the_low_128_bits() -> None:
    """They read the lower 128 bits alone."""
    sums = trial_balance_message(TrialBalance(1, 4, 5 << 128, 5 << 128, 0, 0), 0)
    assert sums.debits_posted == sums.credits_posted == Uint128()


def test_unenforced_overdrafts_are_listed_without_failing_the_audit() -> None:
    ledger = LedgerTrialBalance(ledger=1, unenforced_overdrafts=3, unenforced_overdraft_accounts=[b"\xab" * 16])
    audits = AuditResponse(groups=[GroupAudit(balanced=True, trial_balances=[ledger])])
    printed, code = run("audit", {"Audit": audits, "DescribeCluster": described(leader(0))})
    assert code == ExitCode.OK
    assert printed.splitlines()[-2:] == ["  abababab-abab-abab-abab-abababababab in EUR", "  and 2 more in EUR"]


@pytest.mark.parametrize(
    ("other_bucket", "expected_code"),
    [
        (AuditedBucket(account=b"a" * 16, balance=int128(30)), ExitCode.OK),
        (AuditedBucket(account=b"a" * 16, balance=int128(130)), ExitCode.CHECK_FAILED),
        (AuditedBucket(account=b"a" * 16, balance=int128(30), has_reservations=True), ExitCode.CHECK_FAILED),
    ],
    ids=["empty", "balance", "reservation"],
)
def test_audit_fails_if_a_closed_split_account_still_holds_money(
    other_bucket: AuditedBucket, expected_code: ExitCode
) -> None:
    response = AuditResponse()
    for number, bucket in enumerate((AuditedBucket(account=b"a" * 16, closed=True, balance=int128(-30)), other_bucket)):
        group = response.groups.add(read_at={"group": number}, balanced=True)
        group.trial_balances.add(ledger=1, buckets=[bucket])
    assert run("audit", {"Audit": response, "DescribeCluster": described(leader(0), leader(1))})[1] == expected_code
