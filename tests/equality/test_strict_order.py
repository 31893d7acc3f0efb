"""With `strict_order`, a batch of any size has the same outcomes and statements on several groups as on one."""

from random import Random

import pytest

from engine.messages.batch import read_batch
from engine.rpc.faults import CallFailed
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from tests.equality.cluster import OTHER_ROUTER
from tests.support.router.split_cluster import NO_ANSWER, run_scenario

HOMES = {"bank": 0, "shop": 1, "ann": 1, "ben": 2, "cat": 1, "dan": 0}
ACCOUNTS = "\n".join(f"account {name}" + ("" if name in ("bank", "shop") else " limit=debits") for name in HOMES)


def draw_batch(seed):
    random, rows = Random(seed), []
    for number in range(40):
        parties, amount = " ".join(random.sample(sorted(HOMES), 2)), random.randint(2, 50)
        post = f"post {parties} {amount} id=t{number}"
        forms = [
            f"{post} + post bank shop 1 id=f{number}",
            f"reserve {parties} {amount} id=r{number} ; commit {parties} 1 id=t{number} of=r{number}",
            f"{post} ; reverse {parties} 1 id=v{number} of=t{number}",
        ]
        rows.append(random.choice([post, post, post, *forms]))
    return " ;; ".join(f"{row} day=-1" for row in rows)


def post_and_read(homes, batch, history=ACCOUNTS, calls_before_crash=0):
    async def scenario(cluster):
        if calls_before_crash:
            calls = []
            cluster.crash_router_before(lambda call: calls.append(call) or len(calls) > calls_before_crash)
            assert NO_ANSWER in await cluster.send(batch)
        outcomes = await cluster.send_with_retries(batch, OTHER_ROUTER)
        assert "POSTED" in outcomes and NO_ANSWER not in outcomes
        reads = [f"statement {name} by={basis}" for name in HOMES for basis in ("booked", "value")]
        return outcomes, {read: await cluster.send(read, OTHER_ROUTER) for read in reads}

    return run_scenario(homes, history, scenario)


@pytest.mark.long
@pytest.mark.parametrize("calls_before_crash", [0, 30, 31, 32, 60])
def test_strict_batch_equals_one_group_even_if_its_router_crashes(calls_before_crash):
    batch = draw_batch(calls_before_crash)
    expected = post_and_read(dict.fromkeys(HOMES, 0), batch)
    assert post_and_read(HOMES, batch, calls_before_crash=calls_before_crash) == expected


@pytest.mark.long
def test_strict_batch_equals_one_group_with_split_accounts():
    history = f"{ACCOUNTS}\nsplit shop\nsplit ben\nwait 11"
    results = post_and_read(HOMES, draw_batch(1), history), post_and_read(dict.fromkeys(HOMES, 0), draw_batch(1))
    for _, statements in results:  # A split account lists the entries of one value date bucket by bucket.
        del statements["statement shop by=value"], statements["statement ben by=value"]
    assert results[0] == results[1]


def test_strict_batch_stops_if_a_final_step_is_left_to_recovery(monkeypatch):
    monkeypatch.setattr("engine.commit_driver.background.ROWS_MAX", 0)
    batch = "post bank shop 5 id=a ;; post bank dan 5 id=b"
    assert "POSTED" not in run_scenario(HOMES, ACCOUNTS, lambda cluster: cluster.send(batch))


def test_strict_order_is_rejected_in_a_shared_batch():
    with pytest.raises(CallFailed, match="set only one"):
        read_batch(PostTransfersRequest(packed=bytes(128), shared=True, strict_order=True).SerializeToString())
