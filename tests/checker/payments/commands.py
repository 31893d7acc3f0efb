"""The commands of whole payments, with their script lines and their messages. Amounts are in minor units.

payments pay p1 amount=9 sources=promo,cash to=loan:debt,fees:cap=2,shop via=escrow conditions=cash:at_least=5
payments reserve p2 amount=9 sources=cash to=shop:share=2,fees:share=1 timeout=1000
payments commit c1 amount=4 of=p2 keep_rest flags=FORCE ; refund r1 amount=all of=p2     # one request
payments release x of=p2 prevent=cash,shop ; refund r2 amount=1 of=p1 others=p3 description=late
payments refund r3_k1 amount=1 of=p1 leg=source:1 keyed_legs                             # names a further leg of p1
payments reserve p4 amount=30 sources=cash to=shop:amount=20,loan:amount=10 fees=shop:fees:10:1    # 10% + 1
payments commit c4 of=p4 named=shop:5,loan:all:keep                                      # keeps the fees of loan
dry-run adjust a1 amount=12 of=p2 expects=9
payment p1                                                                               # GetPayment
"""

from dataclasses import dataclass, fields
from decimal import Decimal
from typing import Final, TypeAlias

from postingengine import Flag, id_of_name
from postingengine.common.spelling import format_amount, format_id
from postingengine.v1 import payment_pb2 as api
from tests.equality.acts import _named, _options
from tests.equality.names import id_of, name_of

ALL: Final = "all"
SCALE: Final = 2
PAYMENT_WORDS: Final = ("payments", "dry-run", "payment")


@dataclass(frozen=True)
class Payment:
    """A new payment, or a request that follows one. No two different payments of a scenario share an id."""

    action: str
    """One of pay, reserve, commit, release, adjust and refund."""
    id: str
    amount: int | str = 0
    of: str = ""
    """The id of the earlier payment."""
    sources: str = ""
    to: str = ""
    via: str = ""
    conditions: str = ""
    flags: Flag = Flag.NONE
    timeout: int = 0
    keep_rest: bool = False
    backwards: bool = False
    expects: int = 0
    """The total that an adjustment expects, or 0 for any."""
    leg: int | str = ""
    """The label of the leg by whose id the request names the earlier payment."""
    others: str = ""
    prevent: str = ""
    """The first source and the first destination of a hold that may not have arrived."""
    keyed_legs: bool = False
    description: str = ""
    fees: str = ""
    """The fees of a basket, each with its destination, its account, its percentage and its fixed amount."""
    named: str = ""
    """The destinations of a basket that a later request names, each with its amount."""

    @property
    def is_basket(self) -> bool:
        return ":amount=" in self.to

    @property
    def followed_ids(self) -> list[str]:
        return [id for id in (self.of, *self.others.split(",")) if id]

    @property
    def named_id(self) -> str:
        return derive_id(self.of, self.leg) if self.leg else self.of

    def __str__(self) -> str:
        return " ".join([self.action, self.id, *_options(self, [field.name for field in fields(self)[2:]])])


@dataclass(frozen=True)
class PostPayments:
    """Sends payments in one request."""

    payments: tuple[Payment, ...]
    is_dry_run: bool = False

    def __str__(self) -> str:
        return f"{'dry-run' if self.is_dry_run else 'payments'} {' ; '.join(map(str, self.payments))}"


@dataclass(frozen=True)
class GetPayment:
    """Reads a payment with its state."""

    of: str

    def __str__(self) -> str:
        return f"payment {self.of}"


PaymentCommand: TypeAlias = PostPayments | GetPayment


def parse_payment_command(text: str) -> PaymentCommand:
    """Parse a line that starts with one of the `PAYMENT_WORDS`."""
    word, _, arguments = text.partition(" ")
    if word == "payment":
        return GetPayment(arguments)
    payments = (Payment(action, id, **_named(options)) for action, id, *options in map(str.split, arguments.split(";")))
    return PostPayments(tuple(payments), word == "dry-run")


def parse_parts(text: str) -> list[tuple[str, str, int]]:
    """Return the account, the rule and the number of each item of a list such as "loan:debt,fees:cap=2,shop"."""
    items = ([*item.replace("=", ":").split(":"), "", ""] for item in text.split(",") if item)
    return [(account, rule, int(number or 0)) for account, rule, number, *_ in items]


def parse_fees(terms: Payment, destination: str) -> list[tuple[str, int, int]]:
    """Return the account, the percentage and the fixed amount of each fee of a destination."""
    items = (item.split(":") for item in terms.fees.split(",") if item)
    return [(account, int(percent), int(fixed)) for name, account, percent, fixed in items if name == destination]


def parse_named(text: str) -> list[tuple[str, int | str, bool]]:
    """Return the account and the amount of each item of a list such as "shop:5,loan:all:keep", and if it keeps fees."""
    items = (item.split(":") for item in text.split(",") if item)
    return [(name, amount if amount == ALL else int(amount), bool(keep)) for name, amount, *keep in items]


def derive_id(name: str, label: int | str, *, keeps_key: bool = False) -> str:
    """Return the name of the id that `leg_id` derives, or with `keeps_key` the one that `id_for` derives."""
    id = id_of_name(f"{_spell(name)}/{label}").bytes
    return name_of(id[:4] + id_of(name)[4:9] + id[9:] if keeps_key else id)


def parse_amount(text: str) -> int:
    """Return the minor units of an amount in a response."""
    return int(Decimal(text).scaleb(SCALE))


def build_payment_message(command: PaymentCommand) -> api.PostPaymentsRequest | api.GetPaymentRequest:
    """Return the request of a command."""
    if isinstance(command, GetPayment):
        return api.GetPaymentRequest(id=_spell(command.of))
    return api.PostPaymentsRequest(payments=map(_build_payment, command.payments), dry_run=command.is_dry_run)


def _spell(name: str) -> str:
    return name and format_id(id_of(name))


def _format(amount: int | str) -> str:
    return ALL if amount == ALL else format_amount(amount, SCALE) if amount else ""


def _build_payment(payment: Payment) -> api.Payment:
    message = api.Payment(
        id=_spell(payment.id), ledger="EUR", amount="" if payment.is_basket else _format(payment.amount)
    )
    message.keyed_legs, message.description = payment.keyed_legs, payment.description
    message.flags.extend(map(int, payment.flags))
    for account, bound, amount in parse_parts(payment.conditions):
        message.conditions.add(account=_spell(account), **{bound: format_amount(amount, SCALE)})
    if payment.of:
        action = getattr(
            message, "partial_release" if payment.named and payment.action == "release" else payment.action
        )
        options = {"keep_rest": payment.keep_rest, "backwards": payment.backwards}
        options |= {"expected_total": _format(payment.expects), "expires_after_s": payment.timeout}
        options["others"] = list(map(_spell, payment.followed_ids[1:]))
        options["destinations"] = [
            {"account": _spell(name), "amount": _format(amount), "keep_fees": keeps_fees}
            for name, amount, keeps_fees in parse_named(payment.named)
        ]
        if payment.prevent:
            source, destination = map(_spell, payment.prevent.split(","))
            options["or_prevent"] = api.Payment.Prevention(source=source, destination=destination)
        options = {name: value for name, value in options.items() if value}
        action.MergeFrom(type(action)(payment=_spell(payment.named_id), **options))
        return message
    pay = message.pay
    pay.sources.extend(map(_spell, payment.sources.split(",")))
    pay.via, pay.reserve, pay.expires_after_s = _spell(payment.via), payment.action == "reserve", payment.timeout
    for account, rule, number in parse_parts(payment.to):
        value = True if rule == "debt" else _format(number) if rule in ("cap", "amount") else str(number)
        destination = pay.destinations.add(account=_spell(account), **({rule: value} if rule else {}))
        for fee_account, percent, fixed in parse_fees(payment, account):
            destination.fees.add(account=_spell(fee_account), percent=str(percent), fixed=_format(fixed))
    return message
