"""Checks that the groups' ledgers agree with each other."""

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from apps.common.cluster_reader import ClusterReader
from apps.common.trial_balance import require_balanced
from apps.common.values import id_text
from engine.core import records
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.amounts import signed, unsigned
from postingengine.v1.admin_service_pb2 import GroupAudit, OpenChain, OpenLeg, ReusedId, UnreachableGroup
from postingengine.v1.transfer_pb2 import ChainState, StoredTransfer, TransferKind

MOVES = frozenset(
    {TransferKind.TRANSFER_KIND_POST, TransferKind.TRANSFER_KIND_COMMIT, TransferKind.TRANSFER_KIND_REVERSE}
)
SHARE_PREFIX: Final = b"\xff" * 8 + b"\x02\x00"
"""Id prefix of share accounts, as defined in `engine.core.split.buckets`.

The value is duplicated because importing that module loads the compiled kernels, which is slow.
"""
Pair = tuple[int, int, int]
"""Key of a transit balance: (lower group, higher group, ledger)."""


class PairState(NamedTuple):
    """The reconciliation of the transit balances of two groups in one ledger, in minor units."""

    groups: tuple[int, int]
    ledger: int
    lower: int | None
    """The lower group's transit balance with the higher group (credits minus debits), or None if it did not respond."""
    higher: int | None
    on_its_way: int | None
    """The amount that posted but unfinished transactions will add to the two balances.

    None if a group or a coordinator did not respond.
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
    """The part of the difference that open transactions do not explain. Non-zero means lost or duplicated money.

    None if a balance or a decision is unknown.
    """

    @property
    def difference(self) -> int | None:
        """The sum of the two transit balances, or None if either is unknown."""
        return None if self.lower is None or self.higher is None else records.signed(self.lower + self.higher)


class _Between:
    """Totals of the open cross-group transactions between two groups."""

    def __init__(self) -> None:
        self.on_its_way = self.undecided = self.moves = self.unknown = 0

    def add(self, chain: OpenChain, amount: int) -> None:
        self.moves += is_move(chain)
        if chain.state == ChainState.CHAIN_STATE_POSTED:
            self.on_its_way += amount
        elif chain.state == ChainState.CHAIN_STATE_UNSPECIFIED:
            self.unknown += 1
        else:
            self.undecided += 1


def pair_states(
    audits: Iterable[GroupAudit], opened: Iterable[OpenChain], missing: Collection[int] = ()
) -> list[PairState]:
    """Reconcile the transit balances of every pair of groups.

    `open_transactions` includes each coordinator's decision. `missing` lists the groups that did not respond.
    """
    balances: dict[Pair, dict[int, int]] = defaultdict(dict)
    totals: dict[Pair, _Between] = defaultdict(_Between)
    for audit in audits:
        group = audit.read_at.group
        for transit in audit.transit_balances:
            balances[_pair(group, transit.peer_group, transit.ledger)][group] = signed(transit.balance)
    for transaction in opened:
        for pair, amount in _moves(transaction).items():
            totals[pair].add(transaction, amount)
    return [_state(pair, balances[pair], totals[pair], missing) for pair in sorted(balances.keys() | totals.keys())]


def _state(pair: Pair, at: Mapping[int, int], between: _Between, missing: Collection[int]) -> PairState:
    low, high, ledger = pair
    lower, higher = (None if group in missing else at.get(group, 0) for group in (low, high))
    if lower is None or higher is None:
        # Transactions that are open only in the unresponsive group are unknown.
        return PairState((low, high), ledger, lower, higher, None, None, None, between.unknown, None)
    unexplained: int | None = records.signed(lower + higher + between.on_its_way)
    in_flight: int | None = between.on_its_way
    undecided: int | None = between.undecided
    if between.unknown:
        in_flight, undecided, unexplained = None, None, None if unexplained else 0
    return PairState(
        (low, high), ledger, lower, higher, in_flight, undecided, between.moves, between.unknown, unexplained
    )


def is_move(chain: OpenChain) -> bool:
    """Return whether a transaction is an internal move between the buckets of a split account."""
    return all(_is_share(leg.debit_account) and _is_share(leg.credit_account) for leg in chain.legs)


def _is_share(account: bytes) -> bool:
    return account.startswith(SHARE_PREFIX)


def _moves(chain: OpenChain) -> Mapping[Pair, int]:
    """Return the amounts that an open transaction will add to the transit balances of the group that listed it."""
    changes: dict[Pair, int] = defaultdict(int)
    for leg in chain.legs:
        debited, credited = _direction(leg)
        if debited != credited and chain.group in (debited, credited) and leg.kind in MOVES:
            amount = unsigned(leg.amount)
            changes[_pair(debited, credited, leg.ledger)] += amount if chain.group == debited else -amount
    return changes


def _direction(leg: OpenLeg) -> tuple[int, int]:
    """Return the debited group and the credited group. A REVERSE stores the accounts in its original's order."""
    if leg.kind == TransferKind.TRANSFER_KIND_REVERSE:
        return leg.credit_group, leg.debit_group
    return leg.debit_group, leg.credit_group


def _pair(one: int, other: int, ledger: int) -> Pair:
    return min(one, other), max(one, other), ledger


ReusedPair = tuple[StoredTransfer, StoredTransfer]
"""Two transfers that share an id, with the transfer of the lower group first."""


def reused_ids(audits: Iterable[GroupAudit]) -> list[ReusedPair]:
    """Return the pairs of transfers that share an id, without duplicates, because both groups may report a pair."""
    pairs = [_in_order(pair) for audit in audits for pair in audit.reused_ids]
    return list({(first.transfer.id, first.group, second.group): (first, second) for first, second in pairs}.values())


def sentence(pairs: list[ReusedPair]) -> str:
    """Return the error message for reused ids, including the steps to correct them."""
    first, second = pairs[0]
    count_note = f", one of {len(pairs)} such ids," if len(pairs) > 1 else ""
    return (
        f"id {id_text(first.transfer.id)}{count_note} was used for two transfers, "
        f"in groups {first.group} and {second.group}: reverse the wrong one, and have callers use an id once"
    )


def _in_order(pair: ReusedId) -> ReusedPair:
    return (pair.own, pair.other) if pair.own.group < pair.other.group else (pair.other, pair.own)


TRIES_MAX: Final = 50
PAUSE_S: Final = 0.1
CHAINS_MAX: Final = 100_000


class Cut(NamedTuple):
    """The groups' audits and open transactions, which are from one point in time only if `at_rest` is set."""

    audits: list[GroupAudit]
    chains: list[OpenChain]
    missing: dict[int, UnreachableGroup]
    """The groups that did not respond or that the server does not know."""
    at_rest: bool
    """Whether no group logged anything during the read, and all open transactions were listed."""

    @property
    def pairs(self) -> list[PairState]:
        """The reconciliation of each pair of groups for which a responding group reported cross-group activity."""
        return pair_states(self.audits, self.chains, self.missing)

    @property
    def reused(self) -> list[ReusedPair]:
        """The pairs of transfers that share an id but have no group in common."""
        return reused_ids(self.audits)


def findings(cluster: ClusterReader, cut: Cut, pairs: list[PairState]) -> Iterator[EngineStopped]:
    """Yield an error, with its exit code, for each accounting problem. The most serious problem comes first."""
    try:
        require_balanced(cut.audits)
    except EngineStopped as unbalanced:
        yield unbalanced
    mismatched = [pair for pair in pairs if pair.unexplained]
    if mismatched and not cut.at_rest:
        message = "transfers went on while the groups were read: compare them again when there is less traffic"
        yield EngineStopped(ExitCode.REFUSED, message)
    elif mismatched:
        first = mismatched[0]
        location = f"groups {first.groups[0]} and {first.groups[1]}, ledger {cluster.code(first.ledger)}"
        message = f"{location} differ by {first.unexplained}: stop posting, keep their data"
        yield EngineStopped(ExitCode.CHECK_FAILED, message)
    if cut.reused:
        yield EngineStopped(ExitCode.CHECK_FAILED, sentence(cut.reused))


def fitting_cut(cluster: ClusterReader) -> Cut:
    """Audit the groups repeatedly until all differences are explained or the groups are idle.

    After the deadline or `AUDIT_ATTEMPTS_MAX` attempts, the last snapshot is returned as it is.
    """
    deadline_s = time.monotonic() + cluster.deadline_s
    missing = {group.group: group for group in (*cluster.description.unreachable, *cluster.elsewhere)}
    for _ in range(TRIES_MAX):
        snapshot = _read(cluster, missing)
        if snapshot.at_rest or time.monotonic() > deadline_s or not any(pair.unexplained for pair in snapshot.pairs):
            break
        missing = snapshot.missing
        time.sleep(PAUSE_S)
    return snapshot


def _read(cluster: ClusterReader, missing: dict[int, UnreachableGroup]) -> Cut:
    """Audit the groups that are not already in `missing`. The result also lists any newly unresponsive groups."""
    groups = [group for group in cluster.groups if group not in missing]
    if not groups:
        return Cut([], [], missing, at_rest=True)
    audits = cluster.audits(groups)
    unresponsive = cluster.missing
    open_items = cluster.open(CHAINS_MAX, groups, with_holds=False)
    unresponsive = [*unresponsive, *cluster.missing]
    positions_before, positions_after = (
        {audit.read_at.group: audit.next_position for audit in reading} for reading in (audits, cluster.audits(groups))
    )
    unresponsive = [*unresponsive, *cluster.missing]
    at_rest = positions_before == positions_after and not open_items.more_follow
    return Cut(audits, open_items.chains, missing | {entry.group: entry for entry in unresponsive}, at_rest=at_rest)
