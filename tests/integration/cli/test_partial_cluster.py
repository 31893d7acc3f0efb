"""Tests commands against a partly unavailable cluster, with and without a router."""

import asyncio
import json
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import grpc
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.values import id_text
from postingengine import AsyncClient, Consistency
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.clusters.running_cluster import routing, running, two_groups, until
from tests.support.clusters.running_node import running_node, transfer, write_cluster
from tests.support.manual.runbook import advised

CLIENT = "postingengine.following"
COMMANDS = ("describe", "open", "hot", "audit", "reconcile", "groups list")


async def asked(command: str, *options: str) -> tuple[Any, ExitCode]:
    """Run a command: its JSON, and its exit code."""
    arguments = [*command.split(), "--json", *options]
    done = await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments, standalone_mode=False)
    if done.exception is None:
        return json.loads(done.stdout), ExitCode.OK
    assert isinstance(done.exception, EngineStopped), done.exception
    return json.loads(done.stdout) if done.stdout else None, done.exception.code


MISSING: dict[str, Callable[[Any], list[int]]] = {
    "describe": lambda found: [one["group"] for one in found["missing"]],
    "open": lambda found: [one["missing"]["group"] for one in found if "missing" in one],
    "hot": lambda found: [one["group"] for one in found if one["fault"]],
    "audit": lambda found: [one["group"] for one in found if one["fault"]],
    "reconcile": lambda found: [one["group"] for one in found["missing"]],
    "groups list": lambda found: [one["group"] for one in found if one["accounts"] is None],
}


@pytest.mark.long
@pytest.mark.parametrize("with_router", [True, False])
async def test_commands_return_partial_results_while_a_group_is_down(tmp_path: Path, *, with_router: bool) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster:
        (here,), (there,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(here, there)
        assert await cluster.post(cluster.pay(here, there, kind=TransferKind.TRANSFER_KIND_RESERVE)) == [1]
    async with running_node(config):
        if with_router:
            async with routing(config) as cluster:
                health = cluster.router._server._health
                await until(lambda: health._server_status.get("") == 1, "the router serves")
                answers = {command: await asked(command, "--folder", str(tmp_path)) for command in COMMANDS}
        else:
            answers = {command: await asked(command, "--folder", str(tmp_path)) for command in COMMANDS}
    for command, (found, code) in answers.items():
        assert (code, MISSING[command](found)) == (ExitCode.INCOMPLETE, [1]), command
    assert [one["serves"] for one in answers["describe"][0]["routers"]] == [with_router]
    assert [one["group"] for one in answers["open"][0][:-1]] == [0]
    assert answers["audit"][0][0]["balanced"]


@pytest.mark.long
async def test_commands_show_data_from_live_groups_and_name_the_unavailable_group(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = two_groups(tmp_path)
    async with running(config) as cluster:
        (here, shop), (there,) = cluster.accounts(0, 2), cluster.accounts(1)
        await cluster.node.make_accounts(here, shop, there)
        paid = cluster.pay(here, shop)
        assert await cluster.post(paid) == [1]
        assert "stale" not in await cluster.command("transfer", id_text(paid.id))
    async with running_node(config), routing(config) as cluster:
        server = ("--server", cluster.node.address, "--deadline", "60")  # no reading command waits for so long
        found, code = await asked("balance", *server, id_text(there), id_text(here))
        assert ([one["id"] for one in found], code) == ([id_text(here)], ExitCode.INCOMPLETE)
        for command in ("balance", "statement", "transfer"):
            assert (await asked(command, *server, id_text(there)))[1] == ExitCode.INCOMPLETE, command
        assert await asked("post", *server[:-1], "2", id_text(there), id_text(here), "1") == (
            None,
            ExitCode.UNREACHABLE,
        )
        assert await asked("transfers", *server, "--reference", "invoice") == ([], ExitCode.INCOMPLETE)
        cut_off, code = await asked("events", *server, "--limit", "1")
        assert (cut_off["kind"], cut_off["more_follow"], code) == ("SETTINGS", True, ExitCode.INCOMPLETE)
        (one,), code = await asked("accounts list", *server, "--limit", "1")
        assert (one["more_follow"], code) == (True, ExitCode.INCOMPLETE), "the silent group was not asked for any"
        caplog.clear()
        await asked("events", *server, "--limit", "1")
        assert [one.message.count("group 1 does not answer") for one in caplog.records if one.name == CLIENT] == [1]
        (life,), code = await asked("transfer", *server, id_text(paid.id))
        assert (life["outcome"], life["missing"], code) == ("POSTED", [1], ExitCode.INCOMPLETE)
        shown = await asyncio.to_thread(CliRunner().invoke, posting_engine, ["transfer", *server, id_text(paid.id)])
        assert "stale: at most" in shown.stdout, "one replica was asked, as a group is away"


@pytest.mark.long
async def test_runbook_commands_identify_a_down_group_and_confirm_its_recovery(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    who, what = " ".join(advised("GroupDown", "TransfersUnanswered")), " ".join(advised("TransferStuck"))
    async with running(config) as cluster:
        (payer,), (there,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(payer, there)
    async with running_node(config), routing(config) as cluster:
        with pytest.raises(grpc.aio.AioRpcError):
            await cluster.node.post(transfer(7, payer, there, 1), timeout=1)
        server = ("--server", cluster.node.address)
        assert MISSING[who]((await asked(who, *server))[0]) == [1]
        stuck, _ = await asked(what, *server)
        assert (len(stuck), MISSING[what](stuck)) == (2, [1])
        async with running_node(config, group=1), asyncio.timeout(60):
            while await asked(what, *server) != ([], ExitCode.OK):
                await asyncio.sleep(0.1)
            assert [one["leader"] for one in (await asked(who, *server))[0]["groups"]] == ["a", "a"]


@pytest.mark.long
async def test_payer_stays_readable_while_its_payment_to_a_down_group_is_pending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The query before the first text would reveal the outage, and the router would then reserve nothing.
    monkeypatch.setattr("router.posting.text_keys.TextKeys._start_probe", lambda _: None)
    config = two_groups(tmp_path)
    async with running(config) as cluster:
        (payer, shop), (there,) = cluster.accounts(0, 2), cluster.accounts(1)
        await cluster.node.make_accounts(payer, shop, there)
        assert await cluster.post(cluster.pay(payer, shop, 5)) == [1]
        before = time.time_ns()
    async with running_node(config), routing(config) as cluster:
        with pytest.raises(grpc.aio.AioRpcError):
            await cluster.node.post(transfer(7, payer, there, 1, reference_text="stuck"), timeout=1)
        server = ("--server", cluster.node.address, "--deadline", "2")
        patient = (*server[:-1], "60")
        (known,), code = await asked("balance", *patient, id_text(payer))
        assert (known["balance"], known["debits_under_way"], code) == (-5, 1, ExitCode.INCOMPLETE)
        assert await asked("holds", *patient, id_text(payer)) == ([], ExitCode.INCOMPLETE)
        for how, ends in (((), ExitCode.INCOMPLETE), (("--stale",), ExitCode.OK)):
            lines, code = await asked("statement", *patient, *how, id_text(payer))
            assert ([one["amount"] for one in lines], code) == ([5], ends), how
            assert lines[-1]["stale_ms"] >= 0, "one replica answered either way"
        for how in (("--account", id_text(payer)), ("--account", id_text(payer), "--stale"), ("--reference", "stuck")):
            found, code = await asked("transfers", *server, "--newest", *how)
            assert (found[0]["reference_text"], found[0]["outcome"], code) == ("stuck", None, ExitCode.INCOMPLETE), how
            assert found[0]["moved"] is None, "nobody who answers knows"
            assert [one["amount"] for one in found[1:]] == ([] if "--reference" in how else [5]), how
        found, code = await asked(
            "transfers", *server, "--account", id_text(payer), "--max", "0.01", "--side", "credit"
        )
        assert (found, code) == ([], ExitCode.OK), "what is on its way is none of these"
        for how in ((), ("--stale",)):
            found, code = await asked("accounts list", *server, *how)
            assert ([one["id"] for one in found], code) == ([id_text(payer), id_text(shop)], ExitCode.INCOMPLETE), how
            assert found[0]["debits_under_way"] == 1, how
        ((one,), _) = await asked("balance", *server, "--stale", id_text(payer))
        assert (one["balance"], one["debits_under_way"], one["available"]) == (-5, 1, -6)
        shown = await asyncio.to_thread(
            CliRunner().invoke, posting_engine, ["balance", *server, "--stale", id_text(payer)]
        )
        assert shown.stdout.splitlines()[1].split()[2:7] == ["-0.05", "-0.06", "0.05", "0.00", "0.01"]
        assert "of what is reserved, 0.01 is on its way between groups" in shown.stdout
        out, into = (shown.stdout.splitlines()[0].index(column) for column in ("reserved out", "reserved in"))
        (row,) = shown.stdout.splitlines()[1:2]
        assert (row[out : out + 12].strip(), row[into : into + 11].strip()) == ("0.01", "0.00")
        at = datetime.fromtimestamp(before // 10**9, UTC).date().isoformat()
        for how in ((), ("--stale",)):
            ((then,), code) = await asked("balance", *server, *how, "--at", at, id_text(payer))
            assert (then["balance"], code) == (0, ExitCode.OK), how
        posted, code = await asked("post", *server, id_text(payer), id_text(shop), "0.01")
        assert (posted["outcome"], code) == ("POSTED", ExitCode.OK)
        async with AsyncClient(cluster.node.address) as client:
            assert (await client.balance_at(payer, before, consistency=Consistency.STALE)).posted == -5


async def test_commands_exit_as_unreachable_at_the_deadline_if_the_cluster_is_down(tmp_path: Path) -> None:
    write_cluster(two_groups(tmp_path), tmp_path)
    for command in COMMANDS:
        found, code = await asked(command, "--folder", str(tmp_path), "--deadline", "0.3")
        assert (found, code) == (None, ExitCode.UNREACHABLE), command


@pytest.mark.long
async def test_commands_succeed_without_a_router_if_all_groups_are_up(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running_node(config), running_node(config, group=1):
        for command in COMMANDS:
            assert (await asked(command, "--folder", str(tmp_path)))[1] == ExitCode.OK, command
