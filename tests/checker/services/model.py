"""Derives from the chains of a history the request and the payment of each leg, and the reads that follow from them."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from chaos.generator.operations import Chain, Leg
from postingengine import Flag, Kind


class Line(NamedTuple):
    """A line of a statement, with names instead of ids and with amounts in minor units."""

    payment: str
    request: str
    leg: str
    counter_account: str
    amount: int
    balance: int


class ServiceModel:
    """The requests of a history. No two of its legs may share an id."""

    def __init__(self, chains: Iterable[Chain]) -> None:
        self.requests: dict[str, list[Leg]] = {}
        self._request_ids, self._originals = dict[str, str](), dict[str, str]()
        for chain in chains:
            if legs := [leg for leg in chain if leg.kind != Kind.POST or Flag.KEEP_REST not in leg.flags]:
                self.requests[legs[0].id] = legs
                self._request_ids |= {leg.id: legs[0].id for leg in legs}
                self._originals |= {leg.id: leg.of or legs[0].of * (legs[0].kind == Kind.REVERSE) for leg in legs}

    def find_request(self, leg: str) -> str:
        return self._request_ids.get(leg, leg)

    def find_payment(self, leg: str) -> str:
        while self._originals.get(leg):
            leg = self._originals[leg]
        return self.find_request(leg)

    def list_payments(self, account: str, readable: Mapping[str, bool]) -> set[str]:
        """Return the payments of an account, or of all accounts, of which each leg has a readable account."""
        return {
            id
            for id, legs in self.requests.items()
            if any(not leg.of and account in (leg.debit, leg.credit) for leg in legs) or not (account or legs[0].of)
            if legs[0].kind != Kind.REVERSE and all(readable[leg.debit] or readable[leg.credit] for leg in legs)
        }


def merge_lines(lines: Sequence[Line]) -> list[Line]:
    """Add up the neighboring lines of each request and payment. The oldest line must come first."""
    merged = []
    for _, group in groupby(lines, lambda line: (line.payment, line.request)):
        *earlier, last = legs = list(group)
        has_one_partner = all(line.counter_account == last.counter_account for line in earlier)
        fields = {"leg": "" if earlier else last.leg, "counter_account": last.counter_account * has_one_partner}
        merged.append(last._replace(amount=sum(line.amount for line in legs), **fields))
    return merged
