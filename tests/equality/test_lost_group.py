"""Tests the cluster that a restore builds after one group has lost everything since its last backup."""

from pathlib import Path

import pytest

from operations.common.trial_balance import find_closed_accounts_with_money
from postingengine.v1.admin_service_pb2 import AuditRequest, AuditResponse
from tests.equality.acts import read_lines
from tests.equality.cluster import Layout, cluster
from tests.equality.play import Player, id_of
from tests.support.router.split_cluster import run_scenario
from tests.support.storage.archives import back_up, read_blocks
from tests.support.storage.recoveries import select_ends

LAYOUT = Layout(3, homes=(("a", 0), ("b", 1), ("c", 2), ("d", 0)))
LOST_GROUP = 1


def play_across_restore(archive: Path, backed_up: str, partly_lost: str, resent: str) -> list[str]:
    """Play two scripts with a backup after each, the second without the lost group. Restore, and play `resent`.

    Returns the responses to `resent`, followed by a line for each closed account in which the audit finds money.
    """
    with cluster(1, LAYOUT) as old:
        player = Player(old)
        old.loop.run_until_complete(player.play(read_lines(f"{backed_up}\nwait 1")))
        machines = {node.group: node.replica.machine for node in old.nodes if node.replica}
        back_up(archive, machines)
        old.loop.run_until_complete(player.play_on(read_lines(f"{partly_lost}\nwait 1")))
        del machines[LOST_GROUP]
        manifest = back_up(archive, machines)
    ends = select_ends(archive, manifest, {LOST_GROUP: ()})
    with cluster(1, LAYOUT) as new:
        new.loop.virtual_s = old.loop.virtual_s
        for group, old_log, new_log in zip(manifest.groups, old.logs, new.logs, strict=True):
            new_log.committed, new_log.term = old_log.committed[: ends[group.group]], old_log.term
        responses = new.loop.run_until_complete(Player(new).play(read_lines(resent)))
        audit = new.loop.run_until_complete(new.call("Audit", AuditRequest(), AuditResponse, 10))
    return responses + [
        f"locked in {account[:1].decode()}" for account in find_closed_accounts_with_money(audit.groups)
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    "payment",
    ["post a b 30 id=t", "reserve a b 30 id=t", "post a c 30 id=t + post c b 30 id=u"],
    ids=["post", "reservation", "chain"],
)
def test_payment_whose_refusal_was_lost_in_a_restore_is_aborted_on_every_retry(tmp_path: Path, payment: str) -> None:
    accounts = "account a\naccount b frozen\naccount c\naccount d"
    later = "post a d 1 id=later"
    first, retry, survivor = play_across_restore(
        tmp_path, accounts, f"{payment}\n{later}", f"{payment}\n{payment}\n{later}"
    )
    assert "CHAIN_ABORTED" in first and retry == first
    assert survivor == "POSTED replayed"


@pytest.mark.long
@pytest.mark.parametrize(
    ("overdraft", "earlier", "lost", "change"),
    [(0, "b a", "a b", "closed"), (100, "a b", "b a", "overdraft=0")],
    ids=["closing", "lower overdraft"],
)
def test_restore_drops_a_split_account_update_that_depended_on_a_lost_payment(
    tmp_path: Path, overdraft: int, earlier: str, lost: str, change: str
) -> None:
    backed_up = f"account a limit=debits overdraft={overdraft}\naccount b\nsplit a\npost {earlier} 100 id=t1"
    requests = f"post {lost} 100 id=t2\nupdate a version=1 id=u {change}"
    resent = requests.replace("id=u", "id=v")  # Only an account that is back at version 1 accepts the new id.
    assert play_across_restore(tmp_path, backed_up, requests, resent) == ["POSTED", "ACCOUNT_UPDATED"]


def test_audit_detects_funds_locked_in_a_closed_account_by_a_faulty_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("engine.storage.archive.facts.read_encoded_marks", lambda _: b"")
    backed_up = "account a limit=debits\naccount b\nsplit a\npost b a 100 id=t1"
    partly_lost = "post a b 100 id=t2\nupdate a version=1 id=u closed"
    assert play_across_restore(tmp_path, backed_up, partly_lost, "wait 1") == ["", "locked in a"]


@pytest.mark.parametrize("missing", ["after the time", "after its backup", "only the copy"])
def test_restore_keeps_a_closure_only_with_the_last_payment_of_a_bucket_that_is_far_ahead(tmp_path, missing):
    async def scenario(running):
        home, bucket = running.simulated.nodes
        machines = {node.group: node.replica.machine for node in (home, bucket)}
        back_up(tmp_path, machines)
        bucket.skew_s = 365 * 86_400
        assert await running.send("post a b 100 id=last") == "POSTED"
        if missing == "only the copy":
            log_marked = home.replica._in_doubt._post_marked

            async def back_up_and_log(*arguments):
                back_up(tmp_path, machines)
                return await log_marked(*arguments)

            home.replica._in_doubt._post_marked = back_up_and_log
        assert await running.send_with_retries("update a version=1 id=closing closed") == "ACCOUNT_UPDATED"
        manifest = back_up(tmp_path, machines if missing == "after the time" else {0: machines[0]})
        return manifest, home.clock_ns() + 60 * 10**9 if missing == "after the time" else None

    history = "account a limit=debits\naccount b\nsplit a\npost b a 100 id=t1\nwait 11"
    manifest, at_ns = run_scenario({"a": 0, "b": 1}, history, scenario)
    ends = select_ends(tmp_path, manifest, {}, at_ns)

    def is_kept(group, name):
        blocks = read_blocks(tmp_path, manifest.groups[group])
        return any(id_of(name) in data and header.log_index <= ends[group] for header, data in blocks)

    assert is_kept(0, "closing") == is_kept(1, "last") == (missing == "only the copy")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("skew_s", [3, -3])
def test_no_restore_point_contains_an_account_closure_without_its_last_payment(tmp_path, skew_s):
    async def scenario(running):
        nodes = running.simulated.nodes
        nodes[1].skew_s = skew_s
        assert await running.send("post a b 100 id=last") == "POSTED"
        assert await running.send_with_retries("update a version=1 id=closing closed") == "ACCOUNT_UPDATED"
        return back_up(tmp_path, {node.group: node.replica.machine for node in nodes})

    history = "account a limit=debits\naccount b\nsplit a\npost b a 100 id=t1\nwait 11"
    home, bucket = run_scenario({"a": 0, "b": 1}, history, scenario).groups

    def find_time(group, name):
        return max(header.timestamp_ns for header, data in read_blocks(tmp_path, group) if id_of(name) in data)

    copied_ns = find_time(bucket, "a")
    assert find_time(bucket, "last") <= find_time(home, "closing") <= copied_ns
