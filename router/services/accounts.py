"""Serves CreateAccount, UpdateAccount and GetAccount. Each function raises `CallFailed` or `MisspelledField`."""

from operator import attrgetter
from typing import Any, Final, cast

from engine.core.accounts.amounts import BALANCE_MAX, VELOCITY_LIMIT_NAMES
from engine.core.accounts.velocity_limits import NO_LIMIT
from engine.rpc.faults import INTERNAL_ERROR, CallFailed, fault_from_status
from postingengine.common.amounts import signed, uint128, unsigned
from postingengine.common.ledgers import Ledger
from postingengine.common.spelling import (
    MisspelledField,
    extract_name,
    format_amount,
    format_id,
    format_time,
    parse_amount,
    parse_id,
)
from postingengine.v1 import account_pb2
from postingengine.v1 import payment_pb2 as api
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.account_pb2 import Account, AccountAnswer, AccountResult, AccountState, AccountUpdate
from router.services.service_call import ServiceCall, parse_reference_fields, spell_stored_reference

_OVERDRAFT: Final = "overdraft_limit"
_AMOUNTS: Final = (_OVERDRAFT, BALANCE_MAX, *VELOCITY_LIMIT_NAMES)
"""The path of each amount, which is the same in AccountSettings, Account and AccountUpdate."""
_TEXTS: Final = ("name", "description", "debit_block", "credit_block", "limits_time_zone", "owner", "metadata")


async def create_account(call: ServiceCall, request: api.CreateAccountRequest) -> api.CreateAccountResponse:
    """Serve CreateAccount."""
    id, settings, ledger = parse_id(request.id, "id"), request.settings, await call.find_ledger(request.ledger)
    account = Account(id=id, ledger=ledger.ledger, code=request.code, name=extract_name(request.id))
    account.reference, account.reference_text = parse_reference_fields(request.reference)
    flags = _parse_rule(settings), account_pb2.ACCOUNT_FLAG_FROZEN if settings.frozen else None
    account.flags.extend(filter(None, flags))
    _copy_settings(settings, account, ledger)
    command = posting.CreateAccountsRequest(accounts=[account])
    (result,) = (await call.send("CreateAccounts", command, posting.CreateAccountsResponse)).results
    _raise_fault(result)
    return api.CreateAccountResponse(outcome=result.outcome, id=format_id(id), replayed=result.replayed)


async def update_account(call: ServiceCall, request: api.UpdateAccountRequest) -> api.UpdateAccountResponse:
    """Serve UpdateAccount."""
    id, account, settings = parse_id(request.id, "id"), parse_id(request.account, "account"), request.settings
    ledger = await call.find_ledger(request.ledger or (await _read(call, account, only_balances=True)).account.ledger)
    update = AccountUpdate(
        id=id,
        account=account,
        ledger=ledger.ledger,
        expected_version=request.expected_version,
        frozen=settings.frozen if settings.HasField("frozen") else None,
        closed=request.closed,
        clear_metadata=request.clear_metadata,
        add_balance_limit=_parse_rule(settings),
    )
    _copy_settings(settings, update, ledger)
    command = posting.UpdateAccountsRequest(updates=[update])
    (result,) = (await call.send("UpdateAccounts", command, posting.UpdateAccountsResponse)).results
    _raise_fault(result)
    return api.UpdateAccountResponse(outcome=result.outcome, id=format_id(id), replayed=result.replayed)


async def get_account(call: ServiceCall, request: api.GetAccountRequest) -> api.GetAccountResponse:
    """Serve GetAccount."""
    id = parse_id(request.id, "id")
    state = await _read(call, id, only_balances=request.only_balances)
    account, balances = state.account, state.balances
    ledger, flags = await call.find_ledger(account.ledger), sum(account.flags[:])
    response = api.GetAccountResponse(
        id=format_id(id),
        ledger=ledger.code,
        balance=format_amount(signed(balances.balance), ledger.scale),
        available=format_amount(signed(balances.available), ledger.scale),
        debits_reserved=format_amount(unsigned(balances.debits_reserved), ledger.scale),
        credits_reserved=format_amount(unsigned(balances.credits_reserved), ledger.scale),
        version=state.version,
        closed=bool(flags & account_pb2.ACCOUNT_FLAG_CLOSED),
        code=account.code,
        created_at=format_time(state.created_at),
    )
    if not request.only_balances:
        response.reference = spell_stored_reference(account.reference, account.reference_text)
        response.settings.CopyFrom(_describe_settings(account, flags, ledger))
    return response


async def _read(call: ServiceCall, id: bytes, *, only_balances: bool) -> AccountState:
    request = posting.GetAccountsRequest(ids=[id], only_balances=only_balances)
    result = (await call.send("GetAccounts", request, posting.GetAccountsResponse)).accounts[0]
    _raise_fault(result)
    return result.state


def _raise_fault(result: AccountResult | AccountAnswer) -> None:
    if result.HasField("fault"):
        raise CallFailed(fault_from_status(result.fault) or INTERNAL_ERROR)


def _parse_rule(settings: api.AccountSettings) -> Any:
    """Return the AccountFlag of a balance rule, which has the same number."""
    if settings.balance_rule not in api.BalanceRule.values():
        raise MisspelledField("settings.balance_rule", f"has the unknown value {settings.balance_rule}")
    return settings.balance_rule


def _find_holder(message: Any, path: str) -> tuple[Any, str]:
    """Return the message that holds the field at a path, and the name of that field."""
    side, _, name = path.rpartition(".")
    return getattr(message, side) if side else message, name


def _copy_settings(settings: api.AccountSettings, command: Account | AccountUpdate, ledger: Ledger) -> None:
    """Copy the texts and the amounts that `settings` states."""
    texts = {field.name: value for field, value in settings.ListFields() if field.name in _TEXTS}
    command.MergeFrom(cast(Any, type(command)(**texts)))
    for path in _AMOUNTS:
        holder, name = _find_holder(settings, path)
        if holder.HasField(name):
            text, removed = getattr(holder, name), 0 if path == _OVERDRAFT else NO_LIMIT
            amount = parse_amount(text, ledger, f"settings.{path}") if text else removed
            attrgetter(path)(command).CopyFrom(uint128(amount))


def _describe_settings(account: Account, flags: int, ledger: Ledger) -> api.AccountSettings:
    settings = api.AccountSettings(
        balance_rule=cast(Any, flags & sum(api.BalanceRule.values())),
        frozen=bool(flags & account_pb2.ACCOUNT_FLAG_FROZEN),
        **{name: value for name in _TEXTS if (value := getattr(account, name))},
    )
    for path in _AMOUNTS:
        holder, name = _find_holder(account, path)
        if (path == _OVERDRAFT or holder.HasField(name)) and (amount := unsigned(getattr(holder, name))) != NO_LIMIT:
            setattr(*_find_holder(settings, path), format_amount(amount, ledger.scale))
    return settings
