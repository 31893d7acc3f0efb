"""Finds the field that caused a conflict, if the engine's outcome covers several fields.

The engine compares one hash of the reference, the description and the metadata, and it stores `keep_rest` among the
flags. The gateway therefore reads the stored record. If that fails, for example because the caller does not have the
`read` role, the problem keeps the field `id`.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from apps.gateway.outputs import Problem
from apps.gateway.problems import problem_of_refusal
from postingengine import Account, AccountState, AsyncClient, Fault, Flag, Outcome, Result, Transfer, as_id

LOOKUP_TIMEOUT_S: Final = 1.0
"""Timeout for reading the stored records. It is short, because the outcome is already known."""
AMBIGUOUS_CONFLICTS: Final = frozenset(
    {Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE, Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS}
)
"""Conflicts that cover several fields of a request. Only a comparison with the stored record shows which differs."""


async def describe_refused_transfers(client: AsyncClient, refused: Sequence[tuple[Transfer, Result]]) -> list[Problem]:
    """Return one problem per refused transfer, with at most one lookup for all of them."""
    problems = [problem_of_refusal(result) for _, result in refused]
    if indexes := [index for index, (_, result) in enumerate(refused) if result.outcome in AMBIGUOUS_CONFLICTS]:
        with suppress(Fault):
            records = await client.transfers([refused[index][1].id for index in indexes], timeout_s=LOOKUP_TIMEOUT_S)
            for index, stored in zip(indexes, records, strict=True):
                if stored is not None and not stored.duplicates:
                    problems[index].field = _find_differing_field(stored.transfer, *refused[index])
    return problems


async def describe_refused_accounts(client: AsyncClient, refused: Sequence[tuple[Account, Result]]) -> list[Problem]:
    """Return one problem per refused new account, with at most one lookup for all of them."""
    problems = [problem_of_refusal(result) for _, result in refused]
    conflict = Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE
    if indexes := [index for index, (_, result) in enumerate(refused) if result.outcome is conflict]:
        with suppress(Fault):
            states = await client.accounts([refused[index][1].id for index in indexes], timeout_s=LOOKUP_TIMEOUT_S)
            for index, stored in zip(indexes, states, strict=True):
                if stored is not None and (field := _find_differing_account_field(stored, refused[index][0])):
                    problems[index].field = field
    return problems


def _find_differing_account_field(stored: AccountState, sent: Account) -> str | None:
    if stored.description != sent.description:
        return "description"
    if stored.metadata != sent.metadata:
        return "metadata"
    return "reference" if (stored.reference.text or as_id(stored.reference)) != sent.reference else None


def _find_differing_field(stored: Transfer, sent: Transfer, result: Result) -> str:
    if result.outcome is Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS:
        return "keep_rest" if Flag.KEEP_REST in stored.flags ^ sent.flags else "flags"
    if stored.metadata != sent.metadata:
        return "metadata"
    return "description" if stored.description != sent.description else "reference"
