"""Predicts the results of a payroll for `--dry-run`, and writes nothing to the ledger."""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from apps.jobs.input_fingerprint import compute_fingerprint, record_input
from apps.jobs.runs.client import with_client
from apps.jobs.runs.runner import JobInput, JobPostings
from apps.jobs.transfers import Job, derive_retry_id, is_refused, is_reversed, read_all
from engine.core.formats.records import AMOUNT, ID
from operations.common.connection import Server
from operations.common.tenant_clients import AsyncTenantClient
from operations.common.values import format_amount, id_text
from postingengine import Account, AccountFlag, AsyncClient, IdBytes, as_id
from postingengine.accounts import AccountState
from postingengine.results import NO_POSITION, REPLAYED, Result
from postingengine.v1.outcomes import Outcome


class DryRunClient(AsyncClient):
    """A client that only pretends to create accounts, so that a dry run can use the same checks as a real run.

    Jobs keep their progress in the descriptions of special accounts, called notes (`apps.jobs.input_fingerprint`). Some
    checks write such notes as a side effect.
    """

    async def create_account(self, account: Account, *, timeout_s: float | None = None) -> Result:
        """Return the outcome that creating an account for a job's progress note would have, without creating it."""
        (stored_account,) = await self.accounts([account.id], timeout_s=timeout_s)
        conflicts = stored_account is not None and stored_account.description != account.description
        outcome = Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE if conflicts else Outcome.ACCOUNT_CREATED
        flags = REPLAYED if stored_account and not conflicts else 0
        return Result(IdBytes(as_id(account.id)), outcome, 0, 0, NO_POSITION, flags)


class Preview(NamedTuple):
    """The predicted results of a run."""

    payable: int
    total: str
    """The sum of the payable amounts, as a decimal number."""
    paid_before: int
    refused: list[dict[str, str]]
    """The account, amount and reason of each payment that would be refused."""
    unchecked: list[str]
    """The payees that a tenant cannot read. They count as payable, because the tenant may be allowed to credit them."""
    reversed: int = 0
    """The number of payments that were made and completely reversed. They would not be made again."""


def preview_postings(
    server: Server, job: Job, payer: bytes, postings: JobPostings, job_input: JobInput | None
) -> Preview:
    """Predict the results of `run_postings`."""
    request = partial(with_client, server, client_type=DryRunClient)
    if job_input is not None:
        fingerprint = compute_fingerprint(job_input.parts)
        request(lambda client: record_input(client, job, job_input.summary, fingerprint))
    amounts = [low | high << 64 for low, high in postings.rows[:, AMOUNT : AMOUNT + 2].tolist()]
    ids = [id.tobytes() for id in postings.rows[:, ID : ID + 2]]
    unpaid_rows, reversed_count = request(lambda client: _find_unpaid_rows(client, ids))
    reasons, unchecked = request(lambda client: _predict_refusals(client, job, payer, postings, amounts, unpaid_rows))
    scale = server.scale(job.ledger)
    payable_amounts = [amounts[row] for row, reason in reasons.items() if reason is None]
    total, paid_before = format_amount(sum(payable_amounts), scale), len(amounts) - len(reasons) - reversed_count
    refused_payments = [
        {
            "account": id_text(postings.accounts[row].tobytes()),
            "amount": format_amount(amounts[row], scale),
            "reason": reason,
        }
        for row, reason in reasons.items()
        if reason is not None
    ]
    return Preview(len(payable_amounts), total, paid_before, refused_payments, unchecked, reversed_count)


async def _predict_refusals(
    client: AsyncClient, job: Job, payer: bytes, postings: JobPostings, amounts: Sequence[int], rows: Sequence[int]
) -> tuple[dict[int, str | None], list[str]]:
    """Predict the result of each unpaid payment in `rows`: the reason it would be refused, or None if it would be
    paid. The keys are indexes into `postings`. Also return `Preview.unchecked`.

    This checks the state of the accounts and the payer's funds. It does not check limits on amounts per payment, day or
    month, or a payee's upper bound.
    """
    payees = await read_all(client.accounts, [postings.accounts[row].tobytes() for row in rows])
    source = await client.account(payer)
    available = source.balance.available if AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS in source.flags else None
    reasons, unchecked = dict[int, str | None](), list[str]()
    for row, payee in zip(rows, payees, strict=True):
        if payee is None and isinstance(client, AsyncTenantClient):
            unchecked.append(id_text(postings.accounts[row].tobytes()))
            reasons[row] = _find_state_problem(source, None)
        else:
            reasons[row] = _find_account_problem(source, payee, job.ledger)
        if reasons[row] is None and available is not None:
            if amounts[row] > available:
                reasons[row] = Outcome.INSUFFICIENT_FUNDS.name
            else:
                available -= amounts[row]
    return reasons, unchecked


async def _find_unpaid_rows(client: AsyncClient, ids: Sequence[bytes]) -> tuple[list[int], int]:
    """Return the indexes of the payments in `ids` for which neither the first attempt nor a retry is posted or in
    flight, in ascending order. Also return the number of payments that were completely reversed.
    """
    unpaid_rows, reversed_count, attempts = list[int](), 0, dict(enumerate(ids))
    while attempts:
        stored_transfers = dict(zip(attempts, await read_all(client.transfers, list(attempts.values())), strict=True))
        unpaid_rows += [row for row, transfer in stored_transfers.items() if transfer is None]
        reversed_count += sum(map(is_reversed, filter(None, stored_transfers.values())))
        refused_rows = [row for row, transfer in stored_transfers.items() if transfer and is_refused(transfer)]
        attempts = {row: derive_retry_id(attempts[row]) for row in refused_rows}
    return sorted(unpaid_rows), reversed_count


def _find_account_problem(payer: AccountState, payee: AccountState | None, ledger: int) -> str | None:
    if payee is None:
        return Outcome.CREDIT_ACCOUNT_UNKNOWN.name
    if payee.id == payer.id:
        return "the payer cannot pay itself"
    if payee.ledger != ledger:
        return Outcome.CREDIT_ACCOUNT_OF_ANOTHER_LEDGER.name
    return _find_state_problem(payer, payee)


def _find_state_problem(payer: AccountState, payee: AccountState | None) -> str | None:
    """Return the refusal that a status or a block causes. `payee` is None if the caller cannot read it."""
    problems = {
        Outcome.DEBIT_ACCOUNT_CLOSED: AccountFlag.CLOSED in payer.flags,
        Outcome.CREDIT_ACCOUNT_CLOSED: payee and AccountFlag.CLOSED in payee.flags,
        Outcome.DEBIT_ACCOUNT_FROZEN: AccountFlag.FROZEN in payer.flags,
        Outcome.CREDIT_ACCOUNT_FROZEN: payee and AccountFlag.FROZEN in payee.flags,
        Outcome.DEBITS_BLOCKED: payer.debit_block,
        Outcome.CREDITS_BLOCKED: payee and payee.credit_block,
    }
    return next((outcome.name for outcome, applies in problems.items() if applies), None)
