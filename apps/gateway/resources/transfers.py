"""Operations that read transfers and holds: lookup by id, audit trail and search."""

from typing import Any, Final, cast

from msgspec import UNSET

from apps.gateway import inputs, outputs
from apps.gateway.dates import RequestDates
from apps.gateway.operations import Call, build_operation
from apps.gateway.paging import read_first_page
from apps.gateway.problems import invalid_field, request_error
from apps.gateway.resources.accounts import read_account
from apps.gateway.resources.annotations import render_change
from apps.gateway.sessions import Session
from apps.gateway.values import (
    KIND_NAMES,
    format_flags,
    format_optional_amount,
    format_optional_id,
    format_reference,
    parse_metadata_filter,
)
from postingengine import (
    AMOUNT_ALL,
    ChainState,
    Consistency,
    Flag,
    IdBytes,
    Kind,
    Ledger,
    Outcome,
    ReservationState,
    Search,
    Side,
    StoredTransfer,
    amounts_moved,
    as_id,
)
from postingengine.common.spelling import format_amount, format_id, format_time, parse_amount, parse_id, parse_reference


async def get_transfer(call: Call, query: inputs.TransferLookup) -> outputs.Transfer:
    """Read a transfer of any kind.

    A refused transfer is found too. Do not treat 404 as a failed payment, because the request may still be on its way.
    """
    account = None if query.account is None else parse_id(query.account, "account")
    stored = await read_transfer(call.session, call.path_id, "transfer", Consistency(query.consistency), account)
    return await _render_transfer(call.session, stored)


async def get_hold(call: Call, query: inputs.ReadQuery) -> outputs.Transfer:
    """Read a hold and its state."""
    stored = await read_transfer(call.session, call.path_id, "hold", Consistency(query.consistency))
    if stored.transfer.kind is not Kind.RESERVE:
        message = f"{format_id(call.path_id)} is not a hold: read it at /v1/transfers"
        raise request_error(404, "HOLD_NOT_FOUND", message, "hold")
    return await _render_transfer(call.session, stored)


async def get_transfer_history(call: Call, query: inputs.ReadQuery) -> outputs.History:
    """Read the audit trail of a transfer.

    The steps show who requested the transfer, and its commits, releases and reversals.
    """
    history = await call.session.client.history(call.path_id, consistency=Consistency(query.consistency))
    scale = (await _ledger_of(call.session, history.transfer)).scale
    steps = [
        outputs.HistoryStep(
            transfer=format_id(event.transfer_id),
            kind=event.kind.name.lower(),
            step=event.step.name.lower(),
            outcome=None if event.outcome is None else event.outcome.name,
            amount=None if event.amount == AMOUNT_ALL else format_amount(event.amount, scale),
            caller=event.asked_by or None,
            group=event.group,
            booked_at=format_time(event.timestamp),
            flags=format_flags(event.flags),
        )
        for event in history.events
    ]
    changes = list(map(render_change, history.annotation_changes))
    return outputs.History(
        await _render_transfer(call.session, history.transfer), steps, list(history.missing), changes
    )


async def get_chain(call: Call, query: inputs.ReadQuery) -> outputs.Chain:
    """Read the chain of a transfer.

    The id can be that of any leg. A refused chain is found too.
    """
    legs = await call.session.client.chain(call.path_id, consistency=Consistency(query.consistency))
    moved = {}
    for number, amount in amounts_moved(legs).items():
        ledger = await call.session.ledger_by_number(number)
        moved[ledger.code] = format_amount(amount, ledger.scale)
    return outputs.Chain([await _render_transfer(call.session, leg) for leg in legs], moved)


async def list_transfers(call: Call, query: inputs.TransferQuery) -> outputs.TransferList:
    """Search for transfers.

    A search without `account`, `reference`, `metadata` and `annotation` scans a part of the journal per page. A page
    may then be empty although `has_more` is true.
    """
    dates = await RequestDates.load(call.session, query.calendar, query.from_time, query.to_time)
    search: Search = {
        "kinds": [Kind[kind.upper()] for kind in query.kind],
        "codes": query.code,
        "owners": query.owner,
        "from_time": dates.parse_bound(query.from_time, "from"),
        "to_time": dates.parse_bound(query.to_time, "to"),
        "refusals": query.refusals,
        "only_refusals": query.only_refusals,
        "newest_first": query.newest_first,
    }
    if query.account is not None:
        search["account"] = parse_id(query.account, "account")
    if query.reference:
        search["reference"] = parse_reference(query.reference)
    search["metadata"] = parse_metadata_filter(query.metadata)
    search["annotations"] = parse_metadata_filter(query.annotation, "annotation")
    if query.flag:
        search["flags"] = [Flag[flag.upper()] for flag in query.flag]
    if query.caller is not None:
        search["caller"] = query.caller
    if query.side is not None:
        search["side"] = Side[query.side.upper()]
    ledger = None if query.ledger is None else await call.session.ledger_by_code(query.ledger)
    if query.amount_min is not None or query.amount_max is not None:
        ledger = ledger or await _ledger_of_account(call.session, query.account, Consistency(query.consistency))
        if query.amount_min is not None:
            search["amount_min"] = parse_amount(query.amount_min, ledger, "amount_min")
        if query.amount_max is not None:
            search["amount_max"] = parse_amount(query.amount_max, ledger, "amount_max")
    if ledger is not None:
        search["ledger"] = ledger.ledger
    return await _read_page(call.session, search, query, dates.render())


async def list_holds(call: Call, query: inputs.HoldQuery) -> outputs.TransferList:
    """List the open holds of an account."""
    return await _read_page(call.session, {"account": parse_id(query.account, "account"), "open_holds": True}, query)


async def read_transfer(
    session: Session,
    id: bytes,
    noun: str,
    consistency: Consistency = Consistency.LINEARIZABLE,
    account: bytes | None = None,
) -> StoredTransfer:
    """Read one transfer. If it does not exist, raises `ProblemError`, which calls it `noun`."""
    (stored,) = await session.client.transfers([id], account=account, consistency=consistency)
    if stored is None:
        raise request_error(404, f"{noun.upper()}_NOT_FOUND", f"there is no {noun} {format_id(id)}", noun)
    return stored


async def _ledger_of_account(session: Session, account: str | None, consistency: Consistency) -> Ledger:
    if account is None:
        raise invalid_field("ledger", "or account is required in a search by amount", "FIELD_MISSING")
    return await session.ledger_by_number(
        (await read_account(session, parse_id(account, "account"), consistency)).ledger
    )


async def _ledger_of(session: Session, stored: StoredTransfer) -> Ledger:
    may_exist = stored.outcome is not Outcome.LEDGER_UNKNOWN
    return await session.ledger_by_number(int(stored.transfer.ledger), may_exist=may_exist)


async def _read_page(
    session: Session, search: Search, query: inputs.PageQuery, dates: list[outputs.ResolvedDate] | None = None
) -> outputs.TransferList:
    search |= {"page_transfers": query.limit, "consistency": Consistency(query.consistency), "payments": True}
    page = await read_first_page(session.client.transfer_pages(cursor=query.cursor, **search))
    transfers = [await _render_transfer(session, stored) for stored in page]
    return outputs.TransferList(
        bool(page.next_cursor), page.next_cursor or None, transfers, dates, page.is_unordered or UNSET
    )


async def _render_transfer(session: Session, stored: StoredTransfer) -> outputs.Transfer:
    transfer, (_, code, scale) = stored.transfer, await _ledger_of(session, stored)
    is_pending = stored.chain_state is ChainState.OPEN or stored.outcome is Outcome.UNSPECIFIED
    is_for_all = transfer.amount == AMOUNT_ALL or transfer.kind is Kind.RELEASE
    return outputs.Transfer(
        id=format_id(as_id(transfer.id)),
        kind=KIND_NAMES[transfer.kind],
        status="pending" if is_pending else "succeeded" if stored.outcome is Outcome.POSTED else "refused",
        outcome=None if is_pending else stored.outcome.name,
        debit=format_id(as_id(transfer.debit)),
        credit=format_id(as_id(transfer.credit)),
        amount=format_amount(stored.moved, scale),
        requested_amount=None if is_for_all else format_amount(int(transfer.amount), scale),
        reversed_amount=format_optional_amount(stored.reversed, scale),
        ledger=code,
        code=transfer.code,
        reference=format_reference(cast(IdBytes, transfer.reference)),
        description=transfer.description or None,
        metadata=dict(transfer.metadata),
        annotations=dict(stored.annotations),
        annotations_version=stored.annotations_version,
        redacted=stored.redacted,
        flags=format_flags(transfer.flags),
        original=format_optional_id(as_id(transfer.followed)),
        request_id=format_optional_id(stored.request_id),
        payment_id=format_optional_id(stored.payment_id),
        hold=_render_hold(stored, scale),
        caller=stored.asked_by or None,
        booked_at=format_time(stored.timestamp),
        effective_at=format_time(cast(int, transfer.effective_at) or stored.timestamp),
    )


def _render_hold(stored: StoredTransfer, scale: int) -> outputs.HoldState | None:
    if stored.reservation_state is ReservationState.NONE:
        return None
    return outputs.HoldState(
        state=cast(Any, stored.reservation_state.name.lower()),
        total=format_amount(stored.adjusted_amount or stored.moved, scale),
        remaining=format_amount(stored.remaining, scale),
        committed=format_optional_amount(stored.committed, scale),
        released=format_amount(stored.given_back, scale),
        expires_at=None if stored.expires_at is None else format_time(stored.expires_at),
    )


OPERATIONS: Final = (
    build_operation("GET", "/v1/transfers", list_transfers),
    build_operation("GET", "/v1/transfers/{transfer}", get_transfer),
    build_operation("GET", "/v1/transfers/{transfer}/history", get_transfer_history),
    build_operation("GET", "/v1/transfers/{transfer}/chain", get_chain),
    build_operation("GET", "/v1/holds", list_holds),
    build_operation("GET", "/v1/holds/{hold}", get_hold),
)
