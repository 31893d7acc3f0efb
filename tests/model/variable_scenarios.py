"""Scenarios in which a chain pays from several sources, while other transfers change their balances."""

from engine.core.formats.records import Flag, Kind
from tests.model.chains import Leg, request
from tests.model.ledger import Account
from tests.model.scenarios import FREE, RESERVE, A, B, C, funded, owing, plain
from tests.model.setup import Scenario


def pay_from(sources: tuple[str, ...], amount: int, kind: Kind = Kind.POST) -> list[Leg]:
    """Return the legs that pay `amount` to the shop from these sources in order."""
    flags = [Flag.BALANCING_DEBIT, *[Flag.BALANCING_DEBIT | Flag.REMAINDER] * (len(sources) - 2), Flag.REMAINDER]
    return [Leg(source, "shop", amount, kind, own_flags) for source, own_flags in zip(sources, flags, strict=True)]


def two_sources(shop: Account = FREE) -> Scenario:
    """Build a payment over three groups, whose second source has enough only if a rival does not come first."""
    payment = request("pay", *pay_from(("promo", "cash"), 7), sides=((A, C), (B, C)))
    accounts = {(A, "promo"): funded(3), (B, "cash"): funded(5), (B, "x"): FREE, (C, "shop"): shop}
    title = "a payment from two sources" + (" to a limited account" if shop.flags else "")
    return Scenario(title, accounts, (payment, plain("rival", "cash", "x", 2, (B, B))), groups=3)


def sources_around_the_coordinator(kind: Kind) -> Scenario:
    """Build a payment whose first and last sources are in the shop's group, which prepares before the second."""
    legs = pay_from(("promo", "gift", "cash"), 8, kind)
    payment = request("pay", *legs, sides=((A, A), (B, A), (A, A)), decider=B)
    accounts = {(A, "promo"): funded(2), (B, "gift"): funded(3), (A, "cash"): funded(4), (A, "shop"): FREE}
    rivals = plain("rival", "gift", "shop", 2, (B, A)), plain("top-up", "shop", "promo", 1, (A, A))
    return Scenario(f"a {kind.name} from three sources in two groups", accounts, (payment, *rivals))


def holding() -> tuple[Scenario, ...]:
    """Return the scenarios in which all invariants must hold."""
    return (
        *(two_sources(), two_sources(owing(7))),
        *(sources_around_the_coordinator(Kind.POST), sources_around_the_coordinator(RESERVE)),
    )
