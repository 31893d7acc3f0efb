"""Draws reads of the accounts and transfers that a history has used."""

from collections.abc import Iterator

from chaos.generator.features import Feature
from chaos.generator.limits import RECEIPTS_MAX, REQUEST_ITEMS_MAX, draw_size
from chaos.generator.operations import (
    Accounts,
    Balance,
    History,
    Leg,
    Legs,
    List,
    Open,
    Read,
    Reading,
    Receipt,
    Statement,
    Totals,
    Transfer,
)
from chaos.generator.transfers import METADATA, TransferGenerator


class ReadGenerator:
    """Draws the reads of one history."""

    def __init__(self, transfers: TransferGenerator) -> None:
        self._transfers, self._rng = transfers, transfers.rng

    def draw_reads(self, count: int) -> list[Reading]:
        """Return reads of any kind, most of which must reflect the latest transfer."""
        leg = self._transfers.list_sent_legs()[-1]
        names = [name for name in (leg.debit, leg.credit) if name in self._transfers.accounts]
        reads = [read for name in names for read in self._read_account(name)]
        return self._rng.choices([*reads, *self._read_transfer(leg), *self._search()], k=count)

    def read_everything(self) -> Iterator[Reading]:
        """Yield every kind of read: each main account's state and statement, and a sample of the other reads."""
        rng, legs = self._rng, self._transfers.list_sent_legs()
        for index, name in enumerate((*self._transfers.hot, *self._transfers.plain)):
            state, statement, *others = self._read_account(name)
            yield from (state, statement, *(rng.sample(others, 2) if index else others))
        for leg in rng.sample(legs, min(3, len(legs))):
            yield from self._read_transfer(leg)
        yield from self._search()

    def draw_large_read(self) -> Reading:
        """Return a read with as many ids as a request may have, or one more."""
        rng, transfer_id = self._rng, self._transfers.sent[0][0].id
        reads: list[Reading] = [
            Read(rng.choice(self._transfers.hot), draw_size(rng, REQUEST_ITEMS_MAX)),
            Transfer(transfer_id, draw_size(rng, REQUEST_ITEMS_MAX)),
            Receipt(transfer_id, draw_size(rng, RECEIPTS_MAX)),
        ]
        return rng.choice(reads)

    def _read_account(self, name: str) -> Iterator[Reading]:
        rng, legs = self._rng, self._transfers.list_sent_legs()
        yield Read(name)
        for basis in ("booked", "value"):
            yield Statement(name, basis, *self._draw_paging())
            yield Balance(name, rng.choice((legs[-1].id, rng.choice(legs).id, str(rng.randint(-2, 2)))), basis)
        yield List(name, "", *self._draw_paging(), newest=True)
        yield List(name, "", *self._draw_paging(), refusals=rng.random() < 0.5, code=rng.choice((0, 0, 7)))
        yield List(name, "", *self._draw_paging(), holds=True)

    @staticmethod
    def _read_transfer(leg: Leg) -> list[Reading]:
        return [Transfer(leg.id), Legs(leg.id), History(leg.id), Receipt(leg.id)]

    def _search(self) -> Iterator[Reading]:
        rng = self._rng
        yield from (Open(*self._draw_paging()), Accounts(*self._draw_paging()), Totals())
        yield List("-", "", *self._draw_paging(), newest=rng.random() < 0.5, since="never")
        if self._transfers.uses(Feature.TEXTS):
            for reference in "rs":
                yield List("-", reference, *self._draw_paging(), refusals=rng.random() < 0.3, newest=rng.random() < 0.5)
            yield List("-", "", *self._draw_paging(), ref_text="order")
            yield List("-", "", *self._draw_paging(), meta=rng.choice(METADATA))
            yield Accounts(*self._draw_paging(), meta=rng.choice(METADATA))

    def _draw_paging(self) -> tuple[int, str]:
        """Return a page size, and the change to the cluster after the first page."""
        transfers, rng = self._transfers, self._rng
        if transfers.uses(Feature.LARGE_REQUESTS):
            return rng.choice((0, draw_size(rng, REQUEST_ITEMS_MAX))), ""
        if transfers.avoided_group is not None:
            return 0, ""
        if transfers.uses(Feature.CHANGES_BETWEEN_PAGES, 0.3):
            return rng.choice((1, 2)), rng.choice(("grow", *transfers.hot))
        return rng.choice((0, 0, 0, 20, 5)), ""
