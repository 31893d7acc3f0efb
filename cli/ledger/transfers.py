"""Transfers as commands find and show them."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import click

from apps.common.cluster_reader import Transaction, reader_of, transactions_of
from apps.common.connection import (
    Server,
    first_of,
    marked,
    missing_sentence,
    name_of,
    pages,
    require_complete,
    say_age,
    say_if_nothing_fits,
    say_more,
)
from apps.common.output import json_option, print_json, print_table, say
from apps.common.references import Reference, reference_of
from apps.common.transfer_display import chain_of, is_refused_somewhere, kind_of, outcome_of, reservation_of, units_of
from apps.common.values import amount_or_all, amount_text, id_text, parse_amount, time_text
from cli.ledger.accounts import ledger_of
from cli.options import ID, TIME, stale_option, with_server_to_read
from cli.texts import is_same_text, sought_option, texts_json, with_descriptions
from engine.core.records import AMOUNT_ALL
from engine.exit_codes import EngineStopped
from postingengine.amounts import uint128, unsigned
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


def found_transfers(
    server: Server, request: ListTransfersRequest, limit: int
) -> tuple[list[StoredTransfer], bool, list[ReadPoint]]:
    """Return up to `limit` transfers, whether more follow, and what that is true at."""
    read_at = list[ReadPoint]()

    def listed() -> Iterator[StoredTransfer]:
        for page in pages(server, server.posting.ListTransfers, request, limit):
            read_at.extend(page.read_at)
            yield from page.transfers

    return *first_of(limit, listed()), read_at


def transfer_json(one: StoredTransfer) -> dict[str, object]:
    """Return the same for programs; amounts are minor units."""
    asked = one.transfer
    return {
        "id": id_text(asked.id),
        "outcome": outcome_of(one) or None,
        "kind": kind_of(one),
        "debit_account": id_text(asked.debit_account),
        "credit_account": id_text(asked.credit_account),
        "ledger": asked.ledger,
        "amount": unsigned(asked.amount),
        "moved": unsigned(one.moved) if one.outcome or is_refused_somewhere(one) else None,
        "reversed": unsigned(one.reversed) if one.HasField("reversed") else None,
        "reservation": reservation_of(one) or None,
        "committed": unsigned(one.committed) if one.HasField("committed") else None,
        "given_back": unsigned(one.given_back) if one.HasField("given_back") else None,
        "remaining": unsigned(one.remaining),
        "followed": asked.followed.hex(),
        "flags": flags_of(one),
        "timeout_s": asked.timeout_s,
        "timestamp": time_text(one.timestamp),
        "effective_at": time_text(asked.effective_at),
        **texts_json(asked),
        "code": asked.code,
        "chain": chain_of(one) or None,
        "leg": one.leg,
        "group": one.group,
        "position": one.position,
    }


def flags_of(one: StoredTransfer) -> list[str]:
    """Return its flags by name."""
    return [name_of(TransferFlag, flag) for flag in one.transfer.flags]


def id_if_any(value: bytes) -> str:
    """Return an id as text; empty where there is none."""
    return id_text(value) if value else ""


# A search for transfers that answers while a group is away: with what the others have, and what is on its way.


class Search(NamedTuple):
    """What was found."""

    transfers: list[StoredTransfer]
    more_follow: bool
    missing: list[int]
    """The groups whose part lacks, or that have not said how something ended."""
    not_told: str
    """Why nobody told all that is on its way; empty if that is among what was found, or nothing is."""
    read_at: list[ReadPoint]


def search_each(server: Server, request: ListTransfersRequest, references: Sequence[Reference], limit: int) -> Search:
    """Find up to `limit` transfers that have any of these references. Raises `EngineStopped`."""
    found = list[Search]()
    for reference in references:
        asked = ListTransfersRequest(**reference._asdict())
        asked.MergeFrom(request)
        found.append(search(server, asked, limit))
    transfers = [transfer for one in found for transfer in one.transfers]
    if len(found) > 1:
        transfers.sort(key=lambda one: one.timestamp, reverse=request.newest_first)
    return Search(
        transfers[:limit],
        any(one.more_follow for one in found) or len(transfers) > limit,
        sorted({group for one in found for group in one.missing}),
        "; ".join(dict.fromkeys(one.not_told for one in found if one.not_told)),
        [point for one in found for point in one.read_at],
    )


def search(server: Server, request: ListTransfersRequest, limit: int) -> Search:
    """Find up to `limit` transfers. Raises `EngineStopped`."""
    request.return_partial_success = True
    read = list[ListTransfersResponse]()

    def found() -> Iterator[StoredTransfer]:
        for page in pages(server, server.posting.ListTransfers, request, limit):
            read.append(page)
            yield from page.transfers

    transfers, more_follow = first_of(limit, found())
    missing, read_at = {group for page in read for group in page.missing}, [at for page in read for at in page.read_at]
    is_stale = request.consistency.WhichOneof("level") == "stale"
    if not (missing or is_stale or any(page.undecided for page in read)):
        return Search(transfers, more_follow, [], "", read_at)
    groups, cluster = sorted({point.group for point in read_at}), reader_of(server)
    try:
        transactions = transactions_of(cluster.open(limit, groups, with_holds=False).chains) if groups else []
    except EngineStopped as stopped:  # a role for it may lack
        return Search(transfers, more_follow, sorted(missing), str(stopped), read_at)
    not_told = "; ".join(map(missing_sentence, cluster.missing))
    known = {one.transfer.id for one in transfers}
    for transaction in transactions:
        under_way = [one for one in _transfers_of(transaction, request) if one.transfer.id not in known]
        transfers += under_way
        if any(not one.outcome for one in under_way):
            missing |= set(transaction.waits_for) - set(groups)
    transfers.sort(key=lambda one: one.timestamp, reverse=request.newest_first)
    return Search(transfers[:limit], more_follow or len(transfers) > limit, sorted(missing), not_told, read_at)


def _transfers_of(transaction: Transaction, request: ListTransfersRequest) -> Iterator[StoredTransfer]:
    """Yield those of the transfers on their way that are looked for."""
    chain = transaction.own
    if transaction.state == ChainState.CHAIN_STATE_REFUSED or not _is_in_time(chain.timestamp, request):
        return
    is_posted = transaction.state == ChainState.CHAIN_STATE_POSTED
    for number, leg in enumerate(chain.legs):
        if _is_wanted(leg, request):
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
                ),
                moved=leg.amount if is_posted else None,
                outcome=Outcome.OUTCOME_POSTED if is_posted else None,
                timestamp=chain.timestamp,
                group=chain.group,
                position=chain.position,
                leg=number,
                chain_state=transaction.state or ChainState.CHAIN_STATE_OPEN,
                coordinator=chain.decider,
            )


def _is_in_time(timestamp: int, request: ListTransfersRequest) -> bool:
    return request.from_time <= timestamp and (not request.to_time or timestamp < request.to_time)


def _is_wanted(leg: OpenLeg, request: ListTransfersRequest) -> bool:
    amount = unsigned(leg.amount)
    sides = {EntrySide.ENTRY_SIDE_DEBIT: leg.debit_account, EntrySide.ENTRY_SIDE_CREDIT: leg.credit_account}
    if leg.kind == TransferKind.TRANSFER_KIND_REVERSE:  # its money goes back
        sides = dict(zip(sides, reversed(sides.values()), strict=True))
    accounts = [sides[request.side]] if request.side else list(sides.values())
    return (
        (not request.account or request.account in accounts)
        and (not request.reference or request.reference == leg.reference)
        and (not request.reference_text or is_same_text(request.reference_text, leg.reference_text))
        and request.ledger in (0, leg.ledger)
        and (not request.kinds or leg.kind in request.kinds)
        and (not request.codes or leg.code in request.codes)
        and (
            amount in (0, AMOUNT_ALL)  # its coordinator has not said how much that is
            or (
                unsigned(request.amount_min) <= amount
                and (not request.HasField("amount_max") or amount <= unsigned(request.amount_max))
            )
        )
    )


# `posting-engine transfers`: find transfers by reference or account.

KINDS = ("post", "reserve", "commit", "release", "reverse")
SIDES = {"debit": EntrySide.ENTRY_SIDE_DEBIT, "credit": EntrySide.ENTRY_SIDE_CREDIT}
COLUMNS = ("booked", "kind", "debit", "credit", "amount", "ledger", "outcome", "transfer", "reference", "code")

NO_NAME = (
    "name a --reference or an --account whose transfers to show; by day or amount alone SQL finds them, in the tables"
    " that `posting-engine relay postgres URL` keeps"
)


@click.command()
@sought_option("Only with this business key")
@click.option("--account", type=ID, help="Only of this account.")
@click.option("--side", type=click.Choice(list(SIDES)), help="Only where the account is on this side.")
@click.option("--kind", "kinds", type=click.Choice(KINDS), multiple=True, help="Only of this kind.")
@click.option("--code", "codes", type=click.IntRange(0, 0xFFFF), multiple=True, help="Only of this code.")
@click.option("--ledger", help="Only of this ledger, by code or number.")
@click.option("--from", "from_ns", type=TIME, default=0, help="The first date or time of booking shown, UTC.")
@click.option("--to", "to_ns", type=TIME, default=0, help="The first date or time no longer shown, UTC.")
@click.option("--min", "least", help="The least amount, in units of the ledger.")
@click.option("--max", "most", help="The greatest amount, in units of the ledger.")
@click.option("--refusals", is_flag=True, help="Show refusals too.")
@click.option("--newest", is_flag=True, help="Begin with the newest.")
@click.option("--limit", type=click.IntRange(1), default=50, show_default=True, help="Transfers at most.")
@stale_option
@json_option
@with_server_to_read
def transfers(
    server: Server,
    references: tuple[Reference, ...],
    account: bytes | None,
    side: str | None,
    kinds: tuple[str, ...],
    codes: tuple[int, ...],
    ledger: str | None,
    from_ns: int,
    to_ns: int,
    least: str | None,
    most: str | None,
    refusals: bool,
    newest: bool,
    limit: int,
    consistency: Consistency | None,
    as_json: bool,
) -> None:
    """Find the transfers with a reference, or of an account, oldest first.

    A reversal is listed with the accounts of the transfer that it reverses; --side says where its money went.
    """
    if account is None and side is not None:
        raise click.UsageError("--side goes with --account")
    if account is None and not any(references[0]):
        raise click.UsageError(NO_NAME)
    number = server.ledger(ledger).number if ledger else 0
    if (least or most) and not number:
        if account is None:
            raise click.UsageError("name the --ledger whose units --min and --max count")
        number = ledger_of(server, account)
    request = ListTransfersRequest(
        account=account or b"",
        ledger=number,
        side=SIDES[side] if side else None,
        kinds=[f"TRANSFER_KIND_{one.upper()}" for one in kinds],
        codes=codes,
        from_time=from_ns,
        to_time=to_ns,
        amount_min=_amount(server, number, least, "--min"),
        amount_max=_amount(server, number, most, "--max"),
        with_refusals=refusals,
        newest_first=newest,
        consistency=consistency,
    )
    most_units = unsigned(request.amount_max) if most else None
    say_if_nothing_fits(from_ns, to_ns, unsigned(request.amount_min), most_units)
    found, more_follow, missing, not_told, read_at = search_each(server, request, references, limit)
    if more_follow:
        say_more(limit)
    if as_json:
        print_json(marked([transfer_json(one) for one in found], more_follow=more_follow, read_at=read_at))
    elif found:
        shown = with_descriptions(COLUMNS, [_row(server, one) for one in found], [one.transfer for one in found])
        print_table(*shown, numbers=["amount"])
    elif missing:
        say("No transfer was found in the groups that answered.")
    else:
        say("No transfer was found." if refusals else "No transfer was found; --refusals looks among refusals too.")
    if not as_json:
        say_age(read_at)
    if not_told:
        click.echo(f"what is on its way between groups is not shown: {not_told}", err=True)
    require_complete([UnreachableGroup(group=group) for group in missing], read_at)


def _amount(server: Server, ledger: int, text: str | None, option: str) -> Uint128 | None:
    try:
        return uint128(parse_amount(text, server.scale(ledger))) if text else None
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from error


def _row(server: Server, one: StoredTransfer) -> list[str]:
    asked, units = one.transfer, units_of(one)
    return [
        time_text(one.timestamp),
        kind_of(one),
        id_text(asked.debit_account),
        id_text(asked.credit_account),
        amount_or_all(units, server.scale(asked.ledger)),
        server.code(asked.ledger),
        _ended(server, one),
        id_text(asked.id),
        reference_of(asked),
        str(asked.code or ""),
    ]


def _ended(server: Server, one: StoredTransfer) -> str:
    """Say what became of it; of a reservation, how much was committed."""
    held = reservation_of(one)
    if not held:
        return outcome_of(one) or ("refused" if is_refused_somewhere(one) else "not decided")
    committed = amount_text(unsigned(one.committed), server.scale(one.transfer.ledger))
    if held == "OPEN":
        return f"RESERVED, {committed} committed" if unsigned(one.committed) else "RESERVED"
    return f"{held} {committed}" if held == "COMMITTED" else held
