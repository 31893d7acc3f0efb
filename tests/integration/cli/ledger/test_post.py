"""Tests the messages of `post` when no outcome arrives, and the later lookup of the outcome with `transfer`."""

import asyncio
import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc import faults
from engine.rpc.faults import Fault, Reason
from operations.common.values import id_of_name, id_text
from postingengine.results import PACKED_RESULT
from postingengine.v1.account_pb2 import Account, AccountAnswer, AccountState
from postingengine.v1.posting_service_pb2 import (
    GetAccountsResponse,
    ListLedgersResponse,
    PostTransfersResponse,
)
from postingengine.v1.posting_service_pb2_grpc import PostingServiceServicer, add_PostingServiceServicer_to_server
from postingengine.v1.types_pb2 import Ledger
from tests.support.clusters.running_cluster import CALL_S, running, two_groups
from tests.support.ports import free_address

PAYMENT = "name:payment"


class Silent(PostingServiceServicer):
    """Knows every account, and gives each transfer the same fault, or no answer."""

    def __init__(self, fault: Fault | None) -> None:
        self.fault = fault

    def GetAccounts(self, request: Any, context: Any) -> GetAccountsResponse:  # noqa: N802
        state = AccountState(account=Account(id=request.ids[0], ledger=1))
        return GetAccountsResponse(accounts=[AccountAnswer(state=state)])

    def ListLedgers(self, request: Any, context: Any) -> ListLedgersResponse:  # noqa: N802
        return ListLedgersResponse(ledgers=[Ledger(ledger=1, code="EUR", scale=2)])

    def PostTransfers(self, request: Any, context: Any) -> PostTransfersResponse:  # noqa: N802
        if self.fault is None:
            while context.is_active():
                time.sleep(0.01)
            return PostTransfersResponse()
        fault = {"status": faults.fault_to_status(self.fault)}
        return PostTransfersResponse(packed_results=bytes(PACKED_RESULT.size), faults=[fault])


@pytest.fixture
def server() -> Iterator[Any]:
    """Serves with a fault; returns the address."""
    started: list[grpc.Server] = []

    def serve(fault: Fault | None) -> str:
        one = grpc.server(ThreadPoolExecutor(2))
        add_PostingServiceServicer_to_server(Silent(fault), one)
        port = one.add_insecure_port("127.0.0.1:0")
        one.start()
        started.append(one)
        return f"127.0.0.1:{port}"

    yield serve
    for one in started:
        one.stop(None).wait()


def post(address: str, *options: str) -> EngineStopped:
    asked = ["post", "name:a", "name:b", "1.00", "--server", address, "--deadline", "0.3", *options]
    done = CliRunner().invoke(posting_engine, asked, standalone_mode=False)
    assert isinstance(done.exception, EngineStopped), done.exception
    return done.exception


@pytest.mark.parametrize("fault", [faults.outcome_unknown("the leader changed")._replace(retry_after_ms=5000), None])
def test_unknown_outcome_warns_that_money_may_have_moved_and_shows_the_retry_id(
    server: Any, fault: Fault | None
) -> None:
    stopped = post(server(fault), "--id", PAYMENT, "--deadline", "4")  # A busy machine needs time to connect.
    assert stopped.code == ExitCode.UNREACHABLE
    assert "the money may have moved: post it again with --id " + id_text(id_of_name("payment")) in str(stopped)


def test_cli_reports_nothing_was_posted_if_the_request_failed_before_reaching_the_log(server: Any) -> None:
    # The requested pause outlasts the deadline, so that no late attempt can time out on a busy machine.
    fault = Fault(faults.UNAVAILABLE, Reason.GROUP_UNREACHABLE, "group 1 does not answer", retry_after_ms=5000)
    stopped = post(server(fault), "--deadline", "5")
    assert stopped.code == ExitCode.UNREACHABLE, "asking again can help"
    assert str(stopped) == "nothing was posted: group 1 does not answer (UNAVAILABLE)"
    stopped = post(server(faults.invalid(Reason.REQUEST_INVALID, "no such kind")), "--deadline", "5")
    assert (stopped.code, str(stopped)) == (ExitCode.REFUSED, "nothing was posted: no such kind (INVALID_ARGUMENT)")


def test_unreachable_server_reports_that_nothing_was_sent() -> None:
    stopped = post(free_address())
    assert stopped.code == ExitCode.UNREACHABLE
    assert str(stopped).startswith("nothing was sent: ")


@pytest.mark.long
async def test_force_flag_overrides_the_balance_limit(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        for name in ("name:a", "name:b"):
            await cluster.command("accounts", "create", name, "--ledger", "EUR", "--limit", "debits")
        await cluster.command("post", "name:a", "name:b", "12.50", "--force")
        assert "-12.50" in await cluster.command("balance", "name:a")


@pytest.mark.long
async def test_transfer_command_shows_a_reservations_state_remaining_amount_and_history(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        for name in ("a", "b"):
            await cluster.node.make_accounts(id_of_name(name))
        options = ("--id", PAYMENT, "--effective", "2024-05-01")
        held = await cluster.command("post", "name:a", "name:b", "12.50", "--reserve", "--json", *options)
        paid = await cluster.command("post", "name:a", "name:b", "2.50", "--commit", PAYMENT, "--keep-rest", "--json")
        assert [(one["outcome"], one["reserved"]) for one in map(json.loads, (held, paid))] == [
            ("POSTED", True),
            ("POSTED", False),
        ]
        found: dict[str, Any] = {"waits_for": [0]}
        async with asyncio.timeout(CALL_S):
            while found["waits_for"]:  # a group books what another one decided behind the answer
                (found,) = json.loads(await cluster.command("transfer", PAYMENT, "--json"))
        shown = (await cluster.command("transfer", PAYMENT)).splitlines()
        await cluster.command("post", "name:a", "name:b", "all", "--commit", PAYMENT)
        ended = [line.split() for line in (await cluster.command("transfer", PAYMENT)).splitlines()]
    assert (found["outcome"], found["kind"], found["amount"], found["debit_account"]) == (
        "POSTED",
        "RESERVE",
        1250,
        id_text(id_of_name("a")),
    )
    assert (found["reservation"], found["committed"], found["remaining"]) == ("OPEN", 250, 1000)
    assert ["left", "10.00", "EUR"] in [line.split() for line in shown]
    amounts = {line[4] for line in ended if line[2:4] == ["COMMIT", "reserved"]}
    assert amounts == {"2.50", "all"}, "what was asked for, before it is known what that is"
    assert ["value", "date", "2024-05-01"] in [line.split() for line in shown]
    assert "waits for a commit or release" in [" ".join(line.split()) for line in shown]
    life = found["history"]
    assert list(dict.fromkeys(one["kind"] for one in life if one["asked_by"])) == ["RESERVE", "COMMIT"]
    held = {kind: [one for one in life if one["kind"] == kind] for kind in ("RESERVE", "COMMIT")}
    assert {one[side] for one in held["RESERVE"] for side in ("debit_balance", "credit_balance")} == {None, 0}
    assert {one["debit_balance"] for one in held["COMMIT"]} == {None, 0, -250}, "it is reserved, then booked"
    assert {one["credit_balance"] for one in held["COMMIT"]} == {None, 250}
    assert len([line for line in shown if " COMMIT " in line]) == len([one for one in life if one["kind"] == "COMMIT"])
