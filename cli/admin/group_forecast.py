"""Predicts from recent payments what a new group would change, for `groups add --check`.

A payment is a transfer or a whole chain. It runs in one group if its unsplit accounts share that group. The forecast
counts work in units of one such payment, and a crossing payment costs each of its groups more than that.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from fractions import Fraction
from typing import Final, NamedTuple

from operations.common.values import id_text
from postingengine import AccountFlag, AccountState, Event

CROSSING_COST: Final = 1.5
"""The work of a crossing payment in each of its groups at best, which is in large batches."""
COUNTERPARTIES_MIN: Final = 20
"""An account with this many counterparties in the sample is a merchant or a fee account rather than a customer's."""
PAYMENTS_MIN: Final = 100
"""A smaller sample gives no verdict."""
RELIEF_SHARE_MIN: Final = 0.6
"""A new group helps if it saves this part of the work that it would save if no payment crossed."""

Payment = tuple[bytes, ...]
"""The distinct accounts of a transfer or chain, starting with the first payer."""
GroupOf = Callable[[bytes], int]


class Traffic(NamedTuple):
    """How the payments run under one placement."""

    crossing: int
    """The number of payments that cross groups."""
    work: dict[int, float]
    """The work of each group."""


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
        """Return how many times more payments the source group and the new group could serve at best."""
        work = max(traffic.work.get(group, 0.0) for group in (self.source, self.new_group))
        return round(self.now.work.get(self.source, 0.0) / work, 2) if work else 1.0

    @property
    def verdict(self) -> str:
        """Whether the new group is likely to help: `yes`, `after_splits`, `no` or `unknown`."""
        if self.now.work.get(self.source, 0.0) < PAYMENTS_MIN:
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
            "no": "the new group is unlikely to help payments, and may slow them, because too many would cross groups "
            "or stay in one group; only reads of one account would gain",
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

    `split` holds the accounts that are split already. Those `candidates` whose payments would cross are proposed.
    """
    group_now, group_after = placements
    crossing = (payment for payment in payments if len(set(_locate(payment, split, group_after))) > 1)
    proposed = {account for payment in crossing for account in payment if account in candidates}
    counts = Counter(account for payment in payments for account in payment if account in proposed)
    return Forecast(
        len(payments),
        *change,
        _route(payments, split, group_now),
        _route(payments, split, group_after),
        _route(payments, split | proposed, group_after),
        counts.most_common(),
    )


def _locate(payment: Payment, split: Set[bytes], group_of: GroupOf) -> Iterator[int]:
    return map(group_of, [account for account in payment if account not in split] or payment[:1])


def _route(payments: Iterable[Payment], split: Set[bytes], group_of: GroupOf) -> Traffic:
    crossing, work = 0, defaultdict[int, float](float)
    for payment in payments:
        groups = set(_locate(payment, split, group_of))
        crossing += len(groups) > 1
        for group in groups:
            work[group] += CROSSING_COST if len(groups) > 1 else 1
    return Traffic(crossing, dict(work))
