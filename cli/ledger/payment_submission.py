"""Posts, predicts or proposes the payment of a command, whose legs the server builds, and prints its result."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from decimal import Decimal
from typing import Any, Final, NamedTuple

import click

from cli.ledger.conditions import require_conditions_met
from cli.ledger.leg_labels import list_leg_labels
from cli.ledger.new_ids import generate_chain_id
from cli.ledger.payment import print_prediction
from cli.ledger.submit import (
    build_post_error,
    build_read_error,
    parse_amount_argument,
    print_chain_results,
    require_posted,
    result_to_json,
    warn_about_missing_balances,
)
from cli.security.proposing import Proposing
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.account_names import format_typed_id
from operations.common.connection import Server
from operations.common.output import print_json
from operations.common.values import id_text
from operations.options.common import build_transfer_refusal
from postingengine import (
    AMOUNT_ALL,
    Client,
    Commit,
    Fault,
    InvalidItem,
    Kind,
    Pay,
    Payment,
    PaymentLeg,
    PaymentResult,
    Refund,
    Release,
    Result,
    StoredTransfer,
    Transfer,
    as_id,
    minor_units,
)
from postingengine.common.conditions import is_condition
from postingengine.common.ids import has_placement_key, new_id_without_placement
from postingengine.common.spelling import ALL
from postingengine.results import NO_POSITION, REPLAYED, as_reserved, result_of

_ARGUMENT_FIELDS: Final = ("amount", "conditions", "destinations", "id", "percentages", "shares", "sources", "via")
"""The fields of a payment whose faults are usage errors."""


class Submission(NamedTuple):
    """The options that `pay`, `commit`, `release` and `refund` share."""

    server: Server
    given_id: bytes | None
    """The value of `--id`. Without it, the command is no retry."""
    fields: dict[str, Any]
    """The fields of `Payment` that the options set."""
    with_balances: bool
    is_dry_run: bool
    as_json: bool
    proposing: Proposing | None

    def pay(self, action: Pay, amount: int, ledger: int, **fields: Any) -> None:
        """Submit a new payment. Raises `EngineStopped` unless it takes effect, or `InvalidItem` for a usage error."""
        self._submit(Payment(action, amount, ledger, **self.fields, **fields), as_id(action.sources[0]), ())

    def follow(self, action: Commit | Release | Refund, amount_text: str | None, **fields: Any) -> None:
        """Submit a later request, whose amount is in the ledger of the earlier payment. It raises what `pay` does."""
        with self._connect() as client:
            chain = client.chain(action.payment)
        ledger = next(int(leg.transfer.ledger) for leg in chain if leg.transfer.id == action.payment)
        if amount_text in (None, ALL):
            amount = None if amount_text is None else AMOUNT_ALL
        else:
            amount = parse_amount_argument(str(amount_text), self.server.scale(ledger))
        legs = [leg for leg in chain if not is_condition(leg.transfer)] or chain
        self._submit(Payment(action, amount, ledger, **self.fields, **fields), as_id(legs[0].transfer.debit), legs)

    @contextmanager
    def _connect(self) -> Iterator[Client]:
        """Yield a client for requests that store nothing."""
        with closing(self.server.build_client()) as client:
            try:
                yield client
            except Fault as fault:
                if _is_usage_error(fault):
                    raise
                raise build_read_error(fault) from fault

    def _submit(self, payment: Payment, payer: bytes, earlier_legs: Sequence[StoredTransfer]) -> None:
        payment = replace(payment, id=self.given_id or self._generate_id(payment, payer, earlier_legs))
        if self.is_dry_run:
            self._predict(payment)
            return
        if self.given_id is None and not self.as_json:
            click.echo(f"id {id_text(as_id(payment.id))}", err=True)
        if self.proposing is None:
            self._report(payment, self._post(payment))
        else:
            self.proposing.submit_posting(self.server, payment, as_json=self.as_json)

    def _predict(self, payment: Payment) -> None:
        with self._connect() as client:
            prediction = client.post_payment(payment, dry_run=True)
        print_prediction(prediction, as_json=self.as_json)
        if not prediction.posted:
            message = f"the payment would get {prediction.outcome.name}. This was a dry run, so nothing was stored"
            raise EngineStopped(ExitCode.REFUSED, message)

    def _post(self, payment: Payment) -> PaymentResult:
        # A `with` statement would delay Ctrl-C, because closing the client waits for the pending post.
        client = self.server.build_client()
        try:
            result = client.post_payment(payment, balances=self.with_balances)
        except Fault as fault:
            client.close()
            if _is_usage_error(fault):
                raise
            raise build_post_error(self.server, fault, as_id(payment.id)) from fault
        client.close()
        return result

    def _report(self, payment: Payment, result: PaymentResult) -> None:
        """Print one row per transfer, as `post` does for a chain. Raises `EngineStopped` unless the payment posted."""
        pairs = [self._convert_leg(leg, result) for leg in (*result.condition_legs, *result.legs)]
        transfers, results = [transfer for transfer, _ in pairs], [leg_result for _, leg_result in pairs]
        warn_about_missing_balances(results)
        if pairs:
            print_chain_results(self.server, transfers, results, as_json=self.as_json)
        elif self.as_json:  # A conflict may have no legs.
            conflict = result_to_json(result_of(result.id, NO_POSITION, 0, result.outcome, 0, 0))
            unknown_fields = ("timestamp", "group", "kind", "debit_account", "credit_account")
            print_json([conflict | {"moved": 0} | dict.fromkeys(unknown_fields)])
        require_conditions_met(payment.conditions, results, result.id)
        if any(leg.outcome is result.outcome for leg in results):
            require_posted(self.server, transfers, results)
        if not result.posted:
            raise build_transfer_refusal(result.id, result.outcome)

    def _convert_leg(self, leg: PaymentLeg, payment: PaymentResult) -> tuple[Transfer, Result]:
        """Return a leg in the form of `post_chain`, whose amounts are in minor units."""
        ledger = self.server.ledger(leg.ledger)

        def convert(amount: Decimal | None) -> int | None:
            return None if amount is None else minor_units(amount.copy_abs(), ledger.scale) * (-1 if amount < 0 else 1)

        position, outcome = NO_POSITION if leg.position is None else leg.position, leg.outcome or payment.outcome
        result = result_of(leg.id, position, leg.timestamp, outcome, REPLAYED * payment.replayed, leg.group)
        result.moved, result.balances_fault = convert(leg.amount), leg.balances_fault
        result.debit_balance, result.credit_balance = convert(leg.debit_balance), convert(leg.credit_balance)
        transfer = Transfer(leg.debit, leg.credit, leg.amount, ledger.number, leg.kind, leg.id)
        return transfer, as_reserved(result) if leg.kind is Kind.RESERVE and result.posted else result

    def _generate_id(self, payment: Payment, payer: bytes, earlier_legs: Sequence[StoredTransfer]) -> bytes:
        """Return a new id that belongs to the payer's group."""
        if not payment.keyed_legs:
            with self._connect() as client:
                return generate_chain_id(self.server, payer, lambda: list_leg_labels(client, payment, earlier_legs))
        if not has_placement_key(payer):
            raise click.UsageError(
                f"--keyed-legs needs a placement key, but the payer {format_typed_id(payer)} has none: omit the "
                "option, or pass an --id such as key:alice~order-17"
            )
        return new_id_without_placement(payer)


def _is_usage_error(fault: Fault) -> bool:
    return isinstance(fault, InvalidItem) and (not fault.attempts or fault.field.startswith(_ARGUMENT_FIELDS))
