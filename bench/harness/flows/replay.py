"""Replays a file of payments through PaymentService, on copies of the accounts that the file names.

Every id and account gets a new id that belongs to the run, so a replay never touches an existing account, and the same
file can be replayed many times. The new id keeps the placement key of the original.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import UUID

import grpc
from google.protobuf import json_format
from google.protobuf.message import Message
from google.rpc import code_pb2

from bench.harness.accounts import OWNER
from bench.harness.balances import ACCOUNTS_PER_CALL
from bench.harness.flows.callers import Tally, Turn
from bench.harness.flows.engine_system import require_accepted
from bench.harness.scheduler import Scheduler, Start
from bench.harness.summary import MoneyCheck
from engine.core.outcomes import took_effect
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.values import parse_id
from postingengine import Account, Client, Fault, id_of_name
from postingengine.common.ids import copy_placement_key, has_placement_key
from postingengine.v1.payment_pb2 import Payment, PostPaymentsRequest
from postingengine.v1.transfer_pb2 import TRANSFER_KIND_COMMIT, TRANSFER_KIND_POST, TRANSFER_KIND_REVERSE

PAYMENTS_MAX: Final = 1_000_000
ACCOUNT_FIELDS: Final = frozenset({"account", "sources", "via", "source", "destination"})
PAYMENT_FIELDS: Final = frozenset({"id", "payment", "others"})
LEG_SIGNS: Final = {TRANSFER_KIND_POST: 1, TRANSFER_KIND_COMMIT: 1, TRANSFER_KIND_REVERSE: -1}
REJECTIONS: Final = ("INVALID_ARGUMENT", "NOT_FOUND", "FAILED_PRECONDITION", "PERMISSION_DENIED")
"""The status codes after which a payment has certainly moved no money."""


class Step(NamedTuple):
    """One line of the file."""

    action: str
    request: PostPaymentsRequest
    predecessors: list[int]
    """The indexes of the latest earlier steps that name the same payments."""


class Replay:
    """The payments of one file, and the balance changes that their results report."""

    def __init__(self, path: Path, run: str, ledger: str) -> None:
        """Read a file with one `Payment` in JSON per line. Raises `EngineStopped`."""
        self.run, self._ledger = run, ledger
        self.steps: list[Step] = []
        self.accounts: dict[str, int] = {}
        """The expected posted balance of each account in minor units, by UUID."""
        self._unresolved_count, latest_steps, number = 0, dict[str, int](), 0
        try:
            with path.open("rb") as file:
                for number, line in enumerate(file, 1):
                    if number > PAYMENTS_MAX:
                        raise ValueError(f"a file may have {PAYMENTS_MAX:,} lines")
                    if not line.strip():
                        continue
                    payment = json_format.Parse(line, Payment())
                    if not (payment.id and (action := payment.WhichOneof("action"))):
                        raise ValueError("a payment needs an id, and an action such as pay")
                    payment.ledger, ids = ledger, set(self._replace_ids(payment))
                    predecessors = [latest_steps[id] for id in ids if id in latest_steps]
                    latest_steps |= dict.fromkeys(ids, len(self.steps))
                    name = "reserve" if payment.pay.reserve else action
                    self.steps.append(Step(name, PostPaymentsRequest(payments=[payment]), predecessors))
            if not self.accounts:
                raise ValueError("the file has no payment between accounts")
        except (OSError, ValueError, json_format.ParseError) as error:
            problem = str(error).partition("\n")[0]
            message = f"{path}, line {number}: {problem}; write one Payment of payment.proto per line, as JSON"
            raise EngineStopped(ExitCode.USAGE, message) from error

    def _replace_ids(self, message: Message) -> Iterator[str]:
        """Replace the ids and accounts of a message in place, and yield the new ids of the payments."""
        for field, value in message.ListFields():
            values = list(value) if field.is_repeated else [value]
            if field.message_type is not None:
                for part in values if field.name != "metadata" else ():
                    yield from self._replace_ids(part)
            elif field.name in ACCOUNT_FIELDS | PAYMENT_FIELDS:
                ids = list(map(self._derive_id, values))
                if field.is_repeated:
                    value[:] = ids
                else:
                    setattr(message, field.name, ids[0])
                if field.name in PAYMENT_FIELDS:
                    yield from ids
                else:
                    self.accounts |= dict.fromkeys(ids, 0)

    def _derive_id(self, text: str) -> str:
        original = parse_id(text)
        derived = id_of_name(f"bench:{self.run}:{original.hex()}").bytes
        return str(UUID(bytes=copy_placement_key(original, derived) if has_placement_key(original) else derived))

    def create_accounts(self, client: Client) -> None:
        """Create the accounts, without limits. Raises `Fault` or `EngineStopped`."""
        accounts = [Account(UUID(id), self._ledger, kept_by=OWNER) for id in self.accounts]
        if client.accounts([accounts[0].id]) != [None]:
            raise EngineStopped(ExitCode.USAGE, f"the run {self.run} already has accounts: use a new --run")
        for first in range(0, len(accounts), ACCOUNTS_PER_CALL):
            require_accepted(client.create_accounts(accounts[first : first + ACCOUNTS_PER_CALL]))

    async def send(
        self,
        post: Callable[[PostPaymentsRequest], Awaitable[Any]],
        scheduler: Scheduler,
        turn: Turn,
        rate: float | None,
    ) -> Tally:
        """Send the steps in order through `post`, which calls PostPayments."""
        tally, endings = Tally(), [asyncio.Event() for _ in self.steps]

        async def send_step(index: int, start: Start) -> None:
            step = self.steps[index]
            for predecessor in step.predecessors:
                await endings[predecessor].wait()
            began_s = time.monotonic() if rate is None else min(start.awake_s, time.monotonic())
            try:
                (result,) = (await post(step.request)).results
                code, problem = code_pb2.Code.Name(result.fault.code), result.fault.message
            except grpc.aio.AioRpcError as error:
                code, problem = error.code().name, error.details()
            if code == "OK":
                tally.outcomes["posted" if took_effect(result.outcome) else "refused"] += 1
                for leg in result.legs if took_effect(result.outcome) and not result.replayed else ():
                    amount = LEG_SIGNS.get(leg.kind, 0) * int(leg.amount.replace(".", ""))
                    self.accounts[leg.debit] -= amount
                    self.accounts[leg.credit] += amount
            else:
                self._unresolved_count += code not in REJECTIONS
                examples.setdefault(code, f"{code}, as in payment {index + 1}: {problem}")
                tally.failures[examples[code]] += 1
            tally.record(step.action, turn, began_s, has_succeeded=code == "OK")
            endings[index].set()

        indexes, examples = range(len(self.steps)), dict[str, str]()
        due_times_s = None if rate is None else (turn.begin_s + index / rate for index in indexes)
        await scheduler.run(indexes, send_step, due_times_s)
        return tally

    def check(self, client: Client) -> MoneyCheck:
        """Compare every posted balance with the legs that the results have reported."""
        if self._unresolved_count:
            problem = f"the outcome of {self._unresolved_count:,} payments is unknown"
            return MoneyCheck("unknown", f"The balances were not checked, because {problem}.")
        ids = [UUID(id) for id in self.accounts]
        try:
            posted = [
                balance and balance.posted
                for first in range(0, len(ids), ACCOUNTS_PER_CALL)
                for balance in client.balances(ids[first : first + ACCOUNTS_PER_CALL])
            ]
        except Fault as fault:
            return MoneyCheck("unknown", f"The balances could not be read: {fault}")
        if wrong_count := sum(
            actual != expected for actual, expected in zip(posted, self.accounts.values(), strict=True)
        ):
            return MoneyCheck(
                "failed", f"{wrong_count:,} of {len(ids):,} balances differ from the acknowledged writes."
            )
        return MoneyCheck("passed", f"All {len(ids):,} balances match the acknowledged writes.")
