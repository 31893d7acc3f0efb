"""Converts protobuf account commands to rows with tagged settings, and stored commands back to protobuf fields.

The settings in the table of `postingengine.common.account_settings` are read, validated and written by their
declaration.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias, cast

from google.protobuf.message import Message

from engine.core.accounts.amounts import BALANCE_MAX, VELOCITY_LIMIT_NAMES, compute_fingerprint, decode_amounts
from engine.core.accounts.controls import NO_CHANGES, ControlChanges, decode_control_changes, with_controls
from engine.core.accounts.metadata import normalize_account_name
from engine.core.accounts.velocity_limits import DIGITS_MAX, NO_LIMIT, SHORT_DIGITS_MAX, is_encodable_limit, with_limits
from engine.core.bounds import CODE_MAX
from engine.core.formats.record_objects import NO_ID, RECORD_STRUCT, Event, pack, unpack
from engine.core.formats.records import COUNTER_MODULUS, AccountFlag, Kind, Words
from engine.core.formats.tagged_settings import BY_OWNER, OWNER, REDACT, AccountSettings
from engine.core.formats.texts import BlockReasons
from engine.core.roles import check_owner
from engine.messages.message_codec import (
    UnencodableField,
    encode_flags,
    encode_reference,
    items_to_rows,
    optional_id,
    require_at_most,
    require_id,
)
from engine.messages.stated_overdraft import read_stated_overdraft
from engine.messages.texts import BLOCK_FIELDS, TextRefused, Texts, register_update_texts
from engine.rpc.faults import Fault, Reason
from postingengine.common.account_settings import LABELS, OVERDRAFT_UNCHANGED, SETTINGS, AccountSetting
from postingengine.common.amounts import uint128, unsigned
from postingengine.common.text_rules import fault_in
from postingengine.v1 import account_pb2
from postingengine.v1.account_pb2 import Account, AccountUpdate

ZONE_FIELD: Final = "limits_time_zone"
_BALANCE_LIMITS: Final = (AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
_SETTINGS_BY_NAME: Final = {setting.name: setting for setting in SETTINGS}
_SETTING_FIELDS: Final = frozenset(name.partition(".")[0] for name in _SETTINGS_BY_NAME)
_EMPTY_IN_REDACTION: Final = _SETTING_FIELDS | {"description", "metadata", "add_balance_limit", ZONE_FIELD}
_get_field_name: Final = cache(attrgetter("name"))
"""The cache also keeps each field's descriptor alive, which protobuf would otherwise build again for every command."""
_LABEL_NAMES: Final = frozenset((BY_OWNER, *(setting.name for setting in LABELS)))
REDACTED_SETTINGS: Final = tuple(
    setting.name
    for setting in SETTINGS
    if not setting.is_amount and setting.name in AccountUpdate.DESCRIPTOR.fields_by_name and setting.name != OWNER
)
"""The settings that a redaction removes, which are all texts that an update can set, except for the owner."""

ZoneNumbers: TypeAlias = Mapping[str, int | Fault]
"""Maps each time zone name in a batch of account commands to the number under which the group stores that zone.

A name that cannot be used maps to the fault that rejects it.
"""
_Settings: TypeAlias = dict[str, str | int]


class AccountCommands(NamedTuple):
    """The encoded creations or updates of one request."""

    rows: Words
    """Shape (n, 16)."""
    faults: list[Fault]
    """The faults of the commands that must not be logged, in order."""
    texts: Texts
    tagged: Sequence[AccountSettings]
    """For each command, the settings that its row and its texts cannot hold."""

    def with_faults(self, faults: Iterable[Fault]) -> AccountCommands:
        """Return the commands with further faults. A command that already has a fault keeps it."""
        by_item = {fault.item or 0: fault for fault in (*faults, *self.faults)}
        return self._replace(faults=[by_item[item] for item in sorted(by_item)])


def encode_accounts(accounts: Sequence[Account], zones: ZoneNumbers) -> AccountCommands:
    """Convert protobuf accounts to CREATE_ACCOUNT commands."""
    return _encode_commands(accounts, zones, _encode_account)


def encode_updates(updates: Sequence[AccountUpdate], zones: ZoneNumbers) -> AccountCommands:
    """Convert protobuf updates to UPDATE_ACCOUNT commands. A row has zero for an omitted overdraft limit or freeze."""
    return _encode_commands(updates, zones, _encode_update)


def decode_command_settings(command: Event, block_reasons: BlockReasons, tagged: AccountSettings) -> AccountSettings:
    """Return all settings of the table that a stored command sets, from its row, its text and its tagged settings."""
    blocks = zip(BLOCK_FIELDS, decode_control_changes(command).blocks, block_reasons, strict=True)
    reasons = {name: reason for name, is_blocked, reason in blocks if is_blocked is not None}
    return {**tagged, **reasons, **decode_amounts(command, tagged)}


def write_settings[MessageT: Message](message: MessageT, settings: AccountSettings) -> MessageT:
    """Copy to a message each setting for which it has a field, and return the message."""
    for name, value in settings.items():
        if name in _SETTINGS_BY_NAME and name.partition(".")[0] in message.DESCRIPTOR.fields_by_name:
            if isinstance(value, str):
                setattr(message, name, value)
            else:
                attrgetter(name)(message).CopyFrom(uint128(value))
    return message


def build_control_changes(command: Event, settings: AccountSettings) -> account_pb2.ControlChanges:
    """Describe the controls that a stored command sets, given the result of `decode_command_settings`."""
    changes = decode_control_changes(command)
    added_limit = cast("account_pb2.AccountFlag", changes.added_limit)
    return write_settings(
        account_pb2.ControlChanges(added_balance_limit=added_limit, redacted=changes.redacts), settings
    )


def _encode_commands[Command: (Account, AccountUpdate)](
    commands: Sequence[Command], zones: ZoneNumbers, encode_row: Callable[[Command, _Settings, Texts], bytes]
) -> AccountCommands:
    texts, tagged = Texts(), list[AccountSettings]()

    def encode(command: Command) -> bytes:
        tagged.append(settings := _Settings())
        _read_settings(command, settings, is_creation=isinstance(command, Account))
        return _move_into_row(encode_row(command, settings, texts), command, settings, zones)

    return AccountCommands(*items_to_rows(commands, encode, lambda _: 0), texts, tagged)


def _read_settings(message: Message, settings: _Settings, prefix: str = "", *, is_creation: bool) -> None:
    """Validate the settings that a message sets, and add them to `settings`. A new account has nothing to remove."""
    for field, field_value in message.ListFields():
        name = prefix + _get_field_name(field)
        if (setting := _SETTINGS_BY_NAME.get(name)) is not None:
            if (value := _parse_value(setting, field_value)) != setting.empty or not is_creation:
                settings[name] = value
        elif name in _SETTING_FIELDS:
            _read_settings(field_value, settings, f"{name}.", is_creation=is_creation)
        elif name == BY_OWNER:
            settings[name] = ""


def _parse_value(setting: AccountSetting, field_value: Any) -> str | int:
    if setting.is_amount:
        if COUNTER_MODULUS // 2 <= (amount := unsigned(field_value)) < NO_LIMIT:
            message = f"{setting.name.rpartition('.')[2]} is {amount} minor units; a limit must be below 2^127"
            raise UnencodableField(Reason.VALUE_OUT_OF_RANGE, setting.name, message)
        return amount
    text: str = field_value
    fault = fault_in(text, setting.name, setting.bytes_max) if text else None
    if setting.name == OWNER:
        fault = check_owner(text)
    if fault is None and setting.name == "name" and (text := normalize_account_name(text)) != field_value:
        # Normalization can triple the size of some characters.
        fault = fault_in(text, "name, after Unicode NFC normalization,", setting.bytes_max)
    if fault is not None:
        raise UnencodableField(Reason.TEXT_INVALID, setting.name, fault)
    return text


def _encode_account(account: Account, settings: _Settings, texts: Texts) -> bytes:
    if BALANCE_MAX in settings and account_pb2.ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS in account.flags:
        message = (
            "an account with CREDITS_MUST_NOT_EXCEED_DEBITS cannot have balance_max, because its overdraft limit is "
            "its maximum balance: omit one of them"
        )
        raise UnencodableField(Reason.REQUEST_INVALID, BALANCE_MAX, message)
    overdraft = account.overdraft_limit
    return RECORD_STRUCT.pack(
        *(require_id(account.id, "id"), NO_ID, NO_ID, overdraft.low, overdraft.high, NO_ID),
        encode_reference(account, texts, (account.debit_block, account.credit_block)),
        *(0, 0, account.ledger, 0, require_at_most(account.code, CODE_MAX, "code")),
        *(Kind.CREATE_ACCOUNT, encode_flags(account.flags, AccountFlag._value2member_map_), 0, 0),
    )


def _encode_update(update: AccountUpdate, settings: _Settings, texts: Texts) -> bytes:
    if update.redact:
        _check_redaction(update)
        settings.update(dict.fromkeys((*REDACTED_SETTINGS, REDACT), ""))
    if update.add_balance_limit and int(update.add_balance_limit) not in _BALANCE_LIMITS:
        names = " or ".join(str(flag.name) for flag in _BALANCE_LIMITS)
        message = f"add_balance_limit is {update.add_balance_limit}; it must be {names}"
        raise UnencodableField(Reason.FLAGS_INVALID, "add_balance_limit", message)
    try:
        reference = register_update_texts(optional_id(update.reference, "reference"), update, texts)
    except TextRefused as error:
        raise UnencodableField(Reason.TEXT_INVALID, error.field, str(error)) from error
    if update.HasField("new_overdraft_limit") and unsigned(update.overdraft_limit) != OVERDRAFT_UNCHANGED:
        # A router of release 0.5.0 then checks only `overdraft_limit` against the bounds of the role `manage`.
        message = "new_overdraft_limit requires the value 2^128 - 2 in overdraft_limit: set it, or use only that field"
        raise UnencodableField(Reason.REQUEST_INVALID, "new_overdraft_limit", message)
    overdraft = uint128(read_stated_overdraft(update) or 0)
    flags = update.frozen * AccountFlag.FROZEN | update.closed * AccountFlag.CLOSED
    return RECORD_STRUCT.pack(
        *(require_id(update.id, "id"), require_id(update.account, "account"), NO_ID, overdraft.low, overdraft.high),
        *(NO_ID, reference, 0, 0, update.ledger, update.expected_version),
        *(require_at_most(update.code, CODE_MAX, "code"), Kind.UPDATE_ACCOUNT, flags, 0, 0),
    )


def _check_redaction(update: AccountUpdate) -> None:
    if not update.closed:
        message = "only a closed account can be redacted: set `closed` too, which closes the account if it is empty"
        raise UnencodableField(Reason.REQUEST_INVALID, "redact", message)
    for field, value in update.ListFields():
        if field.name in _EMPTY_IN_REDACTION and value:
            message = f"an update that redacts an account cannot also set {field.name}: omit that field"
            raise UnencodableField(Reason.REQUEST_INVALID, field.name, message)


def _move_into_row(record: bytes, command: Account | AccountUpdate, settings: _Settings, zones: ZoneNumbers) -> bytes:
    """Return a row with the command's controls and velocity limits, and leave only the tagged ones in `settings`.

    The row holds all that it can, so that a retry equals the row that a leader of any release has stored.
    """
    added_limit = command.add_balance_limit if type(command) is AccountUpdate else 0
    if not (added_limit or command.limits_time_zone) and _LABEL_NAMES.issuperset(settings):
        return record
    debits, credits_ = (bool(settings.pop(name)) if name in settings else None for name in BLOCK_FIELDS)
    balance_max = _take_amount(settings, BALANCE_MAX, DIGITS_MAX)
    changes = ControlChanges((debits, credits_), balance_max, added_limit, REDACT in settings)
    digits_max = DIGITS_MAX if changes == NO_CHANGES else SHORT_DIGITS_MAX
    limits = [_take_amount(settings, name, digits_max) for name in VELOCITY_LIMIT_NAMES]
    zone = zones[command.limits_time_zone] if command.limits_time_zone else 0
    if isinstance(zone, Fault):
        raise UnencodableField(Reason.VALUE_OUT_OF_RANGE, ZONE_FIELD, zone.message)
    if zone and isinstance(command, Account) and all(limit is None for limit in limits):
        message = (
            f"{ZONE_FIELD} is {command.limits_time_zone!r}, but the request sets no velocity limit: set one, or omit "
            "the zone"
        )
        raise UnencodableField(Reason.REQUEST_INVALID, ZONE_FIELD, message)
    return pack(with_limits(with_controls(next(unpack(record)), changes), limits, zone))


def _take_amount(settings: _Settings, name: str, digits_max: int) -> int | None:
    """Return the value of an amount for the row. An amount that is too long stays tagged, and gets a fingerprint."""
    if not isinstance(amount := settings.get(name), int):
        return None
    if not is_encodable_limit(amount, digits_max):
        return compute_fingerprint(amount, digits_max)
    del settings[name]
    return amount
