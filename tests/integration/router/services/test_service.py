"""Tests PaymentService at a real router in front of two groups."""

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import grpc
import pytest

from engine.rpc.faults import CallFailed, Fault, Reason, fault_from_rpc_error, fault_from_status, unavailable
from postingengine import AsyncClient, EventKind, id_of_name
from postingengine.v1 import payment_pb2 as api
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.outcomes import Outcome
from postingengine.v1.payment_pb2_grpc import PaymentServiceStub
from tests.support.clusters.running_cluster import CALL_S, Running, running, two_groups
from tests.support.clusters.running_node import channel_to

WALLET = {"balance_rule": "BALANCE_RULE_DEBITS_MUST_NOT_EXCEED_CREDITS"}
PARTS = [{"account": "name:fees", "percent": "10"}, {"account": "name:ann", "percent": "30"}, {"account": "name:ben"}]
BASKET = {"sources": ["name:buyer"], "destinations": PARTS}
SINCE_EVER = "2000-01-01T00:00:00Z"


class Service:
    def __init__(self, cluster: Running, channel: grpc.aio.Channel) -> None:
        self.cluster, self.stub = cluster, PaymentServiceStub(channel)

    async def call(self, rpc: str, **fields: Any) -> Any:
        return await getattr(self.stub, rpc)(getattr(api, f"{rpc}Request")(**fields), timeout=CALL_S)

    async def fail(self, rpc: str, **fields: Any) -> Fault:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await (self.follow(1, **fields) if rpc == "FollowEvents" else self.call(rpc, **fields))
        return fault_from_rpc_error(caught.value)

    async def post(self, name: str, amount: str = "", *, dry_run: bool = False, **fields: Any) -> Any:
        payment = {"id": f"name:{name}", "ledger": "EUR", "amount": amount, **fields}
        return (await self.call("PostPayments", payments=[payment], dry_run=dry_run)).results[0]

    async def read_pages(self, rpc: str, field: str, **fields: Any) -> list[Any]:
        items, token = [], None
        while token != "":
            page = await self.call(rpc, page_token=token, **fields)
            assert len(getattr(page, field)) <= fields.get("page_size", 100)
            items, token = [*items, *getattr(page, field)], page.next_page_token
        return items

    async def follow(self, count: int, **fields: Any) -> list[Any]:
        events, stream = [], self.stub.FollowEvents(api.FollowEventsRequest(**fields), timeout=CALL_S)
        async for response in stream:
            if len(events := [*events, *response.events]) >= count:
                break
        stream.cancel()
        return events


@asynccontextmanager
async def open_market(folder: Path) -> AsyncIterator[Service]:
    async with running(two_groups(folder)) as cluster, channel_to(cluster.node.address, None) as channel:
        service = Service(cluster, channel)
        for name in ("buyer", "fees", "ann", "ben", "empty"):
            await service.call(
                "CreateAccount", id=f"name:{name}", ledger="EUR", settings=WALLET if name == "empty" else {}
            )
        yield service


def uuid_of(name: str) -> str:
    return str(id_of_name(name))


async def test_an_account_is_created_changed_and_read_in_decimals(tmp_path: Path) -> None:
    async with open_market(tmp_path) as service:
        settings = {
            "overdraft_limit": "1000",
            "balance_max": "5.5",
            "debit_limits": {"day_max": "2000"},
            "metadata": {"a": "b"},
        }
        fields = {"id": "key:carol~savings", "ledger": "EUR", "settings": settings, "reference": "c-7", "code": 9}
        created, replay = await service.call("CreateAccount", **fields), await service.call("CreateAccount", **fields)
        assert (created.outcome, created.replayed, replay.replayed) == (Outcome.ACCOUNT_CREATED, False, True)
        await service.post("p", "1000", pay={"sources": [created.id], "destinations": [{"account": "name:ann"}]})
        account = await service.call("GetAccount", id="key:carol~savings")
        assert (account.balance, account.available, account.reference, account.code) == ("-1000.00", "0.00", "c-7", 9)
        expected = api.AccountSettings(
            name="savings",
            overdraft_limit="1000.00",
            balance_max="5.50",
            debit_limits={"day_max": "2000.00"},
            frozen=False,
            metadata={"a": "b"},
            limits_time_zone=account.settings.limits_time_zone,
            **WALLET,
        )
        assert account.settings == expected

        change = {"balance_max": "", "frozen": True, "description": "Hello", "credit_limits": {"payment_max": "3"}}
        fields = {"id": "name:u", "account": created.id, "expected_version": account.version, "settings": change}
        assert (await service.call("UpdateAccount", **fields)).outcome == Outcome.ACCOUNT_UPDATED
        assert (await service.call("UpdateAccount", **fields)).replayed
        assert (
            await service.call("UpdateAccount", **fields | {"id": "name:v"})
        ).outcome == Outcome.ACCOUNT_VERSION_DIFFERS
        expected.MergeFrom(api.AccountSettings(**change | {"credit_limits": {"payment_max": "3.00"}}))
        expected.ClearField("balance_max")
        assert (await service.call("GetAccount", id=created.id)).settings == expected
        balances = await service.call("GetAccount", id=created.id, only_balances=True)
        assert (balances.balance, balances.version, balances.HasField("settings")) == ("-1000.00", 2, False)


async def test_a_result_has_its_status_its_names_and_a_time_that_filters_accept(tmp_path: Path) -> None:
    async with open_market(tmp_path) as service:
        hold, broke = BASKET | {"reserve": True}, BASKET | {"sources": ["name:empty"]}
        results = {
            "DRY_RUN_PASSED": await service.post("order", "10", pay=hold, dry_run=True),
            "DRY_RUN_FAILED": await service.post("broke", "10", pay=broke, dry_run=True),
            "RESERVED": await service.post("order", "10", pay=hold),
            "CONFLICT": await service.post("order", "11", pay=hold),
            "REFUSED": await service.post("broke", "10", pay=broke),
            "POSTED": await service.post("capture", "5", commit={"payment": "name:order", "keep_rest": True}),
            "RELEASED": await service.post("void", release={"payment": "name:order"}),
            "REFUNDED": await service.post("refund", "1", refund={"payment": "name:order"}),
            "UNSPECIFIED": await service.post("bad", "x", pay=hold),
        }
        assert [api.ResultStatus.Name(result.status) for result in results.values()] == [
            f"RESULT_STATUS_{name}" for name in results
        ]
        order, payment = results["RESERVED"], await service.call("GetPayment", id="name:order")
        for message in (order, payment):
            assert (message.id, message.name) == (uuid_of("order"), "order")
            assert [(leg.debit_name, leg.credit_name) for leg in message.legs] == [
                ("buyer", name) for name in ("fees", "ann", "ben")
            ]
        assert [change.booked_at[:19] for change in payment.changes][-1] == results["REFUNDED"].legs[0].booked_at[:19]
        booked_at = order.legs[0].booked_at
        assert [item.id for item in (await service.call("ListPayments", start_time=booked_at)).payments][-1] == order.id
        assert not (await service.call("ListPayments", end_time=booked_at)).payments


async def test_each_error_names_a_field_of_the_request(tmp_path: Path) -> None:
    async with open_market(tmp_path) as service:
        new, change = (
            {"id": "name:new", "ledger": "EUR"},
            {"id": "name:u", "account": "name:ann", "expected_version": 1},
        )
        for rpc, fields, field in (
            ("CreateAccount", new | {"id": "new"}, "id"),
            ("CreateAccount", new | {"ledger": ""}, "ledger"),
            ("CreateAccount", new | {"ledger": "XXX"}, "ledger"),
            ("CreateAccount", new | {"code": 70_000}, "code"),
            ("CreateAccount", new | {"reference": "x" * 99}, "reference"),
            ("CreateAccount", new | {"settings": {"balance_rule": 4}}, "settings.balance_rule"),
            ("CreateAccount", new | {"settings": {"description": "\n"}}, "settings.description"),
            (
                "CreateAccount",
                new | {"settings": {"debit_limits": {"day_max": "0.001"}}},
                "settings.debit_limits.day_max",
            ),
            ("UpdateAccount", change | {"account": "name:nobody"}, "account"),
            ("UpdateAccount", change | {"expected_version": 0}, "expected_version"),
            ("UpdateAccount", change | {"settings": {"overdraft_limit": "5"}}, "settings.overdraft_limit"),
            ("GetAccount", {"id": "name:nobody"}, "id"),
            ("GetPayment", {"id": "name:nothing"}, "id"),
            ("ListPayments", {"status": "PAYMENT_STATUS_PENDING"}, "status"),
            ("ListPayments", {"page_token": "x"}, "page_token"),
            ("ListPayments", {"page_size": -1}, "page_size"),
            ("ListStatementLines", {"account": "name:nobody"}, "account"),
            ("ListStatementLines", {"account": "name:ann", "end_time": "today"}, "end_time"),
            ("FollowEvents", {"cursor": "x"}, "cursor"),
            ("FollowEvents", {"cursor": "0:999999:1"}, "cursor"),
            ("FollowEvents", {"ledgers": ["XXX"]}, "ledgers"),
            ("FollowEvents", {"start_time": "2200-01-01T00:00:00Z"}, "start_time"),
        ):
            fault = await service.fail(rpc, **fields)
            assert (fault.field, "this group" in fault.message) == (field, False), (rpc, fields, fault)
        for fields, field in (
            ({"pay": BASKET | {"destinations": PARTS[:2]}}, "pay.destinations"),
            ({"pay": BASKET | {"sources": ["buyer"]}}, "pay.sources[0]"),
            ({"pay": BASKET, "reference": "x" * 99}, "reference"),
            ({"refund": {"payment": "name:nothing"}}, "refund.payment"),
            ({}, "action"),
        ):
            assert fault_from_status((await service.post("bad", "1", **fields)).fault).field == field, fields


@pytest.mark.parametrize("groups_report_ids", [True, False])
async def test_lists_statements_and_events_show_the_payment(tmp_path: Path, groups_report_ids: bool) -> None:
    """A group of release 0.5.0 reports no ids, so the router must look them up."""

    async def report_nothing(_replica: Any, rows: Any, *_: Any) -> list[tuple[bytes, bytes]]:
        return [(b"", b"")] * len(rows)

    async with open_market(tmp_path) as service:
        conditions = [{"account": "name:empty", "at_least": "0"}]
        order = await service.post("order", "100", pay=BASKET | {"reserve": True}, conditions=conditions, reference="r")
        await service.post("capture", "all", commit={"payment": "name:order"})
        await service.post("refund", "10", refund={"payment": "name:capture"}, description="Damaged")
        sale = await service.post("sale", "50", pay=BASKET, metadata={"shop": "7"})
        hold = await service.post("hold", "10", pay=BASKET | {"reserve": True, "expires_after_s": 1})
        with pytest.MonkeyPatch.context() as patch:
            if not groups_report_ids:
                patch.setattr("engine.service.reading.statement_batches.read_payment_ids", report_nothing)
                patch.setattr("engine.service.reading.listed_transfers.read_payment_ids", report_nothing)
                patch.setattr(
                    "engine.service.subscriptions.publisher.read_follow_up_ids", mock.AsyncMock(return_value={})
                )
            events = await service.follow(7, accounts=["name:ben"], start_time=SINCE_EVER)
            seen = {(event.payment.payment_id, event.payment.request_id, event.payment.leg.amount) for event in events}
            assert seen == {
                ("", "", ""),
                *(
                    (order.id, uuid_of(name), amount)
                    for name, amount in (("order", "60.00"), ("capture", "60.00"), ("refund", "6.00"))
                ),
                *((sale.id, sale.id, "30.00"), (hold.id, hold.id, "6.00"), (hold.id, "", "6.00")),
            }
            expected = [
                (order.id, uuid_of("capture"), "-100.00", "-100.00"),
                (order.id, uuid_of("refund"), "10.00", "-90.00"),
            ]
            expected.append((sale.id, sale.id, "-50.00", "-140.00"))
            for newest_first in (False, True):
                fields = {"account": "name:buyer", "newest_first": newest_first, "page_size": 1}
                lines = await service.read_pages("ListStatementLines", "lines", one_line_per_payment=True, **fields)
                found = [(line.payment_id, line.request_id, line.amount, line.balance) for line in lines]
                assert found == expected[:: -1 if newest_first else 1]
                assert (lines[1].description, lines[1].reference, lines[1].counter_account) == ("Damaged", "r", "")
                legs = await service.read_pages("ListStatementLines", "lines", **fields)
                assert sorted(leg.counter_account_name for leg in legs) == sorted(["fees", "ann", "ben"] * 3)
            for fields, payments in (
                ({}, [hold, sale, order]),
                ({"account": "name:buyer"}, [hold, sale, order]),
                ({"account": "name:ben", "status": "PAYMENT_STATUS_POSTED"}, [sale, order]),
                ({"status": "PAYMENT_STATUS_EXPIRED"}, [hold]),
                ({"reference": "r"}, [order]),
                ({"metadata": {"shop": "7"}}, [sale]),
            ):
                found = await service.read_pages("ListPayments", "payments", page_size=1, **fields)
                assert [payment.id for payment in found] == [payment.id for payment in payments], fields


async def test_a_search_for_transfers_and_the_events_of_the_client_have_both_ids(tmp_path: Path) -> None:
    async with open_market(tmp_path) as service, AsyncClient(service.cluster.node.address) as client:
        await service.post("order", "100", pay=BASKET, reference="r")
        await service.post("refund", "10", refund={"payment": "name:order"})
        expected = [(id_of_name(name).bytes, id_of_name("order").bytes) for name in ("order", "refund")]
        searches = [{"account": id_of_name(name).bytes} for name in ("buyer", "fees", "ann", "ben")]
        searches += [search | {"reference_text": "r"} for search in searches]
        for search in (*searches, *(search | {"consistency": {"stale": {}}} for search in searches)):
            request = ListTransfersRequest(with_payments=True, **search)
            legs = (await service.cluster.node.posting.ListTransfers(request, timeout=CALL_S)).transfers
            assert [*dict.fromkeys((leg.request_id, leg.payment_id) for leg in legs)] == expected, search
        kinds = [EventKind.POST, EventKind.REVERSE]
        async with aclosing(client.events(0, accounts=[id_of_name("ben")], kinds=kinds, payments=True)) as stream:
            events = [await anext(stream), await anext(stream)]
        assert [(event.request_id, event.payment_id) for event in events] == expected


async def test_a_failed_read_of_the_ledgers_is_a_retryable_fault(tmp_path: Path) -> None:
    async with open_market(tmp_path) as service:
        fault = unavailable(Reason.NOT_READY, "no group responds")
        with mock.patch("router.reading.fan_out.GroupFanOut.call_any_group", side_effect=CallFailed(fault)):
            assert (await service.fail("CreateAccount", id="name:new", ledger="NEW"))[:3] == fault[:3]


async def test_a_long_backlog_of_events_resumes_at_any_cursor_also_in_the_client(tmp_path: Path) -> None:
    async with open_market(tmp_path) as service:
        payments = [{"id": f"name:{number}", "ledger": "EUR", "amount": "1", "pay": BASKET} for number in range(150)]
        await service.call("PostPayments", payments=payments)
        events = await service.follow(455, start_time=SINCE_EVER)
        assert len({event.id for event in events}) == 455
        rest = await service.follow(155, cursor=events[299].cursor, start_time=SINCE_EVER)
        assert sorted(event.id for event in rest) == sorted(event.id for event in events[300:])
        async with AsyncClient(service.cluster.node.address) as client:
            assert (await anext(client.events(events[-2].cursor, kinds=[events[-1].kind]))).event_id == events[-1].id


async def test_a_new_account_whose_id_is_the_text_of_a_name_is_rejected_but_an_existing_one_replays(
    tmp_path: Path,
) -> None:
    async with open_market(tmp_path) as service:

        async def create(*ids: bytes) -> Any:
            request = posting.CreateAccountsRequest(accounts=[{"id": id, "ledger": 1} for id in ids])
            return (await service.cluster.node.posting.CreateAccounts(request, timeout=CALL_S)).results

        with mock.patch("engine.service.api.posting.find_text_id_faults", mock.AsyncMock(return_value=[])):
            await create(b"name:wallet-0001")
        old, named, keyed, binary = await create(
            b"name:wallet-0001", b"name:wallet-0002", b"key:ann~savings1", b"key:" + b"\x99" * 12
        )
        assert (old.outcome, old.replayed, binary.outcome) == (Outcome.ACCOUNT_CREATED, True, Outcome.ACCOUNT_CREATED)
        assert [fault_from_status(result.fault).field for result in (named, keyed)] == ["id", "id"]
