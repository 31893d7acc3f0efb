"""Keeps the owner of an account permanent, and reports a command that names another owner.

An owner is a tagged setting, which the kernel does not see (`engine.core.formats.tagged_settings`). The store keeps an
account's first owner in any case. The leader adds two checks, so that no caller takes an ignored owner for a success:

1. It logs an update only if the account has that owner, or has no owner and has reached the update's expected version.
   An update that sets another owner in between also raises the version, so the kernel then refuses this update.
2. After a replay, it compares the account's owner with the request, because a replay stores no settings.
"""

from typing import Final

import numpy as np

from engine.core.accounts.metadata import NO_METADATA
from engine.core.formats.records import ACCOUNT_DTYPE, DEBIT, ID, LAST_WORD, LEDGER, Kind, Words, extract_kinds
from engine.core.formats.tagged_settings import OWNER
from engine.core.outcomes import took_effect
from engine.messages.account_codec import AccountCommands
from engine.messages.responses import BatchResponse, empty_results
from engine.rpc.faults import Fault, Reason, refused, with_item_index
from engine.service.api.post_requests import fault_item_index
from engine.service.replica import Replica
from postingengine.v1.types_pb2 import Consistency

_HAS_OTHER_OWNER: Final = refused(
    Reason.OWNER_DIFFERS, "the account has another owner, which never changes: omit the owner, or use a new account"
)._replace(field=OWNER)
_HAS_NO_OWNER: Final = _HAS_OTHER_OWNER._replace(
    message="this id was first sent without an owner: set the owner in an update with a new id"
)
_VERSION_AHEAD: Final = refused(
    Reason.REQUEST_INVALID,
    "no account with this id has reached expected_version: read the account, and set its owner with that version",
)._replace(field="expected_version")


async def find_owner_faults(replica: Replica, commands: AccountCommands, deadline_s: float) -> list[Fault]:
    """Return a fault for each command whose owner must not be logged. Raises `CallFailed`."""
    items = _list_items_with_owner(commands)
    items = [item for item in items if extract_kinds(commands.rows[item, LAST_WORD]) == Kind.UPDATE_ACCOUNT]
    if not items:
        return []
    ids = extract_accounts(commands.rows[items])

    def read() -> tuple[list[str], list[int]]:
        ledger_state = replica.machine.ledger_state
        rows = ledger_state.find_accounts(ids)
        versions = ledger_state.tables.accounts[rows].reshape(-1).view(ACCOUNT_DTYPE)["version"] * (rows >= 0)
        return _read_owners(replica, ids), versions.tolist()

    faults = []
    for item, owner, version in zip(items, *await replica.read(Consistency(), deadline_s, read), strict=True):
        if owner not in ("", commands.tagged[item][OWNER]):
            faults.append(with_item_index(_HAS_OTHER_OWNER, item))
        elif not owner and commands.rows.item(item, LEDGER) >> 32 > version:
            faults.append(with_item_index(_VERSION_AHEAD, item))
    return faults


def report_other_owners(replica: Replica, commands: AccountCommands, response: BatchResponse) -> BatchResponse:
    """Replace each replayed success with a fault, if the account does not have the owner that the command names."""
    outcomes, flags = response.results["outcome"].tolist(), response.results["flags"].tolist()
    items = [item for item in _list_items_with_owner(commands) if flags[item] and took_effect(outcomes[item])]
    faults = [
        with_item_index(_HAS_OTHER_OWNER if owner else _HAS_NO_OWNER, item)
        for item, owner in zip(items, _read_owners(replica, extract_accounts(commands.rows[items])), strict=True)
        if owner != commands.tagged[item][OWNER]
    ]
    if not faults:
        return response
    results = response.results.copy()
    results[list(map(fault_item_index, faults))] = empty_results(1)[0]
    return BatchResponse(results, sorted(response.faults + faults, key=fault_item_index), response.log_indexes)


def _list_items_with_owner(commands: AccountCommands) -> list[int]:
    return [item for item, settings in enumerate(commands.tagged) if OWNER in settings]


def extract_accounts(commands: Words) -> Words:
    """Return the id of each command's account, shape (n, 2)."""
    is_update = extract_kinds(commands[:, LAST_WORD]) == Kind.UPDATE_ACCOUNT
    return np.where(is_update[:, None], commands[:, DEBIT : DEBIT + 2], commands[:, ID : ID + 2])


def _read_owners(replica: Replica, ids: Words) -> list[str]:
    accounts = ids.view("V16").reshape(-1).tolist()
    metadata = replica.machine.store.account_metadata.read_sealed(accounts)
    return [metadata.get(account, NO_METADATA).owner for account in accounts]
