"""The `transfers` command, and the transfer search and formatting that other commands share."""

from collections.abc import Iterator, Sequence
from datetime import date
from typing import NamedTuple

import click

from cli.ledger.annotations import redact
from engine.core.formats.records import AMOUNT_ALL
from engine.exit_codes import EngineStopped
from operations.common.account_reads import fetch_account_ledger
from operations.common.cluster_reader import MergedTransaction, build_cluster_reader, merge_transactions
from operations.common.connection import (
    Server,
    enum_value_name,
    format_unreachable_group,
    mark_last_entry,
    print_staleness,
    read_pages,
    require_complete,
    take_first,
    warn_if_range_empty,
    warn_truncated,
)
from operations.common.output import add_optional_columns, json_option, print_json, print_line, print_table
from operations.common.references import Reference, format_reference
from operations.common.report_calendar import CalendarName
from operations.common.transfer_display import (
    chain_state_name,
    describe_condition,
    display_amount,
    is_refused_for_unknown_reason,
    kind_name,
    list_overrides,
    outcome_name,
    reservation_state_name,
)
from operations.common.values import format_amount, format_requested_amount, format_timestamp, id_text, parse_amount
from operations.options.common import (
    ID,
    ParsedParamType,
    limit_option,
    reporting_bad_value,
    stale_option,
    unless_subcommand,
    with_server_to_read,
)
from operations.options.dates import PERIOD_BOUND, DateOptions, calendar_option
from operations.options.owners import OWNER
from operations.options.texts import (
    add_description_column,
    build_metadata_option,
    build_pairs_option,
    format_metadata,
    is_same_text,
    search_reference_option,
    text_fields_to_json,
)
from postingengine.common.amounts import uint128, unsigned
from postingengine.common.metadata import contains_pairs
from postingengine.common.searches import is_audit_search
from postingengine.v1.admin_service_pb2 import OpenLeg, UnreachableGroup
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.statement_pb2 import EntrySide
from postingengine.v1.transfer_pb2 import (
    ChainState,
    StoredTransfer,
    Transfer,
    TransferFlag,
    TransferKind,
)
from postingengine.v1.types_pb2 import Consistency, ReadPoint, Uint128


def fetch_transfers(
    server: Server, request: ListTransfersRequest, limit: int
) -> tuple[list[StoredTransfer], bool, list[ReadPoint]]:
    """Return up to `limit` matching transfers, whether more exist, and each group's read point, which states how
    current its response was.
    """
    transfers, more_follow, pages = _read_transfer_pages(server, request, limit)
    return transfers, more_follow, [point for page in pages for point in page.read_at]


def _read_transfer_pages(
    server: Server, request: ListTransfersRequest, limit: int
) -> tuple[list[StoredTransfer], bool, list[ListTransfersResponse]]:
    pages = list[ListTransfersResponse]()

    def iter_transfers() -> Iterator[StoredTransfer]:
        for page in read_pages(server, server.posting.ListTransfers, request, limit):
            pages.append(page)
            yield from page.transfers

    return *take_first(limit, iter_transfers()), pages


def transfer_to_json(stored: StoredTransfer) -> dict[str, object]:
    """Convert a stored transfer to JSON output, with amounts in minor units."""
    request = stored.transfer
    return {
        "id": id_text(request.id),
        "outcome": outcome_name(stored) or None,
        "kind": kind_name(stored),
        "debit_account": id_text(request.debit_account),
        "credit_account": id_text(request.credit_account),
        "ledger": request.ledger,
        "amount": unsigned(request.amount),
        "moved": unsigned(stored.moved) if stored.outcome or is_refused_for_unknown_reason(stored) else None,
        "adjusted_amount": unsigned(stored.adjusted_amount) if stored.HasField("adjusted_amount") else None,
        "reversed": unsigned(stored.reversed) if stored.HasField("reversed") else None,
        "reservation": reservation_state_name(stored) or None,
        "committed": unsigned(stored.committed) if stored.HasField("committed") else None,
        "given_back": unsigned(stored.given_back) if stored.HasField("given_back") else None,
        "remaining": unsigned(stored.remaining),
        "followed": request.followed.hex(),
        "flags": get_flag_names(stored),
        "timeout_s": request.timeout_s,
        "timestamp": format_timestamp(stored.timestamp),
        "effective_at": format_timestamp(request.effective_at),
        **text_fields_to_json(request),
        "annotations": dict(sorted(stored.annotations.items())),
        "annotations_version": stored.annotations_version,
        "redacted": stored.redacted,
        "code": request.code,
        "chain": chain_state_name(stored) or None,
        "leg": stored.leg,
        "group": stored.group,
        "position": stored.position,
        **({"asked_by": stored.asked_by} if stored.asked_by else {}),
    }


def get_flag_names(stored: StoredTransfer) -> list[str]:
    """Return the names of a transfer's flags."""
    return [enum_value_name(TransferFlag, flag) for flag in stored.transfer.flags]


def format_optional_id(value: bytes) -> str:
    """Format an id, or return an empty string if the id is empty."""
    return id_text(value) if value else ""


# While a group is unavailable, a search returns the other groups' transfers and their open cross-group transactions.


class TransferSearchResult(NamedTuple):
    """The transfers that a search found, and which parts of the cluster it could not read."""

    transfers: list[StoredTransfer]
    more_follow: bool
    missing: list[int]
    """Groups whose transfers are missing from the result, or whose decision on a transfer is unknown."""
    in_transit_error: str
    """Why some open cross-group transactions could not be listed. Empty if none are missing."""
    read_at: list[ReadPoint]


def search_by_references(
    server: Server, request: ListTransfersRequest, references: Sequence[Reference], limit: int
) -> TransferSearchResult:
    """Find up to `limit` transfers that have any of these references. Raises `EngineStopped`."""
    results = list[TransferSearchResult]()
    for reference in references:
        reference_request = ListTransfersRequest(**reference._asdict())
        reference_request.MergeFrom(request)
        results.append(search_transfers(server, reference_request, limit))
    transfers = [transfer for result in results for transfer in result.transfers]
    if len(results) > 1:
        transfers.sort(key=lambda transfer: transfer.timestamp, reverse=request.newest_first)
    return TransferSearchResult(
        transfers[:limit],
        any(result.more_follow for result in results) or len(transfers) > limit,
        sorted({group for result in results for group in result.missing}),
        "; ".join(dict.fromkeys(result.in_transit_error for result in results if result.in_transit_error)),
        [point for result in results for point in result.read_at],
    )


def search_transfers(server: Server, request: ListTransfersRequest, limit: int) -> TransferSearchResult:
    """Find up to `limit` transfers, including undecided cross-group transfers. Raises `EngineStopped`."""
    request.return_partial_success = True
    transfers, more_follow, responses = _read_transfer_pages(server, request, limit)
    missing_groups = {group for page in responses for group in page.missing}
    read_at = [point for page in responses for point in page.read_at]
    is_stale = request.consistency.WhichOneof("level") == "stale"
    if not (missing_groups or is_stale or any(page.undecided for page in responses)):
        return TransferSearchResult(transfers, more_follow, [], "", read_at)
    if any(page.is_filtered_by_owner for page in responses):  # The list of open transactions has no owners.
        problem = "a search by owner cannot list them" * any(page.undecided for page in responses)
        return TransferSearchResult(transfers, more_follow, sorted(missing_groups), problem, read_at)
    groups, cluster = sorted({point.group for point in read_at}), build_cluster_reader(server)
    try:
        transactions = (
            merge_transactions(cluster.list_open(limit, groups, with_reservations=False).chains) if groups else []
        )
    except EngineStopped as error:  # The caller may not have the role to list open transactions.
        return TransferSearchResult(transfers, more_follow, sorted(missing_groups), str(error), read_at)
    in_transit_error = "; ".join(map(format_unreachable_group, cluster.missing))
    if is_audit_search(request) or request.annotations:  # The list of open transactions has none of these fields.
        missing_groups |= {group for transaction in transactions for group in transaction.waits_for} - set(groups)
        transactions = []
    if request.only_refusals:  # An open transaction may still be refused, but it is not a refusal yet.
        transactions = []
    listed_ids = {stored_transfer.transfer.id for stored_transfer in transfers}
    for transaction in transactions:
        in_transit = [
            stored_transfer
            for stored_transfer in _iter_matching_legs(transaction, request)
            if stored_transfer.transfer.id not in listed_ids
        ]
        transfers += in_transit
        if any(not stored_transfer.outcome for stored_transfer in in_transit):
            missing_groups |= set(transaction.waits_for) - set(groups)
    transfers.sort(key=lambda stored_transfer: stored_transfer.timestamp, reverse=request.newest_first)
    return TransferSearchResult(
        transfers[:limit], more_follow or len(transfers) > limit, sorted(missing_groups), in_transit_error, read_at
    )


def _iter_matching_legs(transaction: MergedTransaction, request: ListTransfersRequest) -> Iterator[StoredTransfer]:
    """Yield the transfers of an open cross-group transaction that match a search request, converted to `StoredTransfer`
    messages.
    """
    record = transaction.own
    if transaction.state == ChainState.CHAIN_STATE_REFUSED or not _is_in_period(record.timestamp, request):
        return
    is_posted = transaction.state == ChainState.CHAIN_STATE_POSTED
    for leg_index, leg in enumerate(record.legs):
        if _matches_filter(leg, request):
            yield StoredTransfer(
                transfer=Transfer(
                    id=leg.id,
                    debit_account=leg.debit_account,
                    credit_account=leg.credit_account,
                    amount=leg.amount,
                    ledger=leg.ledger,
                    kind=leg.kind,
                    code=leg.code,
                    reference=leg.reference,
                    reference_text=leg.reference_text,
                    description=leg.description,
                    metadata=leg.metadata,
                ),
                moved=leg.amount if is_posted else None,
                outcome=Outcome.OUTCOME_POSTED if is_posted else None,
                timestamp=record.timestamp,
                group=record.group,
                position=record.position,
                leg=leg_index,
                chain_state=transaction.state or ChainState.CHAIN_STATE_OPEN,
                coordinator=record.decider,
            )


def _is_in_period(timestamp: int, request: ListTransfersRequest) -> bool:
    return request.from_time <= timestamp and (not request.to_time or timestamp < request.to_time)


def _matches_filter(leg: OpenLeg, request: ListTransfersRequest) -> bool:
    amount = unsigned(leg.amount)
    sides = {EntrySide.ENTRY_SIDE_DEBIT: leg.debit_account, EntrySide.ENTRY_SIDE_CREDIT: leg.credit_account}
    if leg.kind == TransferKind.TRANSFER_KIND_REVERSE:  # A reversal moves money in the opposite direction.
        sides = dict(zip(sides, reversed(sides.values()), strict=True))
    accounts = [sides[request.side]] if request.side else list(sides.values())
    return (
        not leg.is_condition
        and (not request.account or request.account in accounts)
        and (not request.reference or request.reference == leg.reference)
        and (not request.reference_text or is_same_text(request.reference_text, leg.reference_text))
        and contains_pairs(leg.metadata, request.metadata)
        and request.ledger in (0, leg.ledger)
        and (not request.kinds or leg.kind in request.kinds)
        and (not request.codes or leg.code in request.codes)
        and (
            amount in (0, AMOUNT_ALL)  # The coordinator has not yet decided the amount.
            or (
                unsigned(request.amount_min) <= amount
                and (not request.HasField("amount_max") or amount <= unsigned(request.amount_max))
            )
        )
    )


KINDS = ("post", "reserve", "commit", "release", "reverse", "adjust")
SIDES = {"debit": EntrySide.ENTRY_SIDE_DEBIT, "credit": EntrySide.ENTRY_SIDE_CREDIT}
COLUMNS = ("booked", "kind", "debit", "credit", "amount", "ledger", "outcome", "transfer", "reference", "code")

FLAGS = [name.removeprefix("TRANSFER_FLAG_").lower().replace("_", "-") for name, bit in TransferFlag.items() if bit]

MISSING_FILTER_MESSAGE = (
    "a filter is required: pass --reference, --account, --metadata, --annotation, --code, --flag, --caller, "
    "--owner, --from or --to"
)


def _parse_caller(text: str) -> str:
    if not text or not text.isprintable():  # An empty name would list the transfers of all callers.
        raise ValueError(f"give a caller's name, such as client/shop; got {text!r}")
    return text


@click.group(invoke_without_command=True)
@search_reference_option("Show only transfers with this reference")
@build_metadata_option("Show only transfers with this pair in their metadata. If it is repeated, all must match.")
@build_pairs_option("--annotation", "annotations", "Like --metadata, for the transfers' current annotations.")
@click.option("--account", type=ID, help="Show only transfers of this account.")
@click.option("--side", type=click.Choice(list(SIDES)), help="Show only transfers that have --account on this side.")
@click.option(
    "--kind",
    "kinds",
    type=click.Choice(KINDS),
    multiple=True,
    help="Show only transfers of this kind. May be repeated.",
)
@click.option(
    "--code",
    "codes",
    type=click.IntRange(0, 0xFFFF),
    multiple=True,
    help="Show only transfers with this code. May be repeated.",
)
@click.option(
    "--flag",
    "flags",
    type=click.Choice(FLAGS),
    multiple=True,
    help="Show only transfers with this flag, and their callers. If it is repeated, any may match.",
)
@click.option(
    "--caller",
    type=ParsedParamType("name", _parse_caller),
    help="Show only transfers that this caller sent, such as client/shop.",
)
@click.option(
    "--owner",
    "owners",
    type=OWNER,
    multiple=True,
    help="Show only transfers of this owner's accounts. May be repeated. A tenant gets its own by default.",
)
@click.option("--ledger", help="Show only transfers in this ledger (code or number).")
@click.option(
    "--from", "start", type=PERIOD_BOUND, default=0, help="Earliest booking date, or time in UTC (inclusive)."
)
@click.option("--to", "end", type=PERIOD_BOUND, default=0, help="Latest booking date, or time in UTC (exclusive).")
@calendar_option
@click.option("--min", "least", help="Minimum amount, in major units.")
@click.option("--max", "most", help="Maximum amount, in major units.")
@click.option("--refusals", is_flag=True, help="Include refused transfers.")
@click.option("--only-refusals", is_flag=True, help="Show only refused transfers, such as declined payments.")
@click.option("--newest", is_flag=True, help="List the newest transfers first.")
@limit_option("transfers", default=50)
@stale_option
@json_option
@unless_subcommand
@with_server_to_read
def transfers(
    server: Server,
    references: tuple[Reference, ...],
    metadata: dict[str, str],
    annotations: dict[str, str],
    account: bytes | None,
    side: str | None,
    kinds: tuple[str, ...],
    codes: tuple[int, ...],
    flags: tuple[str, ...],
    caller: str | None,
    owners: tuple[str, ...],
    ledger: str | None,
    start: date | int,
    end: date | int,
    calendar: CalendarName | None,
    least: str | None,
    most: str | None,
    refusals: bool,
    only_refusals: bool,
    newest: bool,
    limit: int,
    consistency: Consistency | None,
    as_json: bool,
) -> None:
    """Find transfers by account, text, flag, caller or time.

    Transfers are listed oldest first. A reversal shows the accounts of the original transfer, but --side matches the
    direction in which its money moved. --reference also finds the commits, releases, adjustments and reversals that
    have no reference of their own.

    --caller also lists a transfer whose sender is unknown, with an empty caller, if NAME may have sent it. Without
    --account, --reference, --metadata or --annotation, the search reads the whole period, so narrow it with --from and
    --to.

    Example: `posting-engine transfers --account name:alice --newest`
    """
    dates = DateOptions.from_server(calendar, server)
    from_ns, to_ns = dates.resolve_bound(start), dates.resolve_bound(end)
    if account is None and side is not None:
        raise click.UsageError("--side requires --account")
    has_text = any(references[0]) or metadata or annotations
    if account is None and not (has_text or codes or flags or caller or owners or from_ns or to_ns or server.is_tenant):
        raise click.UsageError(MISSING_FILTER_MESSAGE)
    ledger_number = server.ledger(ledger).number if ledger else 0
    if (least or most) and not ledger_number:
        if account is None:
            raise click.UsageError("--min and --max require --ledger or --account, to determine the currency")
        ledger_number = fetch_account_ledger(server, account)
    request = ListTransfersRequest(
        account=account or b"",
        metadata=metadata,
        annotations=annotations,
        ledger=ledger_number,
        side=SIDES[side] if side else None,
        kinds=[f"TRANSFER_KIND_{kind.upper()}" for kind in kinds],
        codes=codes,
        flags=[f"TRANSFER_FLAG_{flag.upper().replace('-', '_')}" for flag in flags],
        caller=caller,
        owners=owners,
        from_time=from_ns,
        to_time=to_ns,
        amount_min=_parse_amount_bound(server, ledger_number, least, "--min"),
        amount_max=_parse_amount_bound(server, ledger_number, most, "--max"),
        with_refusals=refusals,
        only_refusals=only_refusals,
        newest_first=newest,
        consistency=consistency,
    )
    amount_max = unsigned(request.amount_max) if most else None
    warn_if_range_empty(from_ns, to_ns, unsigned(request.amount_min), amount_max)
    matches, more_follow, missing_groups, in_transit_error, read_at = search_by_references(
        server, request, references, limit
    )
    if more_follow:
        warn_truncated(limit)
    if as_json:
        print_json(mark_last_entry(list(map(transfer_to_json, matches)), more_follow=more_follow, read_at=read_at))
    elif matches:
        print_transfers(server, matches)
    elif missing_groups:
        print_line("No transfer was found in the groups that answered.")
    else:
        print_line(_describe_empty_search(caller, has_refusals=refusals or only_refusals))
    if not as_json:
        print_staleness(read_at)
    dates.print_calendar(is_for_programs=as_json)
    if in_transit_error:
        click.echo(f"open cross-group transfers are not shown: {in_transit_error}", err=True)
    if missing_groups:
        click.echo("`posting-engine describe` shows whether a group or its cold storage is unavailable", err=True)
    require_complete([UnreachableGroup(group=group) for group in missing_groups], read_at)


def _describe_empty_search(caller: str | None, *, has_refusals: bool) -> str:
    if caller and "/" not in caller:
        return f"No transfer was found; if the caller has a certificate, pass --caller client/{caller}."
    return "No transfer was found." if has_refusals else "No transfer was found; --refusals looks among refusals too."


transfers.add_command(redact)


def print_transfers(server: Server, stored_transfers: Sequence[StoredTransfer]) -> None:
    """Print a table with one row per transfer. Overrides, callers and annotations get a column if needed."""
    rows = [_format_transfer_row(server, stored) for stored in stored_transfers]
    optional_columns = {
        "overrides": [", ".join(list_overrides(sum(stored.transfer.flags))) for stored in stored_transfers],
        "caller": [stored.asked_by for stored in stored_transfers],
        "annotations": [
            " ".join(filter(None, ("(redacted)" * stored.redacted, format_metadata(stored.annotations))))
            for stored in stored_transfers
        ],
    }
    columns, rows = add_optional_columns(COLUMNS, rows, optional_columns)
    table = add_description_column(columns, rows, [stored.transfer for stored in stored_transfers])
    print_table(*table, numbers=["amount"])


def _parse_amount_bound(server: Server, ledger: int, text: str | None, option: str) -> Uint128 | None:
    with reporting_bad_value(option):
        return uint128(parse_amount(text, server.scale(ledger))) if text else None


def _format_transfer_row(server: Server, stored: StoredTransfer) -> list[str]:
    request, units = stored.transfer, display_amount(stored)
    condition = describe_condition(stored, lambda bound: format_amount(bound, server.scale(request.ledger)))
    return [
        format_timestamp(stored.timestamp),
        "CONDITION" if condition else kind_name(stored),
        id_text(request.debit_account),
        "" if condition else id_text(request.credit_account),
        condition or format_requested_amount(units, server.scale(request.ledger)),
        server.code(request.ledger),
        _format_outcome(server, stored),
        id_text(request.id),
        format_reference(request),
        "" if condition else str(request.code or ""),
    ]


def _format_outcome(server: Server, stored: StoredTransfer) -> str:
    """Format a transfer's outcome, or a reservation's state and committed amount."""
    reservation_state = reservation_state_name(stored)
    if not reservation_state:
        return outcome_name(stored) or ("refused" if is_refused_for_unknown_reason(stored) else "not decided")
    committed_amount = format_amount(unsigned(stored.committed), server.scale(stored.transfer.ledger))
    if reservation_state == "OPEN":
        return f"RESERVED, {committed_amount} committed" if unsigned(stored.committed) else "RESERVED"
    return f"{reservation_state} {committed_amount}" if reservation_state == "COMMITTED" else reservation_state
