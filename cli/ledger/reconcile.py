"""`posting-engine reconcile`: do the groups' books explain each other?"""

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import click

from apps.common.cluster_reader import ClusterReader
from apps.common.connection import missing_json, missing_sentence, require_complete
from apps.common.output import json_option, print_json, print_table, say
from apps.common.values import amount_text, id_text
from cli.ledger.audit import require_balanced
from cli.ledger.transfers import kind_of
from cli.options import with_cluster
from engine.core import records
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.amounts import signed, unsigned
from postingengine.v1.admin_service_pb2 import GroupAudit, OpenChain, OpenLeg, ReusedId, UnreachableGroup
from postingengine.v1.transfer_pb2 import ChainState, StoredTransfer, TransferKind

# Whether the groups' transit balances explain each other: what is on its way, and what of it has arrived (I9).
#
# For each pair of groups and ledger the two transit balances add up to zero, but for chains that their coordinator has
# posted and one of the two has not yet: of those its balance lacks what they move between the two. Balances count
# modulo 2^128.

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


# Ids that callers used for two transfers which no single group knows: what `posting-engine reconcile` says of them.

REUSED_COLUMNS: Final = ("reused id", "group", "kind", "debit", "credit", "moved", "ledger")

ReusedPair = tuple[StoredTransfer, StoredTransfer]
"""Two transfers of one id, that of the lower group first."""


def reused_ids(audits: Iterable[GroupAudit]) -> list[ReusedPair]:
    """Return every pair once: both groups may have found it."""
    found = [_in_order(pair) for audit in audits for pair in audit.reused_ids]
    return list({(one.transfer.id, one.group, other.group): (one, other) for one, other in found}.values())


def rows(cluster: ClusterReader, pairs: Iterable[ReusedPair]) -> list[list[str]]:
    """Return the rows of a table: two for each pair."""
    return [
        [
            id_text(one.transfer.id),
            str(one.group),
            kind_of(one),
            id_text(one.transfer.debit_account),
            id_text(one.transfer.credit_account),
            amount_text(unsigned(one.moved), cluster.scale(one.transfer.ledger)),
            cluster.code(one.transfer.ledger),
        ]
        for pair in pairs
        for one in pair
    ]


def reused_json(pair: ReusedPair) -> dict[str, object]:
    """Return the same for programs; amounts are minor units."""
    transfers = [
        {
            "group": one.group,
            "kind": kind_of(one),
            "debit_account": id_text(one.transfer.debit_account),
            "credit_account": id_text(one.transfer.credit_account),
            "ledger": one.transfer.ledger,
            "moved": unsigned(one.moved),
        }
        for one in pair
    ]
    return {"id": id_text(pair[0].transfer.id), "transfers": transfers}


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


COLUMNS: Final = (
    "ledger",
    "group",
    "transit",
    "other group",
    "its transit",
    "difference",
    "on its way",
    "undecided",
    "between buckets",
    "unexplained",
)
NOT_KNOWN: Final = "?"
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


@click.command()
@json_option
@with_cluster
def reconcile(cluster: ClusterReader, as_json: bool) -> None:
    """Compare the transit balances of all pairs of groups with the chains that are open between them.

    Transit is what a group's accounts paid to those of the other one, less what they got: the two add up to zero, but
    for what is on its way.

    Names the ids that callers used for two transfers which no single group knows, until one of the two is reversed.

    Ends with CHECK_FAILED where a difference is not explained or an id was used twice, with INCOMPLETE where a group
    does not answer: then only the others are compared. While transfers go on, the groups are read until they fit
    together or stand still; ends with REFUSED if neither happens.
    """
    cut = fitting_cut(cluster)
    pairs = cut.pairs
    if as_json:
        found = {
            "pairs": [_json(pair) for pair in pairs],
            "open_chains": len(cut.chains),
            "at_rest": cut.at_rest,
            "reused_ids": [reused_json(pair) for pair in cut.reused],
            "missing": [missing_json(one) for one in cut.missing.values()],
        }
        print_json(found)
    else:
        _print(cluster, cut, pairs)
    _require_explained(cluster, cut, pairs)
    require_complete(cut.missing.values())


def _print(cluster: ClusterReader, cut: Cut, pairs: list[PairState]) -> None:
    if pairs:
        print_table(COLUMNS, [_row(cluster, pair) for pair in pairs], numbers=COLUMNS[1:])
    wrong = sum(1 for pair in pairs if pair.unexplained)
    unknown = sum(1 for pair in pairs if pair.unexplained is None)
    more = f"; {unknown} pairs could not be compared" if unknown else ""
    where = " in the groups that answered" if cut.missing else ""
    say(f"{len(cut.chains)} open chains{where}; {wrong} differences not explained{more}")
    if cut.reused:
        print_table(REUSED_COLUMNS, rows(cluster, cut.reused), numbers=("moved",))
    for one in cut.missing.values():
        say(f"missing: {missing_sentence(one)}")


def require_reconciled(cluster: ClusterReader) -> int:
    """Raise `EngineStopped` unless every difference between groups is explained; return how many chains are open."""
    cut = fitting_cut(cluster)
    _require_explained(cluster, cut, cut.pairs)
    require_complete(cut.missing.values())
    return len(cut.chains)


def _require_explained(cluster: ClusterReader, cut: Cut, pairs: list[PairState]) -> None:
    for found in findings(cluster, cut, pairs):
        raise found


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


def _row(cluster: ClusterReader, pair: PairState) -> list[str]:
    scale = cluster.scale(pair.ledger)
    return [
        cluster.code(pair.ledger),
        str(pair.groups[0]),
        _text(pair.lower, scale),
        str(pair.groups[1]),
        _text(pair.higher, scale),
        _text(pair.difference, scale),
        _text(pair.on_its_way, scale),
        _count(pair.undecided),
        _count(pair.moves),
        _text(pair.unexplained, scale),
    ]


def _text(amount: int | None, scale: int) -> str:
    return NOT_KNOWN if amount is None else amount_text(amount, scale)


def _count(chains: int | None) -> str:
    return NOT_KNOWN if chains is None else str(chains)


def _json(pair: PairState) -> dict[str, object]:
    return {**pair._asdict(), "difference": pair.difference}
