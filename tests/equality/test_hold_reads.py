"""Tests that adjusted reservations and reservations from several sources read the same on every placement."""

from functools import cache
from itertools import product
from unittest.mock import Mock

import grpc
import pytest

from engine.core.formats.record_objects import unpack
from engine.rpc.faults import Reason
from engine.rpc.read_batches.queue import Read
from engine.service.reading.transfers import build_transfers_handler
from engine.storage.reading.ending_events import complete_ending_events, find_ending_events, read_ended_reservations
from engine.storage.reading.events import EventReader, JournalEventCursor, JournalEventFilter
from postingengine.common.amounts import uint128, unsigned
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from tests.equality.cluster import Layout
from tests.equality.play import id_of, name_of
from tests.support.router.paging import lived

ACCOUNTS = ("promo", "cash", "shop")
FUNDING = """
account promo limit=debits
account cash limit=debits
account shop
post a cash 500 id=f1
post a promo 5 id=f2
"""
AMOUNT_FIELDS = ("moved", "remaining", "committed", "given_back", "adjusted_amount", "reversed")


def reserve_from_both(name, amount):
    return (
        f"reserve promo shop {amount} id={name}1 ref=r flags=BALANCING_DEBIT"
        f" + reserve cash shop {amount} id={name}2 ref=r flags=REMAINDER"
    )


STAGES = (
    f"{reserve_from_both('tip', 100)}\n{reserve_from_both('void', 40)}\n{reserve_from_both('zero', 20)}",
    """
    adjust cash shop 110 id=raise of=tip2
    post a promo 9 id=f3
    adjust promo shop 7 id=fill of=zero1
    commit cash shop 4 id=part of=void2 flags=KEEP_REST
    adjust cash shop 30 id=lower of=void2
    grow 0
    """,
    """
    commit promo shop all id=c1 of=tip1 + commit cash shop all id=c2 of=tip2
    release promo shop 0 id=v1 of=void1 + release cash shop 0 id=v2 of=void2
    release promo shop 0 id=z1 of=zero1
    reverse cash shop 10 id=refund of=c2
    """,
)
NAMES = [word[3:] for word in " ".join(STAGES).split() if word.startswith("id=")]


def summarize(stored):
    amounts = {field: unsigned(getattr(stored, field)) for field in AMOUNT_FIELDS if stored.HasField(field)}
    return {"id": name_of(stored.transfer.id), "outcome": stored.outcome, "state": stored.reservation_state, **amounts}


def read_event_amounts(cluster):
    """Return the amount and the change of each transfer's event."""
    amounts = {}
    for node in cluster.begun:
        machine = node.replica.machine
        cursor = JournalEventCursor(machine.ledger_state.first_own_position)
        events = EventReader(node.group, JournalEventFilter()).read(machine.store.journal, cursor)
        if len(endings := find_ending_events(events)):
            reservations = read_ended_reservations(machine, events, endings)
            events = complete_ending_events(events, endings, reservations, frozenset())
        for index, event in enumerate(unpack(events.packed)):
            if event.id in map(id_of, NAMES):
                amounts[name_of(event.id)] = event.amount, dict(events.adjusted).get(index)
    return amounts


async def read_after_each_stage(caller):
    searches = {"reference": {"reference": id_of("r")}}
    for name in ACCOUNTS:
        searches[name] = {"account": id_of(name)}
        searches[f"open {name}"] = {"account": id_of(name), "open_holds": True}
        searches[f"small {name}"] = {"account": id_of(name), "amount_max": uint128(26)}
        searches[f"small open {name}"] = {"account": id_of(name), "amount_max": uint128(96), "open_holds": True}
    results = {}
    for stage, lines in enumerate(STAGES):
        await caller.say(lines)
        response = await caller.ask(GetTransfersRequest(ids=map(id_of, NAMES)), GetTransfersResponse)
        for name, result in zip(NAMES, response.transfers, strict=True):
            results[stage, name] = summarize(result.stored)
        for name, fields in searches.items():
            page = await caller.ask(ListTransfersRequest(**fields), ListTransfersResponse)
            results[stage, name] = sorted(map(summarize, page.transfers), key=lambda summary: summary["id"])
    return results | read_event_amounts(caller.cluster)


@cache
def read_on_one_group():
    return lived(Layout(1), FUNDING, read_after_each_stage)


def place(homes, grows=()):
    return Layout(max(homes) + 1, tuple(zip(ACCOUNTS, homes, strict=True)), grows)


@pytest.mark.long
def test_single_group_reads_report_the_new_amounts_of_adjusted_reservations():
    results = read_on_one_group()
    assert [results[2, "tip2"][field] for field in AMOUNT_FIELDS] == [95, 0, 110, 0, 110, 0]
    assert [results[2, "void2"][field] for field in AMOUNT_FIELDS] == [40, 0, 4, 26, 30, 0]
    assert [results[2, name]["moved"] for name in ("v1", "v2", "z1")] == [0, 26, 7]
    assert [results[name] for name in ("raise", "fill", "lower", "v2")] == [(110, 15), (7, 7), (30, -10), (26, None)]


@pytest.mark.long
@pytest.mark.parametrize(
    "layout",
    [
        place((0, 1, 1)),
        place((0, 1, 2)),
        *(
            pytest.param(place(homes, (source,)), marks=pytest.mark.long)
            for homes, source in product([(0, 0, 1), (0, 1, 0), (1, 0, 0), (2, 1, 0)], (0, 1))
        ),
    ],
    ids=str,
)
def test_reservation_lookups_lists_and_events_are_the_same_on_one_group_and_on_several(layout):
    assert lived(layout, FUNDING, read_after_each_stage) == read_on_one_group()


def test_balancing_leg_lookup_never_reports_the_requested_amount_as_moved_during_an_outage():
    async def read_without_groups(caller):
        request = GetTransfersRequest(ids=[id_of("p2")])
        await caller.say("wait 1\naway 2")
        (with_participant,) = (await caller.ask(request, GetTransfersResponse)).transfers
        await caller.say("away 1")
        (without_participant,) = (await caller.ask(request, GetTransfersResponse)).transfers
        return unsigned(with_participant.stored.moved), without_participant.fault.code

    history = FUNDING + reserve_from_both("p", 100).replace("reserve", "post")
    assert lived(place((0, 1, 2)), history, read_without_groups) == (95, grpc.StatusCode.UNAVAILABLE.value[0])


def test_transfer_list_hides_a_reservation_adjustment_made_after_its_snapshot():
    async def list_while_adjusting(caller):
        caller.overtake_at(1, "GetTransfers", "adjust cash shop 30 id=late of=hold timeout=9")
        page = await caller.ask(ListTransfersRequest(account=id_of("cash")), ListTransfersResponse)
        return page.transfers[-1]

    hold = lived(place((0, 0, 1)), FUNDING + "reserve cash shop 20 id=hold", list_while_adjusting)
    assert (unsigned(hold.remaining), hold.HasField("adjusted_amount"), hold.adjusted_deadline) == (20, False, 0)


def test_batched_lookups_of_every_transfer_kind_equal_individual_lookups(monkeypatch):
    async def read_together_and_alone(caller):
        replica, responses = caller.cluster.nodes[0].replica, {}
        requests = [GetTransfersRequest(ids=[id_of(name), id_of("unknown")]) for name in NAMES]
        alone = [(await caller.ask(request, GetTransfersResponse)).transfers for request in requests]
        deadline_s, requests = caller.cluster.loop.time() + 5, [GetTransfersRequest(ids=[b"short"]), *requests]
        reads = [Read(request.SerializeToString(), deadline_s, (), responses.__setitem__) for request in requests]
        monkeypatch.setattr(replica, "read", Mock(wraps=replica.read))
        await build_transfers_handler(replica)(reads)
        assert replica.read.call_count == 1
        assert responses[reads[0]].reason == Reason.ID_LENGTH_INVALID
        assert [GetTransfersResponse.FromString(responses[read]).transfers for read in reads[1:]] == alone

    lived(Layout(1), FUNDING + "\n".join(STAGES), read_together_and_alone)
