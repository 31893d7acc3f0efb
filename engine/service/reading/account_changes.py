"""ListAccountChanges: lists an account's creation and updates from the journal of its home group.

The home group has every change, because it logs all updates of a split account, and because resharding copies the
journal. Each update raises the version by one, so a page is a range of versions and its token is the next version.
"""

from functools import partial
from typing import Final, NamedTuple, cast

import numpy as np

from engine.core.accounts import velocity_limits
from engine.core.accounts.controls import decode_control_changes
from engine.core.accounts.limit_zones import BUSINESS_DAYS, SELECT_BUSINESS_DAYS
from engine.core.accounts.metadata import FIRST_VERSION, list_labels
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import ACCOUNT_DTYPE, AccountFlag
from engine.core.formats.tagged_settings import BY_OWNER, NAME, NO_SETTINGS, AccountSettings
from engine.core.formats.texts import ResolvedReference
from engine.host.threads import TimeSlicer
from engine.messages.account_codec import decode_command_settings, write_settings
from engine.messages.message_codec import id_or_empty, ids_to_words
from engine.reading.page_tokens import (
    invalid_token_error,
    make_token,
    read_token,
    resolve_page_size,
    token_arguments,
)
from engine.reading.redacted_texts import REDACTED_FIELDS, hide_account_texts
from engine.rpc.faults import CallFailed
from engine.rpc.wire.accounts import placed_elsewhere_fault
from engine.service.in_doubt.controls import find_stopped_transactions
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.search import parse_integer_cursor
from engine.service.reading.statements import StatementReader, account_not_found_fault, require_account_id
from engine.service.replica import Replica
from engine.storage.apply.tagged_settings import read_tagged_settings
from engine.storage.cross_group.open_transactions import OpenReferences
from engine.storage.erasure.sealing import SEALED_KIND, has_erasable_texts, open_settings
from engine.storage.journal.journal import Journal
from engine.storage.reading.row_callers import read_row_callers
from engine.storage.views.views import Views
from postingengine.common.amounts import uint128
from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.account_pb2 import AccountFlag as AccountFlagMessage
from postingengine.v1.history_pb2 import AccountChange, ListAccountChangesRequest, ListAccountChangesResponse
from postingengine.v1.types_pb2 import Consistency, ReadPoint

CHANGES_PER_PAGE_MAX: Final = 1000
_UNLISTED_FIELDS: Final = frozenset(
    (
        "id",
        "account",
        "ledger",
        "expected_version",
        "reference",
        "code",
        "overdraft_limit",
        "frozen",
        "closed",
        BY_OWNER,
    )
)
"""The fields of AccountUpdate that change nothing, or that every update has."""


class _CurrentAccount(NamedTuple):
    """The state of an account at the time of the read."""

    row: int
    version: int
    creation_position: int
    end_position: int
    """The end of the journal, before which lie exactly `version` - 1 updates of the account."""
    has_unsaved_names: bool
    read_at: ReadPoint
    stopped_transactions: OpenReferences
    """The account's open transactions if it is frozen or blocked."""


async def list_account_changes(
    replica: Replica, statements: StatementReader, request: ListAccountChangesRequest, deadline_s: float
) -> ListAccountChangesResponse:
    """Serve one page of ListAccountChanges. Raises `CallFailed`."""
    account, arguments = require_account_id(request.account), token_arguments(request)
    size = min(resolve_page_size(request.page_size), CHANGES_PER_PAGE_MAX)
    (start,) = parse_integer_cursor(read_token(request.page_token, arguments), 1) if request.page_token else (None,)
    if start is not None and start < FIRST_VERSION:
        raise invalid_token_error()
    current = await _read_settled_account(replica, account, request.consistency, deadline_s)
    if request.newest_first:
        remaining = range(min(start or current.version, current.version), 0, -1)
    else:
        remaining = range(start or FIRST_VERSION, current.version + 1)
    response = ListAccountChangesResponse(read_at=current.read_at)
    if versions := remaining[:size]:
        read = partial(_read_changes, replica, account, current, sorted(versions))
        needs_save = current.has_unsaved_names
        changes = await statements.read_views(0, CURRENT_STATE, deadline_s, read, needs_save=needs_save)
        response.changes.extend(reversed(changes) if request.newest_first else changes)
    if len(remaining) > size:
        response.next_page_token = make_token(arguments, (remaining[size],))
    return response


async def _read_settled_account(
    replica: Replica, account: bytes, consistency: Consistency, deadline_s: float
) -> _CurrentAccount:
    """Return an account's state after any freeze or block in that state has taken effect. Raises `CallFailed`."""
    current = await replica.read(consistency, deadline_s, partial(_read_account, replica, account))
    if not isinstance(current, _CurrentAccount):
        raise current
    if not consistency.HasField("stale"):
        await replica.transaction_waiter.require_finished(current.stopped_transactions, deadline_s)
    return current


def _read_account(replica: Replica, account: bytes) -> _CurrentAccount | CallFailed:
    """Return an account's state, or the error if this group is not its home. Runs on the apply thread."""
    ledger_state, ids = replica.machine.ledger_state, ids_to_words([account])
    if not ledger_state.mask_home_accounts(ids)[0]:
        return CallFailed(placed_elsewhere_fault(replica.identity.group, "account"))
    if (row := int(ledger_state.locate_accounts(ids)[0])) < 0:
        return CallFailed(account_not_found_fault(account))
    (state,) = ledger_state.account_rows()[row].view(ACCOUNT_DTYPE)
    has_unsaved_names = replica.machine.store.account_metadata.has_unsaved
    positions = int(state["position"]), ledger_state.next_position
    stopped = find_stopped_transactions(replica.machine, np.array([row]))
    return _CurrentAccount(row, int(state["version"]), *positions, has_unsaved_names, replica.read_point(), stopped)


def _read_changes(
    replica: Replica, account: bytes, current: _CurrentAccount, versions: list[int], views: Views, _: int
) -> list[AccountChange]:
    """Return the changes that gave an account some consecutive, ascending versions. Runs on a reader thread."""
    store, ledger_state = replica.machine.store, replica.machine.ledger_state
    first_version = max(FIRST_VERSION, versions[0] - 1)  # An update is compared with the version before it.
    positions = [current.creation_position] if first_version == FIRST_VERSION else []
    if versions[-1] > FIRST_VERSION:
        update_count = current.version - first_version + 1 - len(positions)
        positions += views.find_account_updates(current.row, current.end_position, update_count).tolist()
    del positions[versions[-1] - first_version + 1 :]
    rows = store.journal.rows_at(np.array(positions, np.uint64))
    commands, texts = list(unpack(rows.tobytes())), store.texts.read_row_texts(rows)
    stored_texts = store.texts.read_row_values(rows)
    names = store.account_metadata.read_versions(account, versions[0], versions[-1])
    is_redacted = bool(store.account_metadata.texts.select_redacted([account]))
    zones = [zone.name for zone in ledger_state.zones]
    changes, (callers, tagged_settings) = list[AccountChange](), _read_blocks(store.journal, positions)
    for version in versions:
        index = version - first_version
        command, position = commands[index], positions[index]
        change = AccountChange(
            version=version,
            timestamp=command.timestamp,
            asked_by=callers[index],
            group=ledger_state.group_at(position),
            position=position,
        )
        command_texts = texts.get(command.reference) or ResolvedReference(command.reference, "", "")
        tagged = tagged_settings.get(command.timestamp)
        if tagged is None:  # Before log record version 19, the labels had a record of their own.
            tagged = list_labels(names[version]) if version in names else NO_SETTINGS
        stored_text = stored_texts.get(index)
        change.has_permanent_texts = bool(tagged.get(NAME)) or bool(
            stored_text and stored_text[0] < SEALED_KIND and has_erasable_texts(stored_text)
        )
        tagged = open_settings(account, tagged, store.keys.ring)
        request: Account | AccountUpdate = change.created if version == FIRST_VERSION else change.update
        write_settings(request, decode_command_settings(command, command_texts.block_reasons, tagged))
        request.by_owner = BY_OWNER in tagged
        if zone := velocity_limits.decode_zone_number(command):
            request.limits_time_zone = BUSINESS_DAYS if zone == SELECT_BUSINESS_DAYS else zones[zone - 1]
        if version == FIRST_VERSION:
            _describe_creation(change.created, command, command_texts)
        else:
            _describe_update(change.update, command, command_texts)
            change.changed_fields.extend(_list_changed_fields(change.update, command, commands[index - 1]))
        if is_redacted:
            hide_account_texts(request)
        changes.append(change)
    return changes


def _read_blocks(journal: Journal, positions: list[int]) -> tuple[list[str], dict[int, AccountSettings]]:
    """Return the caller of each row at the ascending `positions`, or "", and the rows' tagged settings by timestamp."""
    callers, tagged_settings, slicer = list[str](), dict[int, AccountSettings](), TimeSlicer()
    while len(callers) < len(positions) and (block := journal.block_at(positions[len(callers)])) is not None:
        names, numbers = read_row_callers(block)
        rows = [at - block.header.first_position for at in positions[len(callers) :] if at < block.header.end_position]
        callers += (names[number - 1] if number else "" for number in numbers[rows].tolist())
        tagged_settings |= read_tagged_settings(block, rows)
        slicer.pause_if_due()
    return callers, tagged_settings


def _describe_creation(account: Account, command: Event, texts: ResolvedReference) -> None:
    account.id, account.ledger, account.code = command.id, command.ledger, command.code
    account.flags.extend(cast("AccountFlagMessage", int(flag)) for flag in AccountFlag if command.flags & flag)
    account.overdraft_limit.CopyFrom(uint128(command.amount))
    account.reference, account.reference_text = id_or_empty(texts.reference), texts.reference_text
    account.description = texts.description
    account.metadata.update(dict(texts.metadata))


def _describe_update(update: AccountUpdate, command: Event, texts: ResolvedReference) -> None:
    update.id, update.account, update.ledger, update.code = command.id, command.debit, command.ledger, command.code
    update.expected_version, update.reference = command.timeout_or_version, id_or_empty(texts.reference)
    update.overdraft_limit.CopyFrom(uint128(command.amount))
    update.frozen, update.closed = bool(command.flags & AccountFlag.FROZEN), bool(command.flags & AccountFlag.CLOSED)
    update.metadata.update(dict(texts.metadata))
    update.clear_metadata = texts.replaces_metadata and not texts.metadata
    if texts.new_description is not None:
        update.description = texts.new_description
    controls = decode_control_changes(command)
    update.add_balance_limit, update.redact = cast("AccountFlagMessage", controls.added_limit), controls.redacts
    if update.redact:  # The command also lifts the blocks and empties the texts, although the request omits them.
        for field in (*REDACTED_FIELDS, "clear_metadata"):
            update.ClearField(field)


def _list_changed_fields(update: AccountUpdate, command: Event, previous: Event) -> list[str]:
    """Return the names of the fields that an update changed, given the account's previous command."""
    changed_flags = command.flags ^ previous.flags
    replaced_fields = (
        ("overdraft_limit", command.amount != previous.amount),
        ("frozen", changed_flags & AccountFlag.FROZEN),
        ("closed", changed_flags & AccountFlag.CLOSED),
    )
    set_fields = (field.name for field, _ in update.ListFields() if field.name not in _UNLISTED_FIELDS)
    return [*(name for name, is_changed in replaced_fields if is_changed), *set_fields]
