"""Finds the field that caused a conflict, if the engine's outcome covers several fields.

The engine compares one hash of the reference, the description and the metadata, and it stores `keep_rest` among the
flags. All limits and controls of an account share one outcome too.

The gateway therefore reads the stored record. If that fails, for example because the caller does not have the
`read` role, the problem keeps the field `id`.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from apps.gateway.outputs import Problem
from apps.gateway.problems import problem_of_refusal
from postingengine import (
    CONTROLS,
    Account,
    AccountFlag,
    AccountState,
    AsyncClient,
    Fault,
    Flag,
    Limits,
    Outcome,
    Result,
    Transfer,
    as_id,
)

LOOKUP_TIMEOUT_S: Final = 1.0
"""Timeout for reading the stored records. It is short, because the outcome is already known."""
AMBIGUOUS_CONFLICTS: Final = frozenset(
    {Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE, Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS}
)
"""Conflicts that cover several fields of a request. Only a comparison with the stored record shows which differs."""
_BLOCKS: Final = tuple(setting.name for setting in CONTROLS if not setting.is_amount)
_AMOUNTS: Final = tuple(setting.name for setting in CONTROLS if setting.is_amount)
_LIMITS: Final = ("overdraft_limit", *_AMOUNTS, *_BLOCKS, "debit_limits", "credit_limits", "limits_time_zone")
_ACCOUNT_FIELDS: Final = {
    Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE: ("description", "metadata", "reference", *_BLOCKS),
    Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT: _LIMITS,
    Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS: ("limit", *_LIMITS),
}
"""The fields of a new account that can cause each ambiguous conflict."""
_BALANCE_LIMITS: Final = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS


async def describe_refused_transfers(client: AsyncClient, refused: Sequence[tuple[Transfer, Result]]) -> list[Problem]:
    """Return one problem per refused transfer, with at most one lookup for all of them."""
    problems = [problem_of_refusal(result) for _, result in refused]
    if indexes := [index for index, (_, result) in enumerate(refused) if result.outcome in AMBIGUOUS_CONFLICTS]:
        with suppress(Fault):
            records = await client.transfers([refused[index][1].id for index in indexes], timeout_s=LOOKUP_TIMEOUT_S)
            for index, stored in zip(indexes, records, strict=True):
                if stored is not None and stored.redacted:
                    problems[index].field = "id"
                elif stored is not None and not stored.duplicates:
                    problems[index].field = _find_differing_field(stored.transfer, *refused[index])
    return problems


async def describe_refused_accounts(client: AsyncClient, refused: Sequence[tuple[Account, Result]]) -> list[Problem]:
    """Return one problem per refused new account, with at most one lookup for all of them."""
    problems = [describe_refused_command(result) for _, result in refused]
    if indexes := [index for index, (_, result) in enumerate(refused) if result.outcome in _ACCOUNT_FIELDS]:
        with suppress(Fault):
            states = await client.accounts([refused[index][1].id for index in indexes], timeout_s=LOOKUP_TIMEOUT_S)
            for index, stored in zip(indexes, states, strict=True):
                if stored is not None:
                    problems[index].field = _find_differing_account_field(stored, *refused[index])
    return problems


def describe_refused_command(result: Result) -> Problem:
    """Return the problem of a refused creation or update of an account. An ambiguous conflict has the field `id`."""
    problem = problem_of_refusal(result)
    if result.outcome in (*_ACCOUNT_FIELDS, Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT):
        problem.field = "id"
    return problem


def _find_differing_account_field(stored: AccountState, sent: Account, result: Result) -> str:
    """Return the first field of a conflict in which the account's current state differs from the request, or `id`."""
    implied_limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS if sent.overdraft_limit else AccountFlag.NONE
    differences = {
        "reference": (stored.reference.text or as_id(stored.reference)) != sent.reference,
        "limit": stored.flags & _BALANCE_LIMITS != (sent.flags or implied_limit),
        "debit_limits": (stored.debit_limits or Limits()) != (sent.debit_limits or Limits()),
        "credit_limits": (stored.credit_limits or Limits()) != (sent.credit_limits or Limits()),
        "limits_time_zone": sent.limits_time_zone not in ("", stored.limits_time_zone),
    }
    for field in _ACCOUNT_FIELDS[result.outcome]:
        if differences[field] if field in differences else getattr(stored, field) != getattr(sent, field):
            return field
    return "id"


def _find_differing_field(stored: Transfer, sent: Transfer, result: Result) -> str:
    if result.outcome is Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS:
        return "keep_rest" if Flag.KEEP_REST in stored.flags ^ sent.flags else "flags"
    if stored.metadata != sent.metadata:
        return "metadata"
    return "description" if stored.description != sent.description else "reference"
