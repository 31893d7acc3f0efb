"""Completes the account updates that omit `frozen` or the overdraft limit, so that an omitted field stays unchanged.

**The problem.** The row of an update always holds both values, and all readers of the journal rely on that.

**The steps.** The leader reads the account and the row that is stored under the update's id, at one point in time.

1. If a row is stored, the update is a retry or a conflict, and takes the omitted values from that row.
2. Otherwise it takes them from the account.
3. If the account has not reached the expected version, those values do not exist yet. The row then expects a version
   that no account reaches, so that the kernel refuses it even if the account catches up in the meantime.

An update that follows another update of its account in the same request is completed after that one has its outcome.

**The invariant.** Every change of an account raises its version, and the kernel applies a row only to the version that
it expects. A row that takes effect therefore repeats the values that the account has at that moment. The log holds only
complete rows, which replicas of every release apply alike, and a crash leaves nothing to clean up.

**Example.** A rename of version 4 reads that the account is not frozen. A freeze overtakes it and creates version 5.
The rename is refused with ACCOUNT_VERSION_DIFFERS, and does not unfreeze the account.

The same read rejects an overdraft limit that would limit nothing.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.formats.records import ACCOUNT_DTYPE, DEBIT, ID, AccountFlag, Kind, Words, as_words, copy_word_pairs
from engine.messages.account_codec import AccountCommands
from engine.messages.batch import find_item_faults
from engine.messages.responses import BatchResponse, empty_results
from engine.messages.stated_overdraft import read_stated_overdraft
from engine.rpc.faults import Fault, Reason, invalid, with_item_index
from engine.service.api.account_commands import post_commands
from engine.service.api.post_requests import fault_item_index, index_faults_by_item
from engine.service.pipeline.write import Caller
from engine.service.replica import Replica
from engine.storage.reading.transfer_lookup import look_up_ids
from postingengine.v1.account_pb2 import AccountUpdate
from postingengine.v1.types_pb2 import Consistency

UNREACHED_VERSION: Final = (1 << 32) - 1
"""The expected version in the row of an update that cannot be completed. This format is replicated: never change it."""
_BALANCE_LIMITS: Final = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
_UNENFORCED_OVERDRAFT: Final = invalid(
    Reason.REQUEST_INVALID,
    "overdraft_limit would limit nothing, because the account has no balance limit: add one in the same update",
    field="overdraft_limit",
)


class _Settings(NamedTuple):
    """The settings of an account that an update depends on. The version of an unknown account is 0."""

    version: int = 0
    flags: int = 0
    overdraft: int = 0


async def post_updates(
    updates: Sequence[AccountUpdate],
    replica: Replica,
    commands: AccountCommands,
    caller: Caller,
    deadline_s: float,
) -> BatchResponse:
    """Complete and post the commands that encode `updates`, inside a `WriteScope`. Raises `CallFailed`."""
    if not any(map(_depends_on_account, updates)):
        return await post_commands(replica, commands, caller, deadline_s)
    faults = index_faults_by_item(find_item_faults(commands.rows, commands.faults))
    results, log_indexes, fault_by_account = empty_results(len(updates)), dict[int, int](), dict[bytes, Fault]()
    for items in _divide_into_rounds(updates, faults):
        rows, round_faults = commands.rows[items], list[Fault]()
        states = await replica.read(Consistency(), deadline_s, partial(_read_states, replica, rows))
        for index, (item, row, (account, stored)) in enumerate(zip(items, unpack(rows.tobytes()), states, strict=True)):
            update = updates[item]
            # An update that overtook an update without an outcome would be refused permanently.
            intent_fault = None if stored else _check_intent(update, account)
            if fault := fault_by_account.get(update.account) or intent_fault:
                round_faults.append(with_item_index(fault, index))
            rows[index] = as_words(pack(_complete_row(update, row, account, stored)))[0]
        part = AccountCommands(rows, round_faults, commands.texts, [commands.tagged[item] for item in items])
        response = await post_commands(replica, part, caller, deadline_s)
        results[items] = response.results
        log_indexes.update(response.log_indexes)
        for fault in response.faults:
            item = items[fault_item_index(fault)]
            faults[item] = fault_by_account[updates[item].account] = with_item_index(fault, item)
    return BatchResponse(results, [faults[item] for item in sorted(faults)], tuple(log_indexes.items()))


def _is_complete(update: AccountUpdate) -> bool:
    return update.HasField("frozen") and read_stated_overdraft(update) is not None


def _depends_on_account(update: AccountUpdate) -> bool:
    return not _is_complete(update) or bool(read_stated_overdraft(update))


def _divide_into_rounds(updates: Sequence[AccountUpdate], invalid_items: dict[int, Fault]) -> list[list[int]]:
    """Return the indexes of the valid updates, in rounds that keep the order of each account's updates."""
    rounds, last_rounds = defaultdict[int, list[int]](list), dict[bytes, int]()
    for item, update in enumerate(updates):
        if item not in invalid_items:
            last_round = last_rounds.get(update.account)
            last_rounds[update.account] = 0 if last_round is None else last_round + _depends_on_account(update)
            rounds[last_rounds[update.account]].append(item)
    return list(rounds.values())


def _read_states(replica: Replica, rows: Words) -> list[tuple[_Settings, Event | None]]:
    """Return each update's account, and the row that is stored under its id or None. Runs on the apply thread."""
    ledger_state, records = replica.machine.ledger_state, look_up_ids(replica.machine, copy_word_pairs(rows, ID))
    stored = dict(zip(records.items.tolist(), unpack(records.rows.tobytes()), strict=True))
    account_rows = ledger_state.find_accounts(copy_word_pairs(rows, DEBIT))
    (found,) = np.nonzero(account_rows >= 0)
    accounts = ledger_state.tables.accounts[account_rows[found]].reshape(-1).view(ACCOUNT_DTYPE)
    fields = accounts[["version", "flags", "overdraft_low", "overdraft_high"]].tolist()
    settings = {
        index: _Settings(version, flags, low | high << 64)
        for index, (version, flags, low, high) in zip(found.tolist(), fields, strict=True)
    }
    return [(settings.get(index, _Settings()), stored.get(index)) for index in range(len(rows))]


def _check_intent(update: AccountUpdate, account: _Settings) -> Fault | None:
    """Return the fault of a new update that could take effect, but not as its sender intends."""
    if update.expected_version != account.version or update.closed or account.flags & AccountFlag.CLOSED:
        return None
    has_limit = account.flags & _BALANCE_LIMITS or update.add_balance_limit
    return None if has_limit or read_stated_overdraft(update) in (None, 0, account.overdraft) else _UNENFORCED_OVERDRAFT


def _complete_row(update: AccountUpdate, row: Event, account: _Settings, stored: Event | None) -> Event:
    """Return an update's row with the values that the update omits."""
    if _is_complete(update):
        return row
    if stored is not None and stored.kind == Kind.UPDATE_ACCOUNT:
        flags, overdraft, is_ahead = stored.flags, stored.amount, stored.expected_version == UNREACHED_VERSION
    elif is_ahead := update.expected_version > account.version:
        flags = overdraft = 0
    else:
        flags, overdraft = account.flags, account.overdraft
    return row._replace(
        flags=row.flags if update.HasField("frozen") else row.flags | flags & AccountFlag.FROZEN,
        amount=overdraft if read_stated_overdraft(update) is None else row.amount,
        timeout_or_version=UNREACHED_VERSION if is_ahead else row.timeout_or_version,
    )
