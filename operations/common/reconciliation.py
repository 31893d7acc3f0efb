"""Checks that the groups' ledgers agree with each other."""

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from engine.core.formats import records
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cluster_reader import ClusterReader
from operations.common.connection import require_complete
from operations.common.trial_balance import require_balanced
from operations.common.values import id_text
from postingengine.common.amounts import signed, unsigned
from postingengine.v1.admin_service_pb2 import GroupAudit, OpenChain, OpenLeg, ReusedId, UnreachableGroup
from postingengine.v1.transfer_pb2 import ChainState, StoredTransfer, TransferKind

MONEY_MOVING_KINDS = frozenset(
    {TransferKind.TRANSFER_KIND_POST, TransferKind.TRANSFER_KIND_COMMIT, TransferKind.TRANSFER_KIND_REVERSE}
)
SHARE_PREFIX: Final = b"\xff" * 8 + b"\x02\x00"
"""Id prefix of share accounts, the internal accounts through which money moves between the buckets of a split account.

The value is duplicated from `engine.core.split.buckets`, because importing that module loads the compiled kernels,
which is slow.
"""
GroupPairKey = tuple[int, int, int]
"""Identifies the transit balance between two groups in one ledger: (lower group number, higher group number,
ledger).
"""


class GroupPairBalance(NamedTuple):
    """The comparison of what two groups owe each other in one ledger, according to their transit accounts, in minor
    units.
    """

    groups: tuple[int, int]
    ledger: int
    lower: int | None
    """The balance of the lower-numbered group's transit account for the other group (credits minus debits), or None if
    the group did not respond.
    """
    higher: int | None
    on_its_way: int | None
    """The amount that unfinished cross-group transactions will still add to the two transit balances.

    It counts transactions that are posted but not yet finished in both groups. None if a group or a coordinator did not
    respond.
    """
    undecided: int | None
    """Number of open transactions that the coordinator has not posted, and that have therefore moved no money.

    None if a group or a coordinator did not respond.
    """
    moves: int | None = 0
    """Number of open transactions, decided or not, that move money between the buckets of a split account.

    None if a group did not respond.
    """
    unknown: int = 0
    """Number of open transactions whose coordinator did not report a decision."""
    unexplained: int | None = 0
    """The mismatch between the two transit balances that open transactions do not explain. Non-zero means lost or
    duplicated money.

    None if a balance or a decision is unknown.
    """

    @property
    def difference(self) -> int | None:
        """The sum of the two groups' transit balances, which is 0 if they agree, or None if either is unknown."""
        return None if self.lower is None or self.higher is None else records.to_signed(self.lower + self.higher)


class _OpenTransactionTotals:
    """Totals of the open cross-group transactions between two groups."""

    def __init__(self) -> None:
        self.on_its_way = self.undecided = self.moves = self.unknown = 0

    def add(self, transaction: OpenChain, amount: int) -> None:
        self.moves += is_bucket_move(transaction)
        if transaction.state == ChainState.CHAIN_STATE_POSTED:
            self.on_its_way += amount
        elif transaction.state == ChainState.CHAIN_STATE_UNSPECIFIED:
            self.unknown += 1
        else:
            self.undecided += 1


def reconcile_pairs(
    audits: Iterable[GroupAudit], open_transactions: Iterable[OpenChain], missing: Collection[int] = ()
) -> list[GroupPairBalance]:
    """Reconcile the transit balances of every pair of groups.

    `open_transactions` includes each coordinator's decision. `missing` lists the groups that did not respond.
    """
    balances: dict[GroupPairKey, dict[int, int]] = defaultdict(dict)
    totals: dict[GroupPairKey, _OpenTransactionTotals] = defaultdict(_OpenTransactionTotals)
    for audit in audits:
        group = audit.read_at.group
        for transit in audit.transit_balances:
            balances[_pair_key(group, transit.peer_group, transit.ledger)][group] = signed(transit.balance)
    for transaction in open_transactions:
        for pair, amount in _transit_changes(transaction).items():
            totals[pair].add(transaction, amount)
    return [
        _reconcile_pair(pair, balances[pair], totals[pair], missing) for pair in sorted(balances.keys() | totals.keys())
    ]


def _reconcile_pair(
    pair: GroupPairKey, balances: Mapping[int, int], totals: _OpenTransactionTotals, missing: Collection[int]
) -> GroupPairBalance:
    low, high, ledger = pair
    lower, higher = (None if group in missing else balances.get(group, 0) for group in (low, high))
    if lower is None or higher is None:
        # Transactions that are open only in the unresponsive group are unknown.
        return GroupPairBalance((low, high), ledger, lower, higher, None, None, None, totals.unknown, None)
    unexplained_amount: int | None = records.to_signed(lower + higher + totals.on_its_way)
    in_flight: int | None = totals.on_its_way
    undecided_count: int | None = totals.undecided
    if totals.unknown:
        in_flight, undecided_count, unexplained_amount = None, None, None if unexplained_amount else 0
    return GroupPairBalance(
        (low, high), ledger, lower, higher, in_flight, undecided_count, totals.moves, totals.unknown, unexplained_amount
    )


def is_bucket_move(transaction: OpenChain) -> bool:
    """Return whether a transaction is an internal move between the buckets of a split account."""
    return all(_is_share(leg.debit_account) and _is_share(leg.credit_account) for leg in transaction.legs)


def _is_share(account: bytes) -> bool:
    return account.startswith(SHARE_PREFIX)


def _transit_changes(transaction: OpenChain) -> Mapping[GroupPairKey, int]:
    """Return how much an open cross-group transaction will add to the transit balances of the group that reported it,
    by group pair and ledger.
    """
    changes: dict[GroupPairKey, int] = defaultdict(int)
    for leg in transaction.legs:
        debit_group, credit_group = _direction(leg)
        if (
            debit_group != credit_group
            and transaction.group in (debit_group, credit_group)
            and leg.kind in MONEY_MOVING_KINDS
        ):
            amount = unsigned(leg.amount)
            changes[_pair_key(debit_group, credit_group, leg.ledger)] += (
                amount if transaction.group == debit_group else -amount
            )
    return changes


def _direction(leg: OpenLeg) -> tuple[int, int]:
    """Return the group that a transfer debits and the group that it credits.

    They are swapped for a reversal, which stores its accounts in the original transfer's order.
    """
    if leg.kind == TransferKind.TRANSFER_KIND_REVERSE:
        return leg.credit_group, leg.debit_group
    return leg.debit_group, leg.credit_group


def _pair_key(group: int, peer: int, ledger: int) -> GroupPairKey:
    return min(group, peer), max(group, peer), ledger


ReusedIdPair = tuple[StoredTransfer, StoredTransfer]
"""Two different transfers that share an id, with the transfer from the lower-numbered group first."""


def reused_ids(audits: Iterable[GroupAudit]) -> list[ReusedIdPair]:
    """Return the pairs of transfers that share an id, without duplicates, because both groups may report a pair."""
    pairs = [_sort_by_group(pair) for audit in audits for pair in audit.reused_ids]
    return list(
        {
            (first_use.transfer.id, first_use.group, second_use.group): (first_use, second_use)
            for first_use, second_use in pairs
        }.values()
    )


def format_reused_ids(pairs: list[ReusedIdPair]) -> str:
    """Return the error message for reused ids, including the steps to correct them."""
    first_use, second_use = pairs[0]
    count_note = f", one of {len(pairs)} such ids," if len(pairs) > 1 else ""
    return (
        f"id {id_text(first_use.transfer.id)}{count_note} was used for two transfers, "
        f"in groups {first_use.group} and {second_use.group}: reverse the wrong one, and have callers use an id once"
    )


def _sort_by_group(pair: ReusedId) -> ReusedIdPair:
    return (pair.own, pair.other) if pair.own.group < pair.other.group else (pair.other, pair.own)


AUDIT_ATTEMPTS_MAX: Final = 50
AUDIT_RETRY_PAUSE_S: Final = 0.1
OPEN_TRANSACTIONS_MAX: Final = 100_000


class AuditSnapshot(NamedTuple):
    """The groups' audits and open transactions, which are from one point in time only if `at_rest` is set."""

    audits: list[GroupAudit]
    chains: list[OpenChain]
    missing: dict[int, UnreachableGroup]
    """The groups that did not respond or that the server does not know."""
    at_rest: bool
    """Whether the cluster was idle during the audit: no group logged anything, and all open transactions were
    listed.
    """

    @property
    def pairs(self) -> list[GroupPairBalance]:
        """The comparison of transit balances for each pair of groups.

        A pair is included only if a responding group reported transfers between the two.
        """
        return reconcile_pairs(self.audits, self.chains, self.missing)

    @property
    def reused(self) -> list[ReusedIdPair]:
        """The pairs of different transfers that have the same id, which can happen if they involve no common group."""
        return reused_ids(self.audits)


def find_accounting_problems(
    cluster: ClusterReader, snapshot: AuditSnapshot, pairs: list[GroupPairBalance]
) -> Iterator[EngineStopped]:
    """Yield an error, with its exit code, for each accounting problem. The most serious problem comes first."""
    try:
        require_balanced(snapshot.audits)
    except EngineStopped as error:
        yield error
    mismatched_pairs = [pair for pair in pairs if pair.unexplained]
    if mismatched_pairs and not snapshot.at_rest:
        message = (
            "the comparison is inconclusive, because transfers were posted while the groups were read: retry when "
            "there is less traffic"
        )
        yield EngineStopped(ExitCode.REFUSED, message)
    elif mismatched_pairs:
        first_pair = mismatched_pairs[0]
        location = f"groups {first_pair.groups[0]} and {first_pair.groups[1]}, ledger {cluster.code(first_pair.ledger)}"
        message = (
            f"the transit accounts of {location} differ by {first_pair.unexplained}: stop posting, and keep the "
            "groups' data folders for investigation"
        )
        yield EngineStopped(ExitCode.CHECK_FAILED, message)
    if snapshot.reused:
        yield EngineStopped(ExitCode.CHECK_FAILED, format_reused_ids(snapshot.reused))


def read_consistent_audit(cluster: ClusterReader) -> AuditSnapshot:
    """Audit the groups repeatedly until open transactions explain every mismatch between transit balances, or the
    groups are idle.

    After the deadline or `AUDIT_ATTEMPTS_MAX` attempts, the last snapshot is returned as it is.
    """
    deadline_s = time.monotonic() + cluster.deadline_s
    missing_groups = {group.group: group for group in (*cluster.description.unreachable, *cluster.unknown_groups)}
    for _ in range(AUDIT_ATTEMPTS_MAX):
        snapshot = _read_audit_snapshot(cluster, missing_groups)
        if snapshot.at_rest or time.monotonic() > deadline_s or not any(pair.unexplained for pair in snapshot.pairs):
            break
        missing_groups = snapshot.missing
        time.sleep(AUDIT_RETRY_PAUSE_S)
    return snapshot


def _read_audit_snapshot(cluster: ClusterReader, missing: dict[int, UnreachableGroup]) -> AuditSnapshot:
    """Audit the groups that are not already in `missing`. The result also lists any newly unresponsive groups."""
    groups = [group for group in cluster.groups if group not in missing]
    if not groups:
        return AuditSnapshot([], [], missing, at_rest=True)
    audits = cluster.read_audits(groups)
    unresponsive = cluster.missing
    open_items = cluster.list_open(OPEN_TRANSACTIONS_MAX, groups, with_reservations=False)
    unresponsive = [*unresponsive, *cluster.missing]
    positions_before, positions_after = (
        {audit.read_at.group: audit.next_position for audit in audit_round}
        for audit_round in (audits, cluster.read_audits(groups))
    )
    unresponsive = [*unresponsive, *cluster.missing]
    at_rest = positions_before == positions_after and not open_items.more_follow
    return AuditSnapshot(
        audits, open_items.chains, missing | {entry.group: entry for entry in unresponsive}, at_rest=at_rest
    )


def require_reconciled(cluster: ClusterReader) -> int:
    """Raise `EngineStopped` if the groups' transit balances disagree.

    Return the number of open cross-group transactions.
    """
    snapshot = read_consistent_audit(cluster)
    _require_explained(cluster, snapshot, snapshot.pairs)
    require_complete(snapshot.missing.values())
    return len(snapshot.chains)


def _require_explained(cluster: ClusterReader, snapshot: AuditSnapshot, pairs: list[GroupPairBalance]) -> None:
    for error in find_accounting_problems(cluster, snapshot, pairs):
        raise error
