"""Random histories of accounts with velocity limits."""

import msgspec

from engine.core.accounts.velocity_limits import NO_LIMIT, with_limits
from engine.core.business_days import DAY_NS, Calendar
from engine.core.formats.record_objects import Event
from engine.core.formats.records import Kind
from engine.core.settings import Settings
from tests.support.core.histories import HERE, SECOND, settings
from tests.support.core.step_histories import StepHistory

LIMITS = ((None, None, None, NO_LIMIT, 11, 10**20), (None, 12, 20, 20, 30, 45), (None, NO_LIMIT, 30, 50, 17 * 10**37))
LEAPS = (DAY_NS // 3, DAY_NS, DAY_NS, 3 * DAY_NS, 20 * DAY_NS, 400 * DAY_NS)


class Limited(StepHistory):
    """A history in which most accounts have velocity limits and time jumps across business days."""

    def next_time(self) -> int:
        if self.chance(8):
            self.time += self.random.choice(LEAPS)
        elif self.chance(8):
            self.time += DAY_NS - self.time % DAY_NS - self.random.choice((0, 1, SECOND))
        return super().next_time()

    def in_one_ledger(self, event: Event) -> Event:
        """Choose the accounts mostly from the same three, so that their daily limits are reached."""
        debit, credit = self.random.sample(HERE[3:6], 2)
        return super().in_one_ledger(event) if self.chance(8) else event._replace(debit=debit, credit=credit, ledger=1)

    def limited(self, command: Event) -> Event:
        is_plain = self.chance(4) or command.credit != bytes(16)
        return command if is_plain else with_limits(command, list(map(self.random.choice, LIMITS * 2)))

    def creation(self, account: bytes) -> Event:
        return self.limited(super().creation(account)._replace(amount=1000))

    def account_command(self) -> Event:
        command = super().account_command()
        return self.limited(command) if command.kind == Kind.UPDATE_ACCOUNT else command

    def settings(self, epoch: int) -> Settings:
        calendar = Calendar(epoch, "UTC", self.random.choice((1, 1000, 1440)), self.random.choice(((), (6, 7))))
        found = settings(max(2, len(self.model.ledgers)))
        return msgspec.structs.replace(found, days=msgspec.structs.replace(found.days, calendar=calendar))
