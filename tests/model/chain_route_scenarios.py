"""Scenarios in which one attempt of a chain runs in its home groups, and another on the buckets of a single group."""

from engine.core.formats.records import AccountFlag, Kind
from tests.model.chains import Layout, Leg, Request, plan
from tests.model.ledger import FROZEN, Account
from tests.model.scenarios import FREE, A, B, C, funded
from tests.model.setup import Scenario


def sale(coordinator: int = C, kind: Kind = Kind.POST, *, cash: int = 5, is_frozen: bool = False) -> Scenario:
    """Build a sale from cash (home B) to a shop (home A), with a commission for fees (home C).

    With `is_frozen`, the shop's home refuses the sale, although its bucket in B would accept it.
    """
    legs = (Leg("cash", "shop", 5, kind), Leg("shop", "fees", 1, kind))
    layouts = (Layout(legs, plan(((B, A), (A, C)), coordinator)), Layout(legs, plan(((B, B), (B, B)))))
    shop = Account(flags=FROZEN if is_frozen else AccountFlag.NONE)
    accounts = {(B, "cash"): funded(cash), (B, "shop"): FREE, (B, "fees"): FREE, (A, "shop"): shop, (C, "fees"): FREE}
    title = f"{kind.name} from {cash}, coordinated by {'ABC'[coordinator]}" + ", frozen shop" * is_frozen
    return Scenario(title, accounts, (Request("sale", layouts),), groups=3)


def holding() -> tuple[Scenario, ...]:
    """Return the scenarios in which all invariants must hold."""
    sales = (
        sale(coordinator, cash=cash, is_frozen=is_frozen)
        for coordinator in (B, C)
        for cash in (4, 5)
        for is_frozen in (False, True)
    )
    return *sales, sale(kind=Kind.RESERVE)
