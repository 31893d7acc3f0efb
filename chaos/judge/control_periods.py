"""Derives from a run's account updates when each control may have applied, and when it certainly applied."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from chaos.history import ACCOUNT_UPDATED, Control, RecordedCall, RecordedUpdate
from chaos.judge.facts import NEVER, HistoryFacts, ObservedPayment

PERMANENT_CONTROLS: Final = (Control.BALANCE_LIMIT, Control.REDACTION)


class UpdateTimes(NamedTuple):
    """The times of an update's first request and of its acknowledgement, which are `NEVER` if there was none."""

    sent_ns: int = NEVER
    acknowledged_ns: int = NEVER


class ControlPeriod(NamedTuple):
    """The time from an update that sets a control until the account's next update, which ends that control."""

    update: RecordedUpdate
    start: UpdateTimes
    end: UpdateTimes

    def covers(self, from_ns: int, until_ns: int) -> bool:
        """Return whether the control certainly applied throughout an interval.

        Only the version of an acknowledged next update proves that nobody else lifted a temporary control.
        """
        is_undisturbed = self.update.control in PERMANENT_CONTROLS or self.end.acknowledged_ns < NEVER
        return is_undisturbed and self.start.acknowledged_ns < from_ns and until_ns < self.end.sent_ns


class ControlPeriods:
    """The periods of all controls that a run has set."""

    def __init__(self, facts: HistoryFacts) -> None:
        attempts = dict[tuple[str, RecordedUpdate], list[RecordedCall]]()
        for call in facts.history.calls:
            if call.update is not None and (call.unknown or _is_acknowledged(call)):
                attempts.setdefault((call.names[0], call.update), []).append(call)
        times = {(name, update.version): _summarize_attempts(calls) for (name, update), calls in attempts.items()}
        self._periods = dict[str, list[ControlPeriod]]()
        for name, update in attempts:
            if not update.lifts:
                start, end = times[name, update.version], times.get((name, update.version + 1), UpdateTimes())
                self._periods.setdefault(name, []).append(ControlPeriod(update, start, end))

    def list_possible(self, control: Control, name: str, payment: ObservedPayment) -> list[RecordedUpdate]:
        """Return the updates whose control may have applied to an account at some point of a payment."""
        return [
            update
            for update, start, end in self._select(control, name)
            if start.sent_ns <= payment.first_response_ns and payment.first_sent_ns <= end.acknowledged_ns
        ]

    def find_certain(self, control: Control, name: str, from_ns: int, until_ns: int) -> RecordedUpdate | None:
        """Return the update whose control applied to an account throughout an interval, or None."""
        return next((period.update for period in self._select(control, name) if period.covers(from_ns, until_ns)), None)

    def has_all_updates(self, name: str, until_ns: int) -> bool:
        """Return whether a later update's version proves that nobody else had changed an account by a given time."""
        updates = (times for period in self._periods.get(name, ()) for times in (period.start, period.end))
        return any(until_ns < times.sent_ns and times.acknowledged_ns < NEVER for times in updates)

    def _select(self, control: Control, name: str) -> Iterator[ControlPeriod]:
        return (period for period in self._periods.get(name, ()) if period.update.control == control)


def _is_acknowledged(call: RecordedCall) -> bool:
    return call.result is not None and call.result[0].outcome == ACCOUNT_UPDATED


def _summarize_attempts(calls: list[RecordedCall]) -> UpdateTimes:
    acknowledged_ns = min((call.responded_ns or NEVER for call in calls if _is_acknowledged(call)), default=NEVER)
    return UpdateTimes(calls[0].sent_ns, acknowledged_ns)
