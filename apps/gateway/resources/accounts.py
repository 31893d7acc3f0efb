"""Operations on accounts: creation, updates, balances, statements and search."""

from collections.abc import Collection, Mapping
from itertools import filterfalse
from typing import Any, Final

from msgspec import UNSET

from apps.gateway import inputs, outputs
from apps.gateway.conflicts import describe_refused_accounts, describe_refused_command
from apps.gateway.dates import RequestDates
from apps.gateway.operations import Call, build_operation
from apps.gateway.paging import read_first_page
from apps.gateway.problems import (
    ProblemError,
    get_problem,
    invalid_field,
    locate_in_item,
    request_error,
    require_finished,
)
from apps.gateway.resources.books import resolve_numbers
from apps.gateway.schema_types import BalanceLimit
from apps.gateway.sessions import Session
from apps.gateway.values import (
    KIND_NAMES,
    format_optional_amount,
    format_optional_id,
    format_reference,
    parse_metadata_filter,
)
from operations.common.account_changes import list_changes, name_balance_limit
from postingengine import (
    CONTROLS,
    NO_LIMIT,
    Account,
    AccountFlag,
    AccountRevision,
    AccountSearch,
    AccountState,
    AccountStatus,
    AccountUpdate,
    Allowance,
    Balance,
    Basis,
    Consistency,
    Entry,
    Fault,
    Ledger,
    Limits,
    NotAllowed,
    Result,
    Side,
    as_id,
    list_all_controls,
)
from postingengine.common.spelling import (
    MisspelledField,
    format_amount,
    format_id,
    format_time,
    parse_amount,
    parse_balance,
    parse_reference,
)

_FLAG_BY_LIMIT: Final[dict[BalanceLimit | None, AccountFlag]] = {
    None: AccountFlag.NONE,
    "debits": AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS,
    "credits": AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS,
}


async def create_account(call: Call, body: inputs.NewAccount) -> outputs.AccountReceipt:
    """Create an account.

    Creating the same account again succeeds, and the response says `replayed`.
    """
    account = await _parse_account(
        call, body, await resolve_numbers(call, [body.code_number] if body.code_number else [])
    )
    result = await call.session.client.create_account(account)
    if result.refused:
        (problem,) = await describe_refused_accounts(call.session.client, [(account, result)])
        raise ProblemError(problem)
    return _build_receipt(result, result.id)


async def create_accounts(call: Call, body: inputs.NewAccounts) -> outputs.AccountBatchReceipt:
    """Create several independent accounts.

    Status 200 means that every account has its final result, which may be a conflict. If any account has none, the
    status is 429, 503 or 504: resend the whole batch, and the finished accounts are replayed. Each account needs its
    own `id`, and the `Idempotency-Key` header is rejected. One malformed account rejects the whole batch with status
    400.
    """
    call.require_own_ids([account.id for account in body.accounts], "accounts")
    accounts = list[Account]()
    codes = await resolve_numbers(call, [fields.code_number for fields in body.accounts if fields.code_number])
    try:
        for fields in body.accounts:
            accounts.append(await _parse_account(call, fields, codes))
    except (ProblemError, MisspelledField) as error:
        raise ProblemError(locate_in_item(get_problem(error), len(accounts), "accounts")) from None
    try:
        results = list(await call.session.client.create_accounts(accounts))
    except Fault as fault:
        if fault.item is None:
            raise
        raise ProblemError(locate_in_item(call.session.describe_fault(fault), fault.item, "accounts")) from None
    require_finished(results, "accounts")
    pairs = list(zip(accounts, results, strict=True))
    refused = [(account, result) for account, result in pairs if isinstance(result, Result) and result.refused]
    refusals, items = iter(await describe_refused_accounts(call.session.client, refused)), []
    for index, (account, result) in enumerate(pairs):
        id = format_id(as_id(account.id))
        if isinstance(result, Result) and result.posted:
            items.append(outputs.AccountBatchItem(id, 201, _build_receipt(result, result.id), None))
            continue
        problem = call.session.describe_fault(result) if isinstance(result, Fault) else next(refusals)
        items.append(outputs.AccountBatchItem(id, problem.status, None, locate_in_item(problem, index, "accounts")))
    return outputs.AccountBatchReceipt(items)


async def _parse_account(call: Call, body: inputs.NewAccount, codes: Mapping[str, int]) -> Account:
    if body.code and body.code_number:
        raise invalid_field("code_number", "cannot be combined with code: send only one of them")
    id, ledger = call.choose_account_id(body.id), await call.session.ledger_by_code(body.ledger)
    overdraft_limit = "0" if body.overdraft_limit is None else body.overdraft_limit
    return Account(
        id,
        ledger.ledger,
        code=codes[body.code_number] if body.code_number else body.code,
        flags=_FLAG_BY_LIMIT[body.limit],
        overdraft_limit=parse_amount(overdraft_limit, ledger, "overdraft_limit"),
        reference=parse_reference(body.reference),
        description=body.description or "",
        metadata=body.metadata or {},
        name=body.name or "",
        **_parse_settings(body, ledger),
    )


async def update_account(call: Call, body: inputs.NewAccountUpdate) -> outputs.AccountReceipt:
    """Freeze, block, close or change an account.

    Read the account first, and send its `version` as `expected_version`. Omitted settings stay as they are. A caller
    without the `read` role must send `ledger`, because it is otherwise looked up.
    """
    id, session = call.choose_id(body.id), call.session
    removed = _check_removals(body)
    ledger = await _find_ledger(call, body.ledger)
    overdraft = None if body.overdraft_limit is None else parse_amount(body.overdraft_limit, ledger, "overdraft_limit")
    update = AccountUpdate(
        call.path_id,
        ledger.ledger,
        body.expected_version,
        overdraft_limit=overdraft,
        frozen=body.frozen,
        closed=body.closed,
        id=id,
        name=body.name,
        description=body.description,
        metadata=body.metadata,
        **_parse_settings(body, ledger, removed),
        add_balance_limit=_FLAG_BY_LIMIT[body.limit],
        redact=body.redact,
    )
    result = await session.client.update_account(update)
    if result.refused:
        raise ProblemError(describe_refused_command(result))
    return _build_receipt(result, call.path_id)


async def _find_ledger(call: Call, code: str | None) -> Ledger:
    """Return the ledger with this code, or else the ledger of the account in the path."""
    if code is not None:
        return await call.session.ledger_by_code(code)
    try:
        return await call.session.ledger_by_number((await read_account(call.session, call.path_id)).ledger)
    except NotAllowed as fault:
        advice = "The request needs the missing role only to look up the account: send `ledger` to skip the lookup"
        raise ProblemError(call.session.describe_fault(fault, advice)) from None


async def get_account(call: Call, query: inputs.SingleAccountQuery) -> outputs.Account:
    """Read an account and its balances.

    By default, the balances include every transfer that was acknowledged before this request.
    """
    consistency = Consistency(query.consistency)
    return await _render_account(call.session, await read_account(call.session, call.path_id, consistency), consistency)


async def list_accounts(call: Call, query: inputs.AccountQuery) -> outputs.AccountList:
    """Search for accounts."""
    codes = [*query.code, *(await resolve_numbers(call, query.code_number)).values()]
    search: AccountSearch = {"name": query.name, "codes": codes, "page_accounts": query.limit}
    search["consistency"] = consistency = Consistency(query.consistency)
    if query.metadata:
        search["metadata"] = parse_metadata_filter(query.metadata)
    if query.reference:
        search["reference"] = parse_reference(query.reference)
    search["statuses"] = [AccountStatus[name.upper()] for name in query.status]
    search["overdrawn"], search["owners"] = query.overdrawn is True, query.owner
    if query.ledger is not None:
        ledger = await call.session.ledger_by_code(query.ledger)
        search["ledger"] = ledger.ledger
        if query.balance_min is not None:
            search["balance_min"] = parse_balance(query.balance_min, ledger, "balance_min")
        if query.balance_max is not None:
            search["balance_max"] = parse_balance(query.balance_max, ledger, "balance_max")
    elif query.balance_min is not None or query.balance_max is not None:
        raise invalid_field("ledger", "is required in a search by balance", "FIELD_MISSING")
    page = await read_first_page(call.session.client.account_pages(cursor=query.cursor, **search))
    states = filterfalse(_is_overdrawn, page) if query.overdrawn is False else page
    accounts = [await _render_account(call.session, state, consistency) for state in states]
    return outputs.AccountList(bool(page.next_cursor), page.next_cursor or None, accounts, page.is_unordered or UNSET)


def _is_overdrawn(state: AccountState) -> bool:
    limit, balance = name_balance_limit(state.flags), state.balance.posted
    return (limit == "debits" and balance < 0) or (limit == "credits" and balance > 0)


async def get_account_history(call: Call, query: inputs.AccountHistoryQuery) -> outputs.AccountHistory:
    """Read who changed an account and when.

    The list has the creation and each update that took effect. For the account's declined payments, search
    `/v1/transfers` with `account` and `only_refusals`.
    """
    pages = call.session.client.account_history_pages(
        call.path_id,
        newest_first=query.newest_first,
        page_revisions=query.limit,
        consistency=Consistency(query.consistency),
        cursor=query.cursor,
    )
    page = await read_first_page(pages)
    data = [await _render_revision(call.session, revision) for revision in page]
    return outputs.AccountHistory(bool(page.next_cursor), page.next_cursor or None, data, page.is_unordered or UNSET)


async def get_past_balance(call: Call, query: inputs.BalanceQuery) -> outputs.PastBalance:
    """Read an account's balance at a point in time."""
    dates = await RequestDates.load(call.session, query.calendar, query.at, basis=query.basis)
    time_ns, basis = dates.parse_at(query.at), Basis[query.basis.upper()]
    totals = await call.session.client.balance_at(
        call.path_id, time_ns, basis=basis, consistency=Consistency(query.consistency)
    )
    amounts = (totals.posted, totals.debits_posted, totals.credits_posted)
    balance, debits, credits = (format_amount(amount, totals.scale) for amount in amounts)
    return outputs.PastBalance(balance, debits, credits, dates.render(), totals.read_at.is_unordered or UNSET)


async def get_statement(call: Call, query: inputs.StatementQuery) -> outputs.EntryList:
    """Read an account's statement.

    Each entry has the running balance. A hold appears only after it is committed.
    """
    dates = await RequestDates.load(call.session, query.calendar, query.from_time, query.to_time, basis=query.basis)
    pages = call.session.client.statement_pages(
        call.path_id,
        basis=Basis[query.basis.upper()],
        from_time=dates.parse_bound(query.from_time, "from"),
        to_time=dates.parse_bound(query.to_time, "to"),
        newest_first=query.newest_first,
        omit_zero=query.omit_zero,
        payments=True,
        page_entries=query.limit,
        consistency=Consistency(query.consistency),
        cursor=query.cursor,
    )
    page = await read_first_page(pages)
    data = [_render_entry(entry, await call.session.ledger_by_number(entry.ledger)) for entry in page]
    return outputs.EntryList(
        bool(page.next_cursor), page.next_cursor or None, data, dates.render(), page.is_unordered or UNSET
    )


async def list_ledgers(call: Call, _: inputs.Input) -> outputs.LedgerList:
    """List the ledgers.

    A ledger is a currency or asset. Operators add ledgers with `posting-engine ledgers add CODE:SCALE`.
    """
    ledgers = await call.session.read_ledgers()
    return outputs.LedgerList(False, None, [outputs.Ledger(ledger.code, ledger.scale) for ledger in ledgers])


async def read_account(
    session: Session, id: bytes, consistency: Consistency = Consistency.LINEARIZABLE
) -> AccountState:
    """Read one account. Raises `ProblemError` if it does not exist."""
    (state,) = await session.client.accounts([id], consistency=consistency)
    if state is None:
        raise request_error(404, "ACCOUNT_NOT_FOUND", f"there is no account {format_id(id)}", "account")
    return state


def _check_removals(update: inputs.NewAccountUpdate) -> Collection[str]:
    """Return the settings that an update removes. Raises `ProblemError` if it also gives one of them a value."""
    for path in update.remove or ():
        side, _, name = path.rpartition(".")
        if isinstance(getattr(getattr(update, side) if side else update, name, None), str):
            raise invalid_field(path, "must not have a value, because `remove` names it: send only one of them")
    return update.remove or ()


def _parse_limits(
    limits: inputs.LimitsInput | None, ledger: Ledger, side: str, removed: Collection[str]
) -> Limits | None:
    """Convert the velocity limits of one side to minor units, or return None if the request names none."""
    amounts = dict[str, int]()
    for name in Limits._fields:
        if f"{side}.{name}" in removed:
            amounts[name] = NO_LIMIT
        elif isinstance(text := getattr(limits, name, None), str):
            amounts[name] = parse_amount(text, ledger, f"{side}.{name}")
    return Limits(**amounts) if amounts else None


def _parse_settings(
    body: inputs.NewAccount | inputs.NewAccountUpdate, ledger: Ledger, removed: Collection[str] = ()
) -> dict[str, Any]:
    """Return the limits, the controls and the owner that a request sets or removes, as arguments for the client."""
    controls: dict[str, Any] = {"limits_time_zone": body.limits_time_zone or "", "owner": body.owner or ""}
    for side in ("debit_limits", "credit_limits"):
        controls[side] = _parse_limits(getattr(body, side), ledger, side, removed)
    for setting in CONTROLS:
        if setting.name in removed:
            controls[setting.name] = setting.empty
        elif isinstance(text := getattr(body, setting.name), str):
            controls[setting.name] = parse_amount(text, ledger, setting.name) if setting.is_amount else text
    return controls


def _build_receipt(result: Result, account: bytes) -> outputs.AccountReceipt:
    return outputs.AccountReceipt(
        format_id(result.id), format_id(account), result.outcome.name, result.replayed, format_time(result.timestamp)
    )


async def _render_account(session: Session, state: AccountState, consistency: Consistency) -> outputs.Account:
    balance, scale = state.balance, state.balance.scale
    return outputs.Account(
        id=format_id(state.id),
        name=state.name or None,
        ledger=(await session.ledger_by_number(state.ledger)).code,
        balance=format_amount(balance.posted, scale),
        available=format_amount(balance.available, scale),
        debits_posted=format_amount(balance.debits_posted, scale),
        credits_posted=format_amount(balance.credits_posted, scale),
        debits_reserved=format_amount(balance.debits_reserved, scale),
        credits_reserved=format_amount(balance.credits_reserved, scale),
        limit=name_balance_limit(state.flags),
        overdraft_limit=format_amount(state.overdraft_limit, scale),
        debit_limits=_render_limits(state.debit_limits, balance.debit_allowance, scale),
        credit_limits=_render_limits(state.credit_limits, balance.credit_allowance, scale),
        limits_time_zone=state.limits_time_zone or None,
        frozen=AccountFlag.FROZEN in state.flags,
        closed=AccountFlag.CLOSED in state.flags,
        **list_all_controls(state, lambda amount: format_amount(amount, scale)),
        redacted=state.redacted,
        owner=state.owner or None,
        code=state.code,
        reference=format_reference(state.reference),
        description=state.description or None,
        metadata=dict(state.metadata),
        version=state.version,
        created_at=format_time(state.created_at),
        staleness=UNSET if consistency is Consistency.LINEARIZABLE else _render_staleness(balance),
        is_unordered=balance.read_at.is_unordered or UNSET,
    )


def _render_staleness(balance: Balance) -> outputs.Staleness:
    return outputs.Staleness(
        balance.read_at.stale_ms,
        format_amount(balance.debits_undecided, balance.scale),
        format_amount(balance.credits_undecided, balance.scale),
        list(balance.missing_groups),
    )


async def _render_revision(session: Session, revision: AccountRevision) -> outputs.AccountRevision:
    request = revision.request
    return outputs.AccountRevision(
        id=format_id(as_id(request.id)),
        kind="create_account" if isinstance(request, Account) else "update_account",
        version=revision.version,
        changes=list_changes(revision, (await session.ledger_by_number(int(request.ledger))).scale),
        caller=revision.asked_by or None,
        booked_at=format_time(revision.timestamp),
    )


def _render_limits(limits: Limits | None, allowance: Allowance | None, scale: int) -> outputs.Limits | None:
    if limits is None:
        return None
    remaining = (None, None) if allowance is None else (allowance.left_today, allowance.left_this_month)
    amounts = (None if amount is None else int(amount) for amount in (*limits, *remaining))
    return outputs.Limits(*(format_optional_amount(amount, scale) for amount in amounts))


def _render_entry(entry: Entry, ledger: Ledger) -> outputs.Entry:
    return outputs.Entry(
        transfer=format_id(entry.transfer_id),
        kind=KIND_NAMES[entry.kind],
        side="debit" if entry.side is Side.DEBIT else "credit",
        amount=format_amount(entry.amount, ledger.scale),
        running_balance=format_amount(entry.running_balance, ledger.scale),
        counter_account=format_id(entry.counter_account),
        ledger=ledger.code,
        code=entry.code,
        reference=format_reference(entry.reference),
        description=entry.description or None,
        metadata=dict(entry.metadata),
        original=format_optional_id(entry.followed),
        request_id=format_optional_id(entry.request_id),
        payment_id=format_optional_id(entry.payment_id),
        booked_at=format_time(entry.timestamp),
        effective_at=format_time(entry.effective_at or entry.timestamp),
    )


OPERATIONS: Final = (
    build_operation("POST", "/v1/accounts", create_account, 201),
    build_operation("GET", "/v1/accounts", list_accounts),
    build_operation("POST", "/v1/accounts/batches", create_accounts, takes_key=False),
    build_operation("GET", "/v1/accounts/{account}", get_account),
    build_operation("POST", "/v1/accounts/{account}/updates", update_account, 201),
    build_operation("GET", "/v1/accounts/{account}/statement", get_statement),
    build_operation("GET", "/v1/accounts/{account}/history", get_account_history),
    build_operation("GET", "/v1/accounts/{account}/balance", get_past_balance),
    build_operation("GET", "/v1/ledgers", list_ledgers),
)
