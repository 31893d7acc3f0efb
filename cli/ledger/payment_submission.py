"""Plans the payment of a command with the logic that it shares with the servers, and posts or predicts it."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import click

from cli.ledger.conditions import require_conditions_met
from cli.ledger.new_ids import generate_chain_id
from cli.ledger.payment import print_prediction
from cli.ledger.submit import (
    build_post_error,
    build_read_error,
    parse_amount_argument,
    post_legs,
    print_chain_results,
    require_posted,
)
from cli.security.proposing import Proposing
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.account_names import format_typed_id
from operations.common.connection import Server
from operations.common.values import id_text
from postingengine import (
    AMOUNT_ALL,
    AccountState,
    Client,
    Commit,
    Fault,
    Id,
    InvalidItem,
    Ledger,
    Pay,
    Payment,
    Refund,
    Release,
    StoredTransfer,
    TransferHistory,
    as_id,
    with_conditions,
)
from postingengine.amounts import LedgerName
from postingengine.ids import has_placement_key, new_id_without_placement
from postingengine.payment_plans import PaymentPlan, plan_after_conflict, plan_payment
from postingengine.sync import run_without_loop


class _BlockingReader(NamedTuple):
    """Makes the reads of a payment's plan with a blocking client. Implements `LedgerReader`."""

    server: Server
    client: Client

    async def chain(self, transfer: Id, *, hidden_as_missing: bool = False) -> Sequence[StoredTransfer]:
        return self.client.chain(transfer, hidden_as_missing=hidden_as_missing)

    async def transfers(self, ids: Iterable[Id], *, hidden_as_missing: bool = False) -> Sequence[StoredTransfer | None]:
        return self.client.transfers(ids, hidden_as_missing=hidden_as_missing)

    async def history(self, transfer: Id) -> TransferHistory:
        return self.client.history(transfer)

    async def accounts(self, ids: Iterable[Id], *, hidden_as_missing: bool = False) -> Sequence[AccountState | None]:
        return self.client.accounts(ids, hidden_as_missing=hidden_as_missing)

    async def find_ledger(self, name: LedgerName) -> Ledger:
        return Ledger(int(name), self.server.code(int(name)), self.server.scale(int(name)))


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

    def parse_amount(self, text: str | None, earlier_payment: bytes, name: str = "AMOUNT") -> int:
        """Return the minor units of an amount in an earlier payment's ledger, or `AMOUNT_ALL` for None."""
        if text is None:
            return AMOUNT_ALL
        return parse_amount_argument(text, self.server.scale(self._read_ledger_number(earlier_payment)), name)

    def _read_ledger_number(self, payment: bytes) -> int:
        with self._connect() as client:
            return next(int(leg.transfer.ledger) for leg in client.chain(payment) if leg.transfer.id == payment)

    @contextmanager
    def _connect(self) -> Iterator[Client]:
        """Yield a client for requests that store nothing. Raises `EngineStopped`, or `InvalidItem` for a usage
        error."""
        with closing(self.server.build_client()) as client:
            try:
                yield client
            except Fault as fault:
                if isinstance(fault, InvalidItem) and not fault.field.startswith(("payment", "others")):
                    raise
                raise build_read_error(fault) from fault

    def submit(
        self, action: Pay | Commit | Release | Refund, amount: int | None, ledger: int | None = None, **fields: Any
    ) -> None:
        """Post or predict a payment, and print its results. Raises `EngineStopped` unless it takes effect."""
        payment = Payment(action, amount, ledger, **self.fields, **fields)
        payment = payment if self.given_id is None else replace(payment, id=self.given_id)
        with self._connect() as client:
            reader = _BlockingReader(self.server, client)
            plan = run_without_loop(plan_payment(payment, reader, reader.find_ledger))
        payment = replace(payment, id=self.given_id or self._generate_id(payment, plan), ledger=plan.ledger.ledger)
        if self.is_dry_run:
            self._predict(payment)
        else:
            self._post(payment, plan)

    def _predict(self, payment: Payment) -> None:
        with self._connect() as client:
            prediction = client.post_payment(payment, dry_run=True)
        print_prediction(prediction, as_json=self.as_json)
        if not prediction.posted:
            message = f"the payment would get {prediction.outcome.name}. This was a dry run, so nothing was stored"
            raise EngineStopped(ExitCode.REFUSED, message)

    def _post(self, payment: Payment, plan: PaymentPlan) -> None:
        payment_id, legs = as_id(payment.id), plan.build_legs(payment.id)
        if self.given_id is None and not (self.as_json and as_id(legs[0].id) == payment_id):
            click.echo(f"id {id_text(payment_id)}", err=True)
        legs = with_conditions(payment.conditions, legs)
        if self.proposing is not None:
            self.proposing.submit_chain(self.server, legs, as_json=self.as_json)
            return
        results = post_legs(self.server, legs, payment_id, with_balances=self.with_balances)
        if any(result.conflict for result in results) and (new_plan := self._plan_after_conflict(payment, plan)):
            legs = with_conditions(payment.conditions, new_plan.build_legs(payment_id))
            results = post_legs(self.server, legs, payment_id, with_balances=self.with_balances)
        print_chain_results(self.server, legs, results, as_json=self.as_json)
        require_conditions_met(payment.conditions, results, payment_id)
        require_posted(self.server, legs, results)

    def _plan_after_conflict(self, payment: Payment, plan: PaymentPlan) -> PaymentPlan | None:
        with closing(self.server.build_client()) as client:
            reader = _BlockingReader(self.server, client)
            try:
                return run_without_loop(plan_after_conflict(payment, plan, reader, reader.find_ledger))
            except Fault as fault:
                raise build_post_error(self.server, fault, as_id(payment.id)) from fault

    def _generate_id(self, payment: Payment, plan: PaymentPlan) -> bytes:
        """Return a new id that belongs to the payer's group."""
        if not payment.keyed_legs:
            return generate_chain_id(self.server, plan.payer, plan.build_legs)
        if not has_placement_key(plan.payer):
            raise click.UsageError(
                f"--keyed-legs needs a placement key, but the payer {format_typed_id(plan.payer)} has none: omit the "
                "option, or pass an --id such as key:alice~order-17"
            )
        return new_id_without_placement(plan.payer)
