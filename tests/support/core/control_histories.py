"""Random histories of accounts with blocks and maximum balances, which updates also give balance limits or redact."""

from typing import Final

from engine.core.accounts.controls import COPIED_BLOCK_SHIFT, ControlChanges, with_controls
from engine.core.accounts.velocity_limits import NO_LIMIT, with_limits
from engine.core.formats.record_objects import NO_ID, Event
from engine.core.formats.records import AccountFlag, Kind
from tests.support.core.adjustment_histories import Adjusting
from tests.support.core.run_histories import RunHistory
from tests.support.core.step_histories import HistoryOfLives, StepHistory
from tests.support.core.velocity_limit_histories import LIMITS
from tests.support.core.withdrawal_histories import WithdrawalHistory

BLOCKS: Final = (None, None, None, False, False, True)
MAXIMA: Final = (None, NO_LIMIT, 0, 5, 10, 10, 20, 20, 10**20, 17 * 10**37)
ADDED_LIMITS: Final = (0, 0, 0, 1, 1, 2)


class ControlHistory(StepHistory):
    """A history in which most account commands set controls, and some set velocity limits at the same time."""

    def creation(self, account: bytes) -> Event:
        command = super().creation(account)
        limits_credits = command.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
        return self._add_controls(command, None if limits_credits else self.random.choice(MAXIMA))

    def unit(self) -> list[Event]:
        return [self.account_command()] if self.chance(6) else super().unit()

    def changed(self, event: Event) -> Event:
        """Leave account commands unchanged, because a changed flag could give them limits that the API refuses."""
        return event if event.is_account_command else super().changed(event)

    def spoiled_command(self, event: Event) -> Event:
        return event

    def account_command(self) -> Event:
        command = super().account_command()
        if command.kind != Kind.UPDATE_ACCOUNT or command.credit != NO_ID:
            return command
        account = self.model.accounts.get(command.debit)
        if account is not None and account.flags & AccountFlag.CLOSED and self.chance(2):
            command = command._replace(flags=self.random.choice((0, *[AccountFlag.CLOSED] * 3)))
            return with_controls(command, ControlChanges((False, False), redacts=True))
        if command.flags & AccountFlag.FROZEN and self.chance(1.5):
            command = command._replace(flags=0)
        return self._add_controls(command, self.random.choice(MAXIMA), self.random.choice(ADDED_LIMITS))

    def _add_controls(self, command: Event, balance_max: int | None, added_limit: int = 0) -> Event:
        if self.chance(4):
            return command
        blocks = (self.random.choice(BLOCKS), self.random.choice(BLOCKS))
        command = with_controls(command, ControlChanges(blocks, balance_max, added_limit))
        return with_limits(command, list(map(self.random.choice, LIMITS * 2))) if self.chance(5) else command


class AdjustingControlHistory(ControlHistory, Adjusting):
    """Adjusts reservations on accounts with controls."""


class ChainControlHistory(ControlHistory, HistoryOfLives):
    """Runs whole cross-group transactions within one record, on accounts with controls."""


class ResolvedControlHistory(ControlHistory, WithdrawalHistory):
    """Runs chains with resolved plans on accounts with controls."""


class RunControlHistory(ControlHistory, RunHistory):
    """Runs plain cross-group posts on accounts with controls."""


class BucketBlockHistory(ControlHistory):
    """Blocks split accounts at their home, and copies blocks to buckets."""

    def opening(self) -> list[Event]:
        self.splits = True
        return super().opening()

    def bucket(self) -> Event:
        command = super().bucket()
        return command._replace(flags=int(command.flags) | self.random.randrange(4) << COPIED_BLOCK_SHIFT)

    def _add_controls(self, command: Event, balance_max: int | None, added_limit: int = 0) -> Event:
        account = self.model.accounts.get(command.debit)
        if command.kind != Kind.UPDATE_ACCOUNT or account is None or not account.is_head:
            return command
        return with_controls(command, ControlChanges(tuple(self.random.choices((None, False, True), k=2))))
