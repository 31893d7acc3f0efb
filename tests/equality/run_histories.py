"""Generates random histories with batches of plain posts, which routers send as runs (`engine.core.runs`)."""

from engine.core.records import Kind
from tests.equality.acts import Act, Balance, Batch, Leg, Line, Read
from tests.equality.histories import Writer

EXTRA_NAMES = "ghijklm"
"""Additional accounts, because the posts of one batch must not share any."""


class RunWriter(Writer):
    """Generates a random history in which most actions are batches of plain posts.

    The other actions retry, reverse and reuse those posts, and change their accounts.
    """

    def history(self, acts: int) -> list[Line]:
        """Generate `acts` actions as `Writer` does, with more accounts."""
        for name in EXTRA_NAMES:
            self._open(name)
        return super().history(acts)

    def _look(self) -> Act:
        """Choose a read, but none at a transfer's booking time, because a batch has no order across groups."""
        act = super()._look()
        is_at_transfer = isinstance(act, Balance) and any(leg.id == act.at for leg in self._legs)
        return Read(act.name) if isinstance(act, Balance) and is_at_transfer else act

    def _act(self) -> Act:
        if self._callers > 1 or self.rng.random() < 0.4:  # Concurrent batches have too many possible orders.
            return super()._act()
        batches = [line.act for line in self._lines if isinstance(line.act, Batch)]
        if batches and self.rng.random() < 0.15:
            return self.rng.choice(batches)
        names = self.rng.sample(list(self._accounts), len(self._accounts))
        legs = [
            Leg(Kind.POST, debit, credit, self._amount(), self._name("t"), day=self._day(), ledger=self._ledger(debit))
            for debit, credit in zip(names[::2], names[1::2], strict=False)
        ]
        self._legs += legs
        self._chains += [(leg,) for leg in legs]
        return Batch(tuple((leg,) for leg in legs))
