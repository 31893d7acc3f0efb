"""The audit behind the Books page, which shows the results of `audit` and `reconcile`."""

import time
from collections import Counter
from collections.abc import Collection
from typing import Final, NamedTuple

from operations.common.cluster_reader import ClusterReader, merge_reservations
from operations.common.reconciliation import (
    GroupPairBalance,
    ReusedIdPair,
    find_accounting_problems,
    read_consistent_audit,
)
from postingengine.common.amounts import unsigned
from postingengine.v1.admin_service_pb2 import GroupAudit

REUSED_IDS_MAX: Final = 256
"""The number of reused ids at which a group cuts off its list."""
RESERVATIONS_MAX: Final = 20_000
"""The most open reservations that are added up in a cluster of several groups."""


class AuditReport(NamedTuple):
    """The audit and reconciliation results of the groups that responded."""

    at_ns: int
    """Time of the audit, in nanoseconds since 1970."""
    findings: list[str]
    """A message for each accounting problem."""
    missing: list[int]
    """The groups that could not be audited."""
    audits: list[GroupAudit]
    pairs: list[GroupPairBalance]
    reused: list[ReusedIdPair]
    reserved: Counter[tuple[int, int]] | None
    """The reserved minor units by group and ledger, or None if they could not be added up."""

    @property
    def is_reused_cut(self) -> bool:
        """Whether a group may have more reused ids than it has listed."""
        return len(self.reused) >= REUSED_IDS_MAX

    def restrict_to_ledgers(self, ledgers: Collection[int]) -> AuditReport:
        """Return a copy of the report that is restricted to the given ledgers."""
        audits = []
        for audit in self.audits:
            restricted_audit = GroupAudit(read_at=audit.read_at)
            restricted_audit.trial_balances.extend(
                balance for balance in audit.trial_balances if balance.ledger in ledgers
            )
            audits.append(restricted_audit)
        return self._replace(
            findings=["A check failed: ask an auditor of all ledgers for the details"] if self.findings else [],
            audits=audits,
            pairs=[balances for balances in self.pairs if balances.ledger in ledgers],
            reused=[pair for pair in self.reused if pair[0].transfer.ledger in ledgers],
        )


def build_audit_report(cluster: ClusterReader) -> AuditReport:
    """Audit and reconcile the cluster. Raises `EngineStopped` if no node responds."""
    snapshot = read_consistent_audit(cluster)
    pairs = snapshot.pairs
    return AuditReport(
        time.time_ns(),
        [str(problem) for problem in find_accounting_problems(cluster, snapshot, pairs)],
        sorted(snapshot.missing),
        snapshot.audits,
        pairs,
        snapshot.reused,
        _sum_reservations(cluster, snapshot.audits),
    )


def _sum_reservations(cluster: ClusterReader, audits: list[GroupAudit]) -> Counter[tuple[int, int]] | None:
    """Count each reservation once. The audits cannot do that, because every participating group reserves the amount."""
    reserved = Counter[tuple[int, int]]()
    for audit in audits:
        for balance in audit.trial_balances:
            reserved[audit.read_at.group, balance.ledger] = unsigned(balance.reservations_remaining)
    if len(groups := {group for group, _ in +reserved}) < 2:
        return reserved
    items = cluster.list_open(RESERVATIONS_MAX, groups, with_transactions=False)
    if items.more_follow or cluster.missing:
        return None
    reserved.clear()
    for reservation in merge_reservations(items.reservations):
        reserved[reservation.own.group, reservation.own.ledger] += unsigned(reservation.own.remaining)
    return reserved
