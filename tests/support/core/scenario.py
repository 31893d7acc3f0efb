"""Helpers for concise single-group scenarios that run on both the model and the kernel."""

from collections.abc import Sequence
from typing import Any, Final

from engine.core.accounts.controls import NO_CHANGES, ControlChanges, with_controls
from engine.core.accounts.velocity_limits import with_limits
from engine.core.formats.record_objects import Event
from engine.core.formats.records import Flag, Kind
from engine.core.outcomes import Outcome
from engine.core.placement import compute_account_slot
from tests.support.core.histories import SECOND, SEED, name, names_here, settings
from tests.support.core.model_and_kernel import Twins

ALICE, BOB, CAROL, DAVE = names_here(4)
BEGIN: Final = 1_000 * SECOND


class Story:
    """A scenario for one group with two ledgers. Time advances only through `wait`."""

    def __init__(self, **bounds: int) -> None:
        self.twins = Twins(**bounds)
        self.now = BEGIN
        self.used = 0
        self.twins.settings(settings(), self.now)

    @property
    def model(self) -> Any:
        return self.twins.model

    def new_id(self) -> bytes:
        self.used += 1
        return name(5_000_000 + self.used)

    def new_account(self, *, elsewhere: bool = False, prefix: bytes = b"") -> bytes:
        """Return an unused account id that belongs to this group, or to the other group if `elsewhere` is set."""
        while True:
            account_id = prefix + self.new_id()[len(prefix) :]
            if (compute_account_slot(account_id, SEED) >= 4096 - 600) == elsewhere:
                return account_id

    def wait(self, seconds: float) -> None:
        self.now += int(seconds * SECOND)

    def tell(self, *events: Event) -> list[Outcome]:
        """Apply one log record and return its outcomes. Invalid events are dropped and have no outcome."""
        return [Outcome(result.outcome) for result in self.twins.apply(list(events), self.now).results]

    def create(self, *accounts: bytes, **fields: Any) -> list[Outcome]:
        events = [Event(id=account, kind=Kind.CREATE_ACCOUNT, **{"ledger": 1, **fields}) for account in accounts]
        return self.tell(*events)

    def update(
        self,
        account: bytes,
        limits: Sequence[int | None] = (None,) * 6,
        controls: ControlChanges = NO_CHANGES,
        **fields: Any,
    ) -> Outcome:
        known = self.model.accounts.get(account)
        defaults = {
            "id": self.new_id(),
            "ledger": known.ledger if known else 1,
            "timeout_or_version": known.version if known else 1,
            "amount": known.overdraft if known else 0,
        }
        command = Event(kind=Kind.UPDATE_ACCOUNT, debit=account, **{**defaults, **fields})
        return self.tell(with_limits(with_controls(command, controls), limits))[0]

    def event(self, kind: Kind, debit: bytes, credit: bytes, amount: int = 0, **fields: Any) -> Event:
        return Event(
            **{"id": self.new_id(), "ledger": 1, **fields}, kind=kind, debit=debit, credit=credit, amount=amount
        )

    def post(self, debit: bytes, credit: bytes, amount: int, **fields: Any) -> Outcome:
        return self.tell(self.event(Kind.POST, debit, credit, amount, **fields))[0]

    def give(self, account: bytes, amount: int) -> None:
        """Credit an account from a new account that has no limits."""
        source = self.new_account()
        self.create(source, ledger=self.model.accounts[account].ledger)
        ledger = self.model.accounts[account].ledger
        assert self.post(source, account, amount, flags=Flag.FORCE, ledger=ledger) == Outcome.POSTED

    def take(self, account: bytes, amount: int) -> None:
        """Debit an account, bypassing its limits."""
        sink, ledger = self.new_account(), self.model.accounts[account].ledger
        self.create(sink, ledger=ledger)
        assert self.post(account, sink, amount, flags=Flag.FORCE, ledger=ledger) == Outcome.POSTED

    def balances(self, account: bytes) -> tuple[int, int, int, int]:
        """Return (debits posted, credits posted, debits reserved, credits reserved)."""
        found = self.model.accounts[account]
        return found.debits.posted, found.credits.posted, found.debits.reserved, found.credits.reserved


def chain(*events: Event) -> list[Event]:
    """Link events into one chain."""
    return [*(event._replace(flags=event.flags | Flag.LINKED) for event in events[:-1]), events[-1]]
