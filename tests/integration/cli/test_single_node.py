"""Tests commands that connect directly to a node.

One group's data must never be presented as the whole cluster's, and a follower must name its leader.
"""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import DETAILS_KEY, Reason, fault_to_status, unavailable
from operations.common.connection import Server
from operations.common.values import id_text
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest
from tests.support.cli.scripted_admin import SERVICE, described, leader, serving
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.ports import free_address

FEES = "--month 2026-01 --ledger EUR --code 7 --amount 1 --to 1"
ASKS_A_ROUTER = "cannot read group 1"
NEEDS_A_ROUTER = "cannot serve the request alone: send it to a router"
SHORT_DEADLINE = ("--deadline", "3")
"""A command retries a node's request for a router until its deadline."""


async def asked(address: str, *command: str) -> tuple[str, str, ExitCode]:
    """Run a command at one server: what it prints, why it ends, and its exit code."""
    arguments = [*command, "--server", address]
    done = await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments, standalone_mode=False)
    if done.exception is None:
        return done.output, "", ExitCode.OK
    assert isinstance(done.exception, EngineStopped), done.exception
    return done.output, str(done.exception), done.exception.code


@pytest.mark.long
async def test_node_never_presents_its_groups_data_as_a_cluster_wide_result(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    node, router = config.groups[0].replicas[0].grpc, config.routers[0].grpc
    async with running(config) as cluster:
        (split, here), (there,) = cluster.accounts(0, 2), cluster.accounts(1)
        await cluster.node.make_accounts(split, here, there)
        await cluster.split(split)
        within, beyond = cluster.pay(here, split, 5), cluster.pay(there, split, 7)
        assert await cluster.post(within, beyond) == [1, 1]
        of_all = ("audit", "open", "hot", "reconcile", "groups list", "subscriptions list", "events")
        of_split = (
            "balance",
            "balance --at 2030-01-01",
            "statement",
            "statement --json",
            "holds",
            "transfers --account",
        )
        for command in of_all:
            printed, why, code = await asked(node, *command.split())
            assert code == ExitCode.INCOMPLETE, command
            assert ASKS_A_ROUTER in printed + why or "group 1 is missing" in why, command
            assert (await asked(router, *command.split()))[2] == ExitCode.OK, command
        for command in ("accounts list", "transfer " + id_text(b"\x09" * 16)):
            _, why, code = await asked(node, *command.split(), *SHORT_DEADLINE)
            assert (code, NEEDS_A_ROUTER in why) == (ExitCode.INCOMPLETE, True), command
        assert (await asked(router, "accounts", "list"))[2] == ExitCode.OK
        for command in of_split:
            _, why, code = await asked(node, *command.split(), id_text(split), *SHORT_DEADLINE)
            assert (code, NEEDS_A_ROUTER in why) == (ExitCode.INCOMPLETE, True), command
            assert (await asked(node, *command.split(), id_text(here)))[2] == ExitCode.OK, "it lives there as a whole"
            assert (await asked(router, *command.split(), id_text(split)))[2] == ExitCode.OK, command
        match = f"match --account {id_text(here)}"
        for command in ("day report 2026-01-31", f"job run fees {FEES}", match):
            _, why, code = await asked(node, *command.split())
            assert (code, f"{ASKS_A_ROUTER}: pass a router's address" in why) == (ExitCode.REFUSED, True), command


@contextmanager
def following(leads: str) -> Iterator[str]:
    """Yield the address of a replica that says who leads, whatever it is asked."""

    def refuse(_: bytes, context: grpc.ServicerContext) -> bytes:
        status = fault_to_status(unavailable(Reason.NOT_LEADER, "this replica does not lead its group", leader=leads))
        context.set_trailing_metadata(((DETAILS_KEY, status.SerializeToString()),))
        context.abort(grpc.StatusCode.UNAVAILABLE, status.message)
        raise AssertionError

    server, address = grpc.server(ThreadPoolExecutor(2)), free_address()
    handlers = {"DescribeCluster": grpc.unary_unary_rpc_method_handler(refuse)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    server.add_insecure_port(address)
    server.start()
    try:
        yield address
    finally:
        server.stop(0).wait()


def test_cli_follows_a_followers_redirect_to_the_leader() -> None:
    with (
        serving({"DescribeCluster": described(leader(0))}) as leads,
        following(leads) as address,
        Server(address, 60.0) as server,
    ):
        for _ in range(2):
            assert server.call(server.admin.DescribeCluster, DescribeClusterRequest()).cluster_id == "c"


def test_switching_leader_keeps_the_previous_leaders_connection_usable() -> None:
    with (
        serving({"DescribeCluster": described(leader(0))}) as leads,
        following(leads) as address,
        Server(address, 60.0) as server,
    ):
        server.call(server.admin.DescribeCluster, DescribeClusterRequest())
        asked_before = server._route_to_leader(server.admin.DescribeCluster)
        assert server._switch_leader(free_address())
        assert asked_before(DescribeClusterRequest(), timeout=60.0).cluster_id == "c"


def test_cli_retries_the_follower_if_the_redirected_leader_is_unreachable() -> None:
    with following(free_address()) as address, Server(address, 0.5) as server:
        with pytest.raises(EngineStopped, match="does not lead its group") as stopped:
            server.call(server.admin.DescribeCluster, DescribeClusterRequest())
        assert stopped.value.code == ExitCode.UNREACHABLE
