"""The one-group ledger model, with responses in the form in which `Caller` records them."""

import copy
from dataclasses import replace
from functools import cache
from typing import Final

from chaos.generator.transfers import EXPIRY_PERIOD_S
from engine.config import initial_settings
from engine.core.formats.records import AMOUNT_ALL, Flag, Kind
from engine.core.model.steps import StepModel
from engine.core.outcomes import Outcome
from tests.equality.acts import Chain, Expire, Leg, Opening, Read, Statement, Transfer, Update
from tests.equality.cluster import Layout, config_of
from tests.equality.orders import NS, build_command, burned, events_of, picture, read_account
from tests.equality.play import id_of, name_of
from tests.interleavings.history import FAULT, Item
from tests.simulation.groups.virtual_time import BEGIN_NS

POSTED: Final = Outcome.POSTED.name
REFUSED: Final = "refused"
"""Stands for every refusal of a chain of several legs, because such a chain may report any of its valid reasons."""
ID_REUSED: Final = "ID_REUSED"
NOT_FOUND: Final = f"{FAULT}TRANSFER_NOT_FOUND"
BALANCING: Final = Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT


def has_open_amount(leg: Leg) -> bool:
    """Return whether the ledger, and not the caller, determines the amount of a transfer."""
    return leg.amount == AMOUNT_ALL or bool(leg.flags & BALANCING)


def summarize(outcomes: list[str]) -> str:
    """Reduce the outcomes of a chain's legs to one response."""
    if len(set(outcomes)) == 1 and (len(outcomes) == 1 or outcomes[0] == POSTED):
        return outcomes[0]
    if POSTED in outcomes:
        return ", ".join(outcomes)
    return Outcome.CHAIN_ABORTED.name if Outcome.CHAIN_ABORTED.name in outcomes else REFUSED


def agrees(response: str, expected: str) -> bool:
    """Return whether a response matches the model's. A read may report a refusal before the reason is settled."""
    return response == expected or (response == REFUSED and not expected.startswith((POSTED, FAULT)))


def format_entries(entries: list[tuple[str, int]]) -> str:
    """Format a statement's transfer ids and signed amounts, ignoring their order and entries of zero."""
    return " ".join(f"{name}{amount:+}" for name, amount in sorted(entries) if amount) or "empty"


@cache
def _empty_ledger() -> StepModel:
    ledger = StepModel(0)
    ledger.apply_settings(initial_settings(config_of(Layout(1))), BEGIN_NS)
    return ledger


class OneGroup:
    """A single group that applies items one at a time. Only `Expire` advances its clock."""

    def __init__(self) -> None:
        empty = _empty_ledger()
        constants = {id(value): value for value in (empty.settings, empty.slot_owners, empty.ledgers)}
        self.ledger = copy.deepcopy(empty, constants)
        self._imposed: dict[Item, str] = {}
        self._linked_ids: set[str] = set()

    def apply(self, item: Item) -> str:
        """Apply an item and return its response."""
        if item in self._imposed:
            return self._imposed[item]
        if isinstance(item, Read):
            return read_account(self.ledger, id_of(item.name))
        if isinstance(item, Transfer):
            return self._read_transfer(item.id)
        if isinstance(item, Statement):
            return self._read_statement(id_of(item.name))
        if isinstance(item, Expire):
            self.ledger.apply_chains([], self.ledger.time + (item.periods * EXPIRY_PERIOD_S + 1) * NS)
            return ""
        return self._post(item) if isinstance(item, tuple) else self._change_account(item)

    def _change_account(self, command: Opening | Update) -> str:
        return Outcome(self.ledger.apply_chains([[build_command(command)]], BEGIN_NS).results[0].outcome).name

    def impose(self, item: Item, response: str) -> bool:
        """Give an item the effect that `response` reports, although the model itself would respond otherwise.

        Returns False if the ledger cannot have that effect, such as a payment that overdraws an account.
        """
        if response.startswith(FAULT) or isinstance(item, Read | Transfer | Statement):
            return True
        if not isinstance(item, tuple):
            return response != Outcome.ACCOUNT_UPDATED.name
        self._imposed[item] = response
        if response.startswith(f"{POSTED} "):
            return self._post((replace(item[0], amount=int(response.split()[1])),)) == response
        if POSTED in response:
            return False
        self.ledger.apply_steps(burned(list(events_of(item))), BEGIN_NS)
        self._imposed |= {Transfer(leg.id): response if len(item) == 1 else REFUSED for leg in item}
        return True

    def fingerprint(self) -> str:
        """Return a text that is equal for states that respond equally."""
        return picture(self.ledger)

    def _post(self, chain: Chain) -> str:
        if len(chain) > 1:
            self._linked_ids.update(leg.id for leg in chain)
        results = self.ledger.apply_chains([list(events_of(chain))], BEGIN_NS).results
        response = summarize([Outcome(result.outcome).name for result in results])
        if response == POSTED and len(chain) == 1 and has_open_amount(chain[0]):
            return self._read_transfer(chain[0].id)
        return response

    def _read_transfer(self, name: str) -> str:
        stored = self.ledger.history.get(id_of(name))
        if stored is None:
            return NOT_FOUND
        if stored.outcome == Outcome.POSTED:
            return f"{POSTED} {stored.event.amount if stored.event.kind == Kind.ADJUST else stored.moved}"
        return REFUSED if name in self._linked_ids else Outcome(stored.outcome).name

    def _read_statement(self, account: bytes) -> str:
        entries = []
        for stored in self.ledger.history.values():
            event = stored.event
            if stored.outcome == Outcome.POSTED and event.kind in (Kind.POST, Kind.COMMIT, Kind.REVERSE):
                sign = (account == event.credit) - (account == event.debit)
                amount = stored.moved * (-sign if event.kind == Kind.REVERSE else sign)
                entries.append((name_of(event.id), amount))
        return format_entries(entries)
