"""Tests that a stale search for transfers also reports the transfers that are still in flight."""

from types import SimpleNamespace
from typing import Any, cast

from google.rpc.status_pb2 import Status

from cli.ledger.transfers import search_transfers
from operations.common.connection import STALE, Server
from postingengine.common.amounts import uint128
from postingengine.v1.admin_service_pb2 import ListOpenResponse, OpenChain, OpenLeg, UnreachableGroup
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.statement_pb2 import EntrySide
from postingengine.v1.transfer_pb2 import ChainState, TransferKind
from postingengine.v1.types_pb2 import ReadPoint

PAYER, PAYEE = b"p" * 16, b"q" * 16
SILENT = UnreachableGroup(group=0, fault=Status(message="group 0 has no leader"))


def server(opened: ListOpenResponse) -> Server:
    """One that finds no transfer, and has this open."""
    found = ListTransfersResponse(read_at=[ReadPoint(group=0)])
    names = SimpleNamespace(ListTransfers=found, ListOpen=opened)
    return cast("Server", SimpleNamespace(call=lambda answer, _: answer, posting=names, admin=names, deadline_s=1.0))


def payment(kind: TransferKind = TransferKind.TRANSFER_KIND_POST, **fields: Any) -> ListOpenResponse:
    leg = OpenLeg(id=b"i" * 16, kind=kind, debit_account=PAYER, credit_account=PAYEE, ledger=1, amount=uint128(5))
    return ListOpenResponse(chains=[OpenChain(id=leg.id, legs=[leg], timestamp=7, waits_for=[1], **fields)])


def test_search_reports_an_error_if_in_flight_transfers_cannot_be_read() -> None:
    told = search_transfers(server(ListOpenResponse(unreachable=[SILENT])), ListTransfersRequest(consistency=STALE), 5)
    assert (told.transfers, told.in_transit_error) == ([], "group 0 has no leader")


def test_search_shows_the_outcome_of_a_decided_in_flight_transfer() -> None:
    asked = ListTransfersRequest(account=PAYER, consistency=STALE)
    for state, outcomes, missing in (
        (ChainState.CHAIN_STATE_UNSPECIFIED, [0], [1]),
        (ChainState.CHAIN_STATE_OPEN, [0], [1]),
        (ChainState.CHAIN_STATE_POSTED, [1], []),
        (ChainState.CHAIN_STATE_REFUSED, [], []),
    ):
        told = search_transfers(server(payment(state=state)), asked, 5)
        assert ([one.outcome for one in told.transfers], told.missing) == (outcomes, missing), state


def test_search_omits_an_in_flight_condition() -> None:
    opened = payment()
    opened.chains[0].legs[0].is_condition = True
    assert search_transfers(server(opened), ListTransfersRequest(account=PAYER, consistency=STALE), 5).transfers == []


def test_search_filters_apply_to_in_flight_transfers() -> None:
    debit, credit = EntrySide.ENTRY_SIDE_DEBIT, EntrySide.ENTRY_SIDE_CREDIT

    def count(kind: TransferKind = TransferKind.TRANSFER_KIND_POST, **asked: Any) -> int:
        return len(
            search_transfers(server(payment(kind)), ListTransfersRequest(consistency=STALE, **asked), 5).transfers
        )

    assert count(account=PAYER, side=debit, ledger=1, amount_min=uint128(5), amount_max=uint128(5)) == 1
    assert count(TransferKind.TRANSFER_KIND_REVERSE, account=PAYER, side=credit) == 1
    for asked in (
        {"account": b"x" * 16},
        {"account": PAYER, "side": credit},
        {"reference_text": "other"},
        {"ledger": 2},
        {"codes": [9]},
        {"kinds": [TransferKind.TRANSFER_KIND_RESERVE]},
        {"amount_min": uint128(6)},
        {"amount_max": uint128(4)},
        {"from_time": 8},
        {"to_time": 7},
    ):
        assert count(**asked) == 0, asked
