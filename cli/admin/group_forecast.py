"""Predicts from recent payments what a new group would change, for `groups add --check`.

A payment is a transfer or a whole chain. It runs in one group if its unsplit accounts share that group. The forecast
divides each payment among its groups, and takes the cost of a payment from the measured curve in `scaling_curve`.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from fractions import Fraction
from typing import Final, NamedTuple

from cli.admin.scaling_curve import estimate_cost
from operations.common.values import id_text
from postingengine import AccountFlag, AccountState, Event

COUNTERPARTIES_MIN: Final = 20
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


class Forecast(NamedTuple):
    """The payments of a sample before and after a group is added."""

    payments: int
    source: int
    new_group: int
    share: Fraction
    now: Traffic
    added: Traffic
    added_and_split: Traffic
    to_split: list[tuple[bytes, int]]
    """The accounts to split with their numbers of payments, busiest first."""

    def estimate_gain(self, traffic: Traffic) -> float:
        """Return how many times more payments the source group and the new group could serve."""
        work = self._estimate_work(traffic)
        return round(self._estimate_work(self.now) / work, 2) if work else 1.0

    def _estimate_work(self, traffic: Traffic) -> float:
        """Return the work of the source group or the new group, whichever is busier."""
        if not (load := max(traffic.load.get(group, 0.0) for group in (self.source, self.new_group))):
            return 0.0
        # A group with a quarter of the payments gets batches as small as those of four equal groups.
        group_count = max(traffic.group_count, self.payments / load)
        return load * estimate_cost(group_count, traffic.crossing / self.payments)

    @property
    def verdict(self) -> str:
        """Whether the new group is likely to help: `yes`, `after_splits`, `no` or `unknown`."""
        if self.now.load.get(self.source, 0.0) < PAYMENTS_MIN:
            return "unknown"
        gain_min = 1 / (1 - RELIEF_SHARE_MIN * min(self.share, 1 - self.share))
        if self.estimate_gain(self.added) >= gain_min:
            return "yes"
        return "after_splits" if self.estimate_gain(self.added_and_split) >= gain_min else "no"

    def to_json(self) -> dict[str, object]:
        """Return the forecast for `--json`."""
        stages = {"now": self.now, "added": self.added, "added_and_split": self.added_and_split}
        return {
            "payments": self.payments,
            "source": self.source,
            **{
                name: {"crossing": traffic.crossing, "gain_max": self.estimate_gain(traffic)}
                for name, traffic in stages.items()
            },
            "split": [{"account": id_text(account), "payments": count} for account, count in self.to_split],
            "helps": self.verdict,
        }

    def describe_verdict(self) -> str:
        """Return the verdict as a sentence."""
        return {
            "unknown": f"no forecast, because group {self.source} had too few payments: pass an earlier --from",
            "yes": f"the new group is likely to help, if group {self.source} is at its limit",
            "after_splits": "the new group is likely to help only after these accounts are split: split them after "
            "adding the group, or set hot_accounts.policy to automatic",
            "no": "the new group is unlikely to help payments, and may slow them, because the cost of working "
            "across groups outweighs the load that it would take over; only reads of one account would gain",
        }[self.verdict]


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


def forecast(
    payments: Sequence[Payment],
    split: Set[bytes],
    candidates: Set[bytes],
    placements: tuple[GroupOf, GroupOf],
    change: tuple[int, int, Fraction],
) -> Forecast:
    """Compare the placements before and after a change, which is a source group, a new group and a share.

    Groups are numbered from zero, so the new group's number is also the number of groups before the change.
    `split` holds the accounts that are split already. Those `candidates` whose payments would cross are proposed.
    """
    (group_now, group_after), (_, group_count, _) = placements, change
    crossing = (payment for payment in payments if len(set(_locate(payment, split, group_after))) > 1)
    proposed = {account for payment in crossing for account in payment if account in candidates}
    counts = Counter(account for payment in payments for account in payment if account in proposed)
    return Forecast(
        len(payments),
        *change,
        _route(payments, split, group_now, group_count),
        _route(payments, split, group_after, group_count + 1),
        _route(payments, split | proposed, group_after, group_count + 1),
        counts.most_common(),
    )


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
