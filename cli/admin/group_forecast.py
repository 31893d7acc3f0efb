"""Predicts from recent payments what splits and a new group would change, for the `groups` commands.

A payment is a transfer or a whole chain. It runs in one group if its unsplit accounts share that group. The forecast
divides each payment among its groups, and takes the cost of a payment from the measured curve in `scaling_curve`.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from fractions import Fraction
from typing import Final, NamedTuple

from cli.admin.scaling_curve import estimate_cost
from postingengine import AccountFlag, AccountState, Event

COUNTERPARTIES_MIN: Final = 100
"""An account with this many counterparties in the sample is a merchant or a fee account rather than a customer's."""
PAYMENTS_MIN: Final = 100
"""A smaller sample gives no verdict."""
RELIEF_SHARE_MIN: Final = 0.4
"""A new group helps if it saves this part of the work that it would save with perfect scaling."""

Payment = tuple[bytes, ...]
"""The distinct accounts of a transfer or chain, starting with the first payer."""
GroupOf = Callable[[bytes], int]


class Traffic(NamedTuple):
    """How the payments run under one placement."""

    crossing: int
    """The number of payments that cross groups."""
    load: dict[int, float]
    """The payments of each group. A crossing payment is divided equally among its groups."""
    group_count: int

    def estimate_work(self, payments: int, groups: Iterable[int]) -> float:
        """Return the work of the busiest of some groups, given the number of all payments."""
        if not (load := max((self.load.get(group, 0.0) for group in groups), default=0.0)):
            return 0.0
        # A group with a quarter of the payments gets batches as small as those of four equal groups.
        return load * estimate_cost(max(self.group_count, payments / load), self.crossing / payments)


class Splits(NamedTuple):
    """The accounts whose payments cross groups under one placement, and the effect of splitting them."""

    accounts: dict[bytes, int]
    """The accounts to split with their numbers of payments, busiest first."""
    payments: int
    before: Traffic
    after: Traffic

    @property
    def gain(self) -> float:
        """How many times more payments the busiest group would allow."""
        return _divide(*(stage.estimate_work(self.payments, stage.load) for stage in (self.before, self.after)))

    def describe(self) -> str:
        """Return the effect of the splits as a sentence."""
        before, after = (f"{stage.crossing / self.payments:.0%}" for stage in (self.before, self.after))
        return (
            f"splitting needs no new group: it lowers the payments that cross groups from {before} to {after}, "
            f"for an estimated gain of {self.gain:.2f}"
        )


class Forecast(NamedTuple):
    """The payments of a sample before and after a group is added."""

    source: int
    new_group: int
    share: Fraction
    now: Splits
    """The splits that help without the new group."""
    added: Splits
    """Those splits, and the further splits that the new group would need."""
    split_without_group: Traffic
    """The existing groups after all splits of `added`."""

    def estimate_gain(self, *, after_splits: bool) -> float:
        """Return how many times more payments the source's accounts could make because of the new group alone."""
        stages = (self.split_without_group, self.added.after) if after_splits else (self.now.before, self.added.before)
        return _divide(*(stage.estimate_work(self.now.payments, (self.source, self.new_group)) for stage in stages))

    @property
    def verdict(self) -> str:
        """Whether the new group is likely to help: `yes`, `after_splits`, `no` or `unknown`."""
        if self.now.before.load.get(self.source, 0.0) < PAYMENTS_MIN:
            return "unknown"
        gain_min = 1 / (1 - RELIEF_SHARE_MIN * min(self.share, 1 - self.share))
        if not self.now.accounts and self.estimate_gain(after_splits=False) >= gain_min:
            return "yes"
        return "after_splits" if self.estimate_gain(after_splits=True) >= gain_min else "no"

    def to_json(self) -> dict[str, object]:
        """Return the forecast for `--json`, without the accounts."""
        return {
            "payments": self.now.payments,
            "source": self.source,
            "now": {"crossing": self.now.before.crossing, "gain_max": 1.0},
            "split_now": {"crossing": self.now.after.crossing, "gain_max": self.now.gain},
            **{
                name: {"crossing": traffic.crossing, "gain_max": self.estimate_gain(after_splits=name != "added")}
                for name, traffic in (("added", self.added.before), ("added_and_split", self.added.after))
            },
            "helps": self.verdict,
        }

    def describe_verdict(self) -> str:
        """Return the verdict as a sentence."""
        if self.now.accounts:
            return (
                "split the accounts marked `now` first, and repeat this check if the cluster is still at its limit, "
                "because a group cannot be removed"
            )
        return {
            "unknown": f"no forecast, because group {self.source} had too few payments: pass an earlier --from",
            "yes": f"the new group is likely to help, if group {self.source} is at its limit",
            "after_splits": "the new group is likely to help only after these accounts are split: split them after "
            "adding the group, or set hot_accounts.policy to automatic",
            "no": "the new group is unlikely to help payments, and may slow them, because the cost of working "
            "across groups outweighs the load that it would take over; only reads of one account would gain",
        }[self.verdict]


def _divide(work_before: float, work_after: float) -> float:
    return round(work_before / work_after, 2) if work_after else 1.0


def collect_payments(events: Iterable[Event]) -> list[Payment]:
    """Join the legs of each chain. A chain's events follow each other in the group that decided it."""
    payments, latest_by_group = list[list[bytes]](), dict[int, list[bytes]]()
    for event in events:
        if not event.leg or event.group not in latest_by_group:
            payments.append([])
            latest_by_group[event.group] = payments[-1]
        latest_by_group[event.group] += (bytes(event.debit), bytes(event.credit))
    return [tuple(dict.fromkeys(accounts)) for accounts in payments]


def list_shared_accounts(payments: Iterable[Payment]) -> list[bytes]:
    """Return the accounts that have many counterparties, starting with the account that has the most."""
    counterparties = defaultdict[bytes, set[bytes]](set)
    for payment in payments:
        for account in payment[1:]:
            counterparties[account].add(payment[0])
            counterparties[payment[0]].add(account)
    counts = Counter({account: len(others) for account, others in counterparties.items()})
    return [account for account, count in counts.most_common() if count >= COUNTERPARTIES_MIN]


def can_split(state: AccountState) -> bool:
    """Return whether an account is not split yet, and has no setting that forbids a split."""
    has_limits = any(limit is not None for limit in (*(state.debit_limits or ()), *(state.credit_limits or ())))
    has_controls = bool(state.debit_block or state.credit_block) or state.balance_max is not None
    return not (has_limits or has_controls or state.flags & (AccountFlag.BUCKET | AccountFlag.CLOSED))


def propose_splits(
    payments: Sequence[Payment], split: Set[bytes], candidates: Set[bytes], group_of: GroupOf, group_count: int
) -> Splits:
    """Propose those `candidates` whose payments cross groups. `split` holds the accounts that are split already."""
    crossing = (payment for payment in payments if len(set(_locate(payment, split, group_of))) > 1)
    proposed = {account for payment in crossing for account in payment if account in candidates}
    counts = Counter(account for payment in payments for account in payment if account in proposed)
    before, after = (_route(payments, accounts, group_of, group_count) for accounts in (split, split | proposed))
    return Splits(dict(counts.most_common()), len(payments), before, after)


def forecast(
    payments: Sequence[Payment],
    split: Set[bytes],
    candidates: Set[bytes],
    placements: tuple[GroupOf, GroupOf],
    change: tuple[int, int, Fraction],
) -> Forecast:
    """Compare the placements before and after a change, which is a source group, a new group and a share.

    Groups are numbered from zero, so the new group's number is also the number of groups before the change.
    """
    (group_now, group_after), (_, group_count, _) = placements, change
    now = propose_splits(payments, split, candidates, group_now, group_count)
    added = propose_splits(payments, split, candidates, group_after, group_count + 1)
    return Forecast(*change, now, added, _route(payments, split | added.accounts.keys(), group_now, group_count))


def _locate(payment: Payment, split: Set[bytes], group_of: GroupOf) -> Iterator[int]:
    return map(group_of, [account for account in payment if account not in split] or payment[:1])


def _route(payments: Iterable[Payment], split: Set[bytes], group_of: GroupOf, group_count: int) -> Traffic:
    crossing, load = 0, defaultdict[int, float](float)
    for payment in payments:
        groups = set(_locate(payment, split, group_of))
        crossing += len(groups) > 1
        for group in groups:
            load[group] += 1 / len(groups)
    return Traffic(crossing, dict(load), group_count)
