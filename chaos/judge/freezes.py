"""Checks that an account refuses payments while the run has frozen it, and at no other time."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from chaos.history import ACCOUNT_UPDATED, RecordedCall, RecordedLeg
from chaos.judge.facts import NEVER, HistoryFacts, ObservedPayment
from chaos.judge.promises import CheckFindings, Promise

FROZEN_REFUSALS: Final = ("DEBIT_ACCOUNT_FROZEN", "CREDIT_ACCOUNT_FROZEN")


class _Update(NamedTuple):
    """The times of an update's first request and of its acknowledgement, which are `NEVER` if there was none."""

    sent_ns: int = NEVER
    acknowledged_ns: int = NEVER


class Freezes:
    """The periods in which a run has frozen its accounts."""

    def __init__(self, facts: HistoryFacts) -> None:
        attempts = dict[tuple[str, int, bool], list[RecordedCall]]()
        for call in facts.history.calls:
            if call.update is not None and (call.unknown or _is_acknowledged(call)):
                attempts.setdefault((call.names[0], call.update.version, call.update.frozen), []).append(call)
        updates = {key: _summarize_attempts(calls) for key, calls in attempts.items()}
        self._periods = dict[str, list[tuple[_Update, _Update]]]()
        for (name, version, is_frozen), update in updates.items():
            if is_frozen:
                self._periods.setdefault(name, []).append((update, updates.get((name, version + 1, False), _Update())))

    def may_refuse(self, payment: ObservedPayment, leg: RecordedLeg) -> bool:
        """Return whether the run may have had one of a leg's accounts frozen at some moment of its payment."""
        return any(
            freeze.sent_ns <= payment.first_response_ns and payment.first_sent_ns <= unfreeze.acknowledged_ns
            for freeze, unfreeze in self._list_periods(leg.debit, leg.credit)
        )

    def must_refuse(self, payment: ObservedPayment, leg: RecordedLeg) -> bool:
        """Return whether a leg moves or reserves money on an account that was frozen throughout its payment."""
        return leg.kind not in ("RELEASE", "ADJUST") and any(
            freeze.acknowledged_ns < payment.first_sent_ns
            and payment.first_response_ns < unfreeze.sent_ns
            and unfreeze.acknowledged_ns < NEVER  # Otherwise somebody else may have unfrozen the account.
            for freeze, unfreeze in self._list_periods(leg.debit, leg.credit)
        )

    def has_all_updates(self, name: str, until_ns: int) -> bool:
        """Return whether a later update's version proves that nobody else had changed an account by a given time."""
        freezes = (freeze for freeze, _ in self._list_periods(name))
        return any(until_ns < freeze.sent_ns and freeze.acknowledged_ns < NEVER for freeze in freezes)

    def _list_periods(self, *names: str) -> Iterator[tuple[_Update, _Update]]:
        return (period for name in names for period in self._periods.get(name, ()))


def check_freezes(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check the outcome of each payment against the run's freezes."""
    freezes = Freezes(facts)
    for payment in facts.payments:
        at_ns = payment.first_response_ns
        for leg, result in zip(payment.legs, payment.first_results or (), strict=False):
            if payment.took_effect and freezes.must_refuse(payment, leg):
                findings.add(Promise.LIMIT, f"{payment} was posted while one of its accounts was frozen", at_ns)
            elif result.outcome in FROZEN_REFUSALS and leg.kind != "REVERSE" and not freezes.may_refuse(payment, leg):
                name = (leg.debit, leg.credit)[FROZEN_REFUSALS.index(result.outcome)]
                if freezes.has_all_updates(name, at_ns):
                    findings.add(Promise.REFUSAL, f"{payment} was refused although {name} was not frozen", at_ns)


def _is_acknowledged(call: RecordedCall) -> bool:
    return call.result is not None and call.result[0].outcome == ACCOUNT_UPDATED


def _summarize_attempts(calls: list[RecordedCall]) -> _Update:
    acknowledged_ns = min((call.responded_ns or NEVER for call in calls if _is_acknowledged(call)), default=NEVER)
    return _Update(calls[0].sent_ns, acknowledged_ns)
