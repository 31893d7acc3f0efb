"""Converts protobuf transfers and account commands to the engine's 128-byte rows.

It handles one item at a time, so it suits interactive use and low rates.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, TypeAlias, TypeVar, cast

import numpy as np

from engine.core.account_controls import NO_CHANGES, ControlChanges, decode_control_changes, with_controls
from engine.core.account_metadata import normalize_account_name
from engine.core.formats.record_objects import NO_ID, RECORD_STRUCT, Event, pack, unpack
from engine.core.formats.records import RECORD_BYTES, AccountFlag, Flag, Kind, Words, as_words
from engine.core.formats.texts import NO_BLOCK_REASONS, BlockReasons
from engine.core.velocity_limits import (
    DIGITS_MAX,
    NO_LIMIT,
    SHORT_DIGITS_MAX,
    is_encodable_limit,
    sets_controls,
    with_limits,
)
from engine.rpc.faults import Fault, Reason, invalid
from engine.rpc.texts import BLOCK_FIELDS, TextRefused, Texts, register_item_texts, register_update_texts
from postingengine.amounts import int128, uint128, unsigned
from postingengine.texts import KEPT_BY_BYTES_MAX, NAME_BYTES_MAX, fault_in
from postingengine.v1 import account_pb2
from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.transfer_pb2 import Transfer, TransferFlag
from postingengine.v1.types_pb2 import Int128

ID_BYTES: Final = 16
CODE_MAX: Final = 0xFFFF
KIND_MAX: Final = 0xFF
LIMIT_FIELDS: Final = ("payment_max", "day_max", "month_max")
ZONE_FIELD: Final = "limits_time_zone"
_BALANCE_LIMITS: Final = (AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
_EMPTY_IN_REDACTION: Final = ("name", "description", "metadata", *BLOCK_FIELDS, "add_balance_limit", ZONE_FIELD)
_OMITTED_IN_REDACTION: Final = ("debit_limits", "credit_limits", "balance_max")

ZoneNumbers: TypeAlias = Mapping[str, int | Fault]
"""Maps each time zone name in a batch of account commands to the number under which the group stores that zone.

A name that cannot be used maps to the fault that rejects it.
"""

Item = TypeVar("Item")


class _UnencodableField(Exception):
    """Raised when a field of a transfer or account command cannot be encoded in its 128-byte record."""

    def __init__(self, reason: Reason, field: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.field = field


def transfers_to_rows(transfers: Sequence[Transfer], texts: Texts) -> tuple[Words, list[Fault]]:
    """Convert `n` protobuf transfers to 128-byte rows, and return the rows with a fault per unconvertible transfer.

    The rows have shape (n, 16). Descriptions and text references are added to `texts`.
    """
    return _items_to_rows(transfers, lambda transfer: _encode_transfer(transfer, texts), _linked_flag)


def accounts_to_rows(accounts: Sequence[Account], texts: Texts, zones: ZoneNumbers) -> tuple[Words, list[Fault]]:
    """Convert `n` protobuf accounts to 128-byte CREATE_ACCOUNT rows, and return them with any conversion faults.

    The rows have shape (n, 16). Descriptions and text references are added to `texts`.
    """
    return _items_to_rows(accounts, lambda account: _encode_account(account, texts, zones), lambda _: 0)


def updates_to_rows(updates: Sequence[AccountUpdate], zones: ZoneNumbers, texts: Texts) -> tuple[Words, list[Fault]]:
    """Convert `n` account updates to 128-byte UPDATE_ACCOUNT rows, and return them with any conversion faults.

    The rows have shape (n, 16). New descriptions and metadata are added to `texts`.
    """
    return _items_to_rows(updates, lambda update: _encode_update(update, texts, zones), lambda _: 0)


def ids_to_words(ids: Sequence[bytes]) -> Words:
    """Convert 16-byte ids to pairs of 64-bit words, shape (n, 2)."""
    return np.frombuffer(b"".join(ids), "<u8").reshape(len(ids), 2).astype(np.uint64)


def encode_available(amount: int) -> Int128:
    """Encode an available amount, capped at 2^127 - 1 because a balance plus an overdraft limit can exceed that."""
    return int128(min(amount, (1 << 127) - 1))


def build_control_changes(command: Event, block_reasons: BlockReasons) -> account_pb2.ControlChanges | None:
    """Describe the controls that a stored account command sets, or return None if it sets none.

    `block_reasons` comes from the command's text.
    """
    if (changes := decode_control_changes(command)) == NO_CHANGES:
        return None
    debit_block, credit_block = (
        None if is_blocked is None else reason for is_blocked, reason in zip(changes.blocks, block_reasons, strict=True)
    )
    return account_pb2.ControlChanges(
        debit_block=debit_block,
        credit_block=credit_block,
        balance_max=None if changes.balance_max is None else uint128(changes.balance_max),
        added_balance_limit=cast("account_pb2.AccountFlag", changes.added_limit),
        redacted=changes.redacts,
    )


def id_or_empty(identity: bytes) -> bytes:
    """Return an id as a protobuf field value, which is empty for the all-zero id."""
    return b"" if identity == NO_ID else identity


def _items_to_rows(
    items: Sequence[Item], encode_item: Callable[[Item], bytes], fallback_flags: Callable[[Item], int]
) -> tuple[Words, list[Fault]]:
    row_bytes, faults = bytearray(len(items) * RECORD_BYTES), list[Fault]()
    for index, item in enumerate(items):
        try:
            record = encode_item(item)
        except _UnencodableField as error:
            faults.append(invalid(error.reason, str(error), field=error.field, item=index))
            record = RECORD_STRUCT.pack(
                NO_ID, NO_ID, NO_ID, 0, 0, NO_ID, NO_ID, 0, 0, 0, 0, 0, 0, fallback_flags(item), 0, 0
            )
        row_bytes[index * RECORD_BYTES : (index + 1) * RECORD_BYTES] = record
    return as_words(row_bytes), faults


def _encode_transfer(transfer: Transfer, texts: Texts) -> bytes:
    amount = transfer.amount
    return RECORD_STRUCT.pack(
        _require_id(transfer.id, "id"),
        _require_id(transfer.debit_account, "debit_account"),
        _require_id(transfer.credit_account, "credit_account"),
        amount.low,
        amount.high,
        _optional_id(transfer.followed, "followed"),
        _encode_reference(transfer, texts),
        transfer.effective_at,
        0,
        transfer.ledger,
        transfer.timeout_s,
        _require_at_most(transfer.code, CODE_MAX, "code"),
        _require_at_most(transfer.kind, KIND_MAX, "kind"),
        _encode_flags(transfer.flags, Flag),
        0,
        0,
    )


def _encode_account(account: Account, texts: Texts, zones: ZoneNumbers) -> bytes:
    overdraft = account.overdraft_limit
    _check_name(account.name)
    _check_text(account.kept_by, "kept_by", KEPT_BY_BYTES_MAX)
    changes = _parse_new_controls(account)
    record = RECORD_STRUCT.pack(
        _require_id(account.id, "id"),
        NO_ID,
        NO_ID,
        overdraft.low,
        overdraft.high,
        NO_ID,
        _encode_reference(account, texts, (account.debit_block, account.credit_block)),
        0,
        0,
        account.ledger,
        0,
        _require_at_most(account.code, CODE_MAX, "code"),
        Kind.CREATE_ACCOUNT,
        _encode_flags(account.flags, AccountFlag),
        0,
        0,
    )
    return _with_limits(_with_controls(record, changes), account, zones)


def _encode_update(update: AccountUpdate, texts: Texts, zones: ZoneNumbers) -> bytes:
    overdraft = update.overdraft_limit
    _check_name(update.name)
    changes = _parse_changed_controls(update)
    try:
        reference = register_update_texts(_optional_id(update.reference, "reference"), update, texts)
    except TextRefused as error:
        raise _UnencodableField(Reason.TEXT_INVALID, error.field, str(error)) from error
    flags = update.frozen * AccountFlag.FROZEN | update.closed * AccountFlag.CLOSED
    record = RECORD_STRUCT.pack(
        _require_id(update.id, "id"),
        _require_id(update.account, "account"),
        NO_ID,
        overdraft.low,
        overdraft.high,
        NO_ID,
        reference,
        0,
        0,
        update.ledger,
        update.expected_version,
        _require_at_most(update.code, CODE_MAX, "code"),
        Kind.UPDATE_ACCOUNT,
        flags,
        0,
        0,
    )
    return _with_limits(_with_controls(record, changes), update, zones)


def _parse_new_controls(account: Account) -> ControlChanges:
    """Validate and return the blocks and the maximum balance of a new account."""
    if not (account.debit_block or account.credit_block or account.HasField("balance_max")):
        return NO_CHANGES
    balance_max = None if (amount := _parse_balance_max(account)) == NO_LIMIT else amount
    if balance_max is not None and account_pb2.ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS in account.flags:
        message = (
            "an account with CREDITS_MUST_NOT_EXCEED_DEBITS cannot have balance_max, because its overdraft limit is "
            "its maximum balance: omit one of them"
        )
        raise _UnencodableField(Reason.REQUEST_INVALID, "balance_max", message)
    return ControlChanges((bool(account.debit_block) or None, bool(account.credit_block) or None), balance_max)


def _parse_changed_controls(update: AccountUpdate) -> ControlChanges:
    """Validate and return the controls that an update sets."""
    if update.redact:
        _check_redaction(update)
        return ControlChanges(blocks=(False, False), redacts=True)
    if update.add_balance_limit and int(update.add_balance_limit) not in _BALANCE_LIMITS:
        names = " or ".join(str(flag.name) for flag in _BALANCE_LIMITS)
        message = f"add_balance_limit is {update.add_balance_limit}; it must be {names}"
        raise _UnencodableField(Reason.FLAGS_INVALID, "add_balance_limit", message)
    blocks = (
        bool(update.debit_block) if update.HasField("debit_block") else None,
        bool(update.credit_block) if update.HasField("credit_block") else None,
    )
    return ControlChanges(blocks, _parse_balance_max(update), update.add_balance_limit)


def _parse_balance_max(command: Account | AccountUpdate) -> int | None:
    if not command.HasField("balance_max"):
        return None
    return _require_encodable(unsigned(command.balance_max), "balance_max", DIGITS_MAX)


def _check_redaction(update: AccountUpdate) -> None:
    if not update.closed:
        message = "only a closed account can be redacted: set `closed` too, which closes the account if it is empty"
        raise _UnencodableField(Reason.REQUEST_INVALID, "redact", message)
    for field, value in update.ListFields():
        if field.name in _OMITTED_IN_REDACTION or (field.name in _EMPTY_IN_REDACTION and value):
            message = f"an update that redacts an account cannot also set {field.name}: omit that field"
            raise _UnencodableField(Reason.REQUEST_INVALID, field.name, message)


def _with_controls(record: bytes, changes: ControlChanges) -> bytes:
    return record if changes == NO_CHANGES else pack(with_controls(next(unpack(record)), changes))


def _require_encodable(limit: int, field: str, digits_max: int) -> int:
    """Return a velocity limit or a maximum balance, if an account command can hold it."""
    if is_encodable_limit(limit, digits_max):
        return limit
    advice = f"a limit must be below 2^127 and have at most {DIGITS_MAX} significant digits: round it"
    if is_encodable_limit(limit):
        advice = (
            f"together with a block, a maximum balance or a new balance limit, it can have at most {digits_max} "
            "significant digits: round it, or set it in a separate update"
        )
    raise _UnencodableField(
        Reason.VALUE_OUT_OF_RANGE, field, f"{field.rpartition('.')[2]} is {limit} minor units; {advice}"
    )


def _with_limits(record: bytes, command: Account | AccountUpdate, zones: ZoneNumbers) -> bytes:
    """Return the 128-byte record of an account creation or update with the account's velocity limits added."""
    if not (command.HasField("debit_limits") or command.HasField("credit_limits") or command.limits_time_zone):
        return record
    zone = zones[command.limits_time_zone] if command.limits_time_zone else 0
    if isinstance(zone, Fault):
        raise _UnencodableField(Reason.VALUE_OUT_OF_RANGE, ZONE_FIELD, zone.message)
    event, limits = next(unpack(record)), list[int | None]()
    digits_max = SHORT_DIGITS_MAX if sets_controls(event) else DIGITS_MAX
    for side, side_limits in (("debit_limits", command.debit_limits), ("credit_limits", command.credit_limits)):
        for field in LIMIT_FIELDS:
            limit = unsigned(getattr(side_limits, field)) if side_limits.HasField(field) else None
            if limit is not None:
                _require_encodable(limit, f"{side}.{field}", digits_max)
            limits.append(None if limit == NO_LIMIT and isinstance(command, Account) else limit)
    if zone and isinstance(command, Account) and all(limit is None for limit in limits):
        message = (
            f"{ZONE_FIELD} is {command.limits_time_zone!r}, but the request sets no velocity limit: set one, or omit "
            "the zone"
        )
        raise _UnencodableField(Reason.REQUEST_INVALID, ZONE_FIELD, message)
    return pack(with_limits(event, limits, zone))


def _linked_flag(transfer: Transfer) -> int:
    """Return the LINKED flag if a transfer has it, or else 0.

    An invalid transfer keeps this flag, so that its own chain fails with it and neighboring chains do not.
    """
    return int(Flag.LINKED) if TransferFlag.TRANSFER_FLAG_LINKED in transfer.flags else 0


def _encode_reference(item: Transfer | Account, texts: Texts, reasons: BlockReasons = NO_BLOCK_REASONS) -> bytes:
    reference = _optional_id(item.reference, "reference")
    if not (item.reference_text or item.description or item.metadata or reasons[0] or reasons[1]):
        return reference
    try:
        return register_item_texts(reference, item, texts, reasons)
    except TextRefused as error:
        raise _UnencodableField(Reason.TEXT_INVALID, error.field, str(error)) from error


def _check_name(name: str) -> None:
    """Validate an account name both as sent and in NFC form, as it is stored.

    Normalization can triple the size of some characters, and the store has room only for the allowed number of bytes.
    """
    if not name:
        return
    _check_text(name, "name", NAME_BYTES_MAX)
    fault = fault_in(normalize_account_name(name), "name, after Unicode NFC normalization,", NAME_BYTES_MAX)
    if fault is not None:
        raise _UnencodableField(Reason.TEXT_INVALID, "name", fault)


def _check_text(text: str, field: str, bytes_max: int) -> None:
    fault = fault_in(text, field, bytes_max) if text else None
    if fault is not None:
        raise _UnencodableField(Reason.TEXT_INVALID, field, fault)


def _require_id(value: bytes, field: str) -> bytes:
    if len(value) != ID_BYTES:
        raise _UnencodableField(
            Reason.ID_LENGTH_INVALID, field, f"{field} must be {ID_BYTES} bytes; got {len(value)} bytes"
        )
    return value


def _optional_id(value: bytes, field: str) -> bytes:
    return _require_id(value, field) if value else NO_ID


def _require_at_most(value: int, maximum: int, field: str) -> int:
    if not 0 <= value <= maximum:
        raise _UnencodableField(Reason.VALUE_OUT_OF_RANGE, field, f"{field} is {value}; it must be from 0 to {maximum}")
    return value


def _encode_flags(flags: Iterable[int], flag_type: type[Flag] | type[AccountFlag]) -> int:
    bits = 0
    for flag in flags:
        if flag and (flag not in flag_type._value2member_map_ or flag & bits):
            message = f"flag {flag} is unknown, or set twice: list each known flag at most once"
            raise _UnencodableField(Reason.FLAGS_INVALID, "flags", message)
        bits |= flag
    return bits
