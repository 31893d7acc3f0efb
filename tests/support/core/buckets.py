"""Builds split accounts and their buckets in one group's ledger."""

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import AccountFlag, Kind
from engine.core.model.state import ModelAccount
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.split.buckets import build_bucket_row, share_id
from tests.support.core.histories import ELSEWHERE
from tests.support.core.scenario import ALICE, BOB, CAROL, Story
from tests.support.core.steps import FAR, OURS, FarStory

LIMITED = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
SHOP = ELSEWHERE[0]
"""An account whose home is in another group."""
FAR_SHARE = share_id(FAR, 7)


class Buckets(FarStory):
    """Scenario in which group 0 holds buckets of two split accounts, in addition to ordinary accounts.

    Alice's home is this group, and the shop's home is another group.
    """

    def __init__(self, flags: int = LIMITED) -> None:
        Story.__init__(self)
        self.create(ALICE, flags=flags)
        self.create(BOB, CAROL)
        assert self.split(ALICE, flags) == self.split(SHOP, flags) == (Outcome.BUCKET_MADE, ResultFlag.NONE)

    def split(self, account: bytes, flags: int = 0, version: int = 1, ledger: int = 1) -> tuple[int, int]:
        (event,) = unpack(build_bucket_row(account, ledger=ledger, code=0, flags=flags, version=version))
        (result,) = self.twins.apply([event], self.now).results
        return result.outcome, result.flags

    def share(self, account: bytes) -> ModelAccount:
        found: ModelAccount = self.model.accounts[self.model.accounts[account].partner]
        return found

    def short(self, *events: Event) -> tuple[int, Outcome] | None:
        """Apply a transfer or chain, and return the failing leg and the reason if it is underfunded (SHORT)."""
        found = {
            (r.outcome, r.flags, r.position, r.timestamp) for r in self.twins.apply(list(events), self.now).results
        }
        ((outcome, flags, leg, reason),) = found
        return (leg, Outcome(reason)) if (outcome, flags) == (0, ResultFlag.SHORT) else None

    def move(self, amount: int, *, to: bytes | None = None, out_of: bytes | None = None) -> PlannedTransaction:
        """Build a funding transaction between a share account of this group and one of another group."""
        if to is not None:
            event = self.event(Kind.POST, FAR_SHARE, self.model.accounts[to].partner, amount)
            return self.chain(event, sides=((FAR, OURS),))
        event = self.event(Kind.POST, self.model.accounts[out_of].partner, FAR_SHARE, amount)
        return self.chain(event, sides=((OURS, FAR),))

    def bring(self, account: bytes, amount: int) -> None:
        """Fund the account's bucket from another group's share account."""
        chain = self.move(amount, to=account)
        assert self.states(StepCommand(Step.DECIDE, OURS, chain, (amount,))) == [State.POSTED]


def group_of_share(account_id: bytes) -> int:
    """Return the group of a share account, the system-owned account that books a bucket's moves to other buckets.

    The group is encoded in the id instead of being derived from a hash.
    """
    return int.from_bytes(account_id[10:12], "little")
