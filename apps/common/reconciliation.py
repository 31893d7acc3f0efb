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
"""Of the ids of share accounts, as `engine.core.split.buckets` makes them: with that come the compiled kernels, and who
asks what is open should not wait for these."""
Pair = tuple[int, int, int]
"""(lower group, higher group, ledger)."""


class PairState(NamedTuple):
    """One pair of groups in one ledger, minor units."""

    groups: tuple[int, int]
    ledger: int
    lower: int | None
    """Transit balance of the lower group with the higher one: credits less debits. None: the group did not answer."""
    higher: int | None
    on_its_way: int | None
    """What open chains that are decided will add to the two balances. None: a group or a coordinator did not answer."""
    undecided: int | None
    """Open chains between the two that wait for a decision: they move nothing yet. None: likewise."""
    moves: int | None = 0
    """Open chains between the two that move money between the buckets of a split account, decided or not. None: a group
    did not answer."""
    unknown: int = 0
    """Open chains between the two whose coordinator did not say whether it has posted them."""
    unexplained: int | None = 0
    """The part of the difference that no open chain explains: zero, or money is lost or doubled. None: nobody can tell,
    as a balance or a decision is not known."""

    @property
    def difference(self) -> int | None:
        """What the two balances add up to; None where one of them is not known."""
        return None if self.lower is None or self.higher is None else records.signed(self.lower + self.higher)


class _Between:
    """The open chains between two groups."""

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
    """Compare every pair. opened: the groups' open chains, with what their coordinators say; missing: groups that did
    not answer."""
    balances: dict[Pair, dict[int, int]] = defaultdict(dict)
    between: dict[Pair, _Between] = defaultdict(_Between)
    for audit in audits:
        own = audit.read_at.group
        for one in audit.transit_balances:
            balances[_pair(own, one.peer_group, one.ledger)][own] = signed(one.balance)
    for chain in opened:
        for pair, amount in _moves(chain).items():
            between[pair].add(chain, amount)
    return [_state(pair, balances[pair], between[pair], missing) for pair in sorted(balances.keys() | between.keys())]


def _state(pair: Pair, at: Mapping[int, int], between: _Between, missing: Collection[int]) -> PairState:
    low, high, ledger = pair
    lower, higher = (None if group in missing else at.get(group, 0) for group in (low, high))
    if lower is None or higher is None:
        # What only the silent group has open, nobody knows of.
        return PairState((low, high), ledger, lower, higher, None, None, None, between.unknown, None)
    rest: int | None = records.signed(lower + higher + between.on_its_way)
    on_its_way: int | None = between.on_its_way
    undecided: int | None = between.undecided
    if between.unknown:
        on_its_way, undecided, rest = None, None, None if rest else 0
    return PairState((low, high), ledger, lower, higher, on_its_way, undecided, between.moves, between.unknown, rest)


def is_move(chain: OpenChain) -> bool:
    """Whether a chain moves money between the buckets of a split account: no caller asked for it."""
    return all(_is_share(leg.debit_account) and _is_share(leg.credit_account) for leg in chain.legs)


def _is_share(account: bytes) -> bool:
    return account.startswith(SHARE_PREFIX)


def _moves(chain: OpenChain) -> Mapping[Pair, int]:
    """What the group that has the chain open will add to its transit balances."""
    found: dict[Pair, int] = defaultdict(int)
    for leg in chain.legs:
        debited, credited = _direction(leg)
        if debited != credited and chain.group in (debited, credited) and leg.kind in MOVES:
            amount = unsigned(leg.amount)
            found[_pair(debited, credited, leg.ledger)] += amount if chain.group == debited else -amount
    return found


def _direction(leg: OpenLeg) -> tuple[int, int]:
    """The groups that are debited and credited: a REVERSE keeps its original's account order."""
    if leg.kind == TransferKind.TRANSFER_KIND_REVERSE:
        return leg.credit_group, leg.debit_group
    return leg.debit_group, leg.credit_group


def _pair(one: int, other: int, ledger: int) -> Pair:
    return min(one, other), max(one, other), ledger


ReusedPair = tuple[StoredTransfer, StoredTransfer]
"""Two transfers of one id, that of the lower group first."""


def reused_ids(audits: Iterable[GroupAudit]) -> list[ReusedPair]:
    """Return every pair once: both groups may have found it."""
    found = [_in_order(pair) for audit in audits for pair in audit.reused_ids]
    return list({(one.transfer.id, one.group, other.group): (one, other) for one, other in found}.values())


def sentence(pairs: list[ReusedPair]) -> str:
    """Say what is wrong, and what to do."""
    one, other = pairs[0]
    among = f", one of {len(pairs)} such ids," if len(pairs) > 1 else ""
    return (
        f"id {id_text(one.transfer.id)}{among} was used for two transfers, in groups {one.group} and {other.group}: "
        "reverse the wrong one, and have callers use an id once"
    )


def _in_order(pair: ReusedId) -> ReusedPair:
    return (pair.own, pair.other) if pair.own.group < pair.other.group else (pair.other, pair.own)


TRIES_MAX: Final = 50
PAUSE_S: Final = 0.1
CHAINS_MAX: Final = 100_000


class Cut(NamedTuple):
    """What the groups said, all at one moment if `at_rest`."""

    audits: list[GroupAudit]
    chains: list[OpenChain]
    missing: dict[int, UnreachableGroup]
    """Groups that did not answer, or of which the server knows nothing."""
    at_rest: bool
    """No group logged anything while the others were read."""

    @property
    def pairs(self) -> list[PairState]:
        """Every pair of groups that has had anything to do with each other, as far as those that answered know."""
        return pair_states(self.audits, self.chains, self.missing)

    @property
    def reused(self) -> list[ReusedPair]:
        """Transfers that share an id and no group."""
        return reused_ids(self.audits)


def findings(cluster: ClusterReader, cut: Cut, pairs: list[PairState]) -> Iterator[EngineStopped]:
    """Yield what is wrong with the books, the worst first: each with the exit code of who ends because of it."""
    try:
        require_balanced(cut.audits)
    except EngineStopped as unbalanced:
        yield unbalanced
    wrong = [pair for pair in pairs if pair.unexplained]
    if wrong and not cut.at_rest:
        words = "transfers went on while the groups were read: compare them again when there is less traffic"
        yield EngineStopped(ExitCode.REFUSED, words)
    elif wrong:
        first = wrong[0]
        where = f"groups {first.groups[0]} and {first.groups[1]}, ledger {cluster.code(first.ledger)}"
        words = f"{where} differ by {first.unexplained}: stop posting, keep their data"
        yield EngineStopped(ExitCode.CHECK_FAILED, words)
    if cut.reused:
        yield EngineStopped(ExitCode.CHECK_FAILED, sentence(cut.reused))


def fitting_cut(cluster: ClusterReader) -> Cut:
    """Read until all differences are explained or the groups stand still."""
    until_s = time.monotonic() + cluster.deadline_s
    missing = {one.group: one for one in (*cluster.description.unreachable, *cluster.elsewhere)}
    for _ in range(TRIES_MAX):
        cut = _read(cluster, missing)
        if cut.at_rest or time.monotonic() > until_s or not any(pair.unexplained for pair in cut.pairs):
            break
        missing = cut.missing
        time.sleep(PAUSE_S)
    return cut


def _read(cluster: ClusterReader, missing: dict[int, UnreachableGroup]) -> Cut:
    """Read the groups that are not missing already; more of them may turn out to be."""
    groups = [group for group in cluster.groups if group not in missing]
    if not groups:
        return Cut([], [], missing, at_rest=True)
    audits = cluster.audits(groups)
    silent = cluster.missing
    opened = cluster.open(CHAINS_MAX, groups, with_holds=False)
    silent = [*silent, *cluster.missing]
    before, now = ({one.read_at.group: one.next_position for one in each} for each in (audits, cluster.audits(groups)))
    silent = [*silent, *cluster.missing]
    at_rest = before == now and not opened.more_follow
    return Cut(audits, opened.chains, missing | {one.group: one for one in silent}, at_rest=at_rest)
