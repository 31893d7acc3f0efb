"""A transfer is not refused for lack of something that an earlier transfer of its batch supplies in another group."""

import asyncio
import math
from collections import Counter
from functools import partial
from random import Random
from typing import Any
from unittest import mock

import pytest

from engine.rpc.tcp_transport.frames import Metadata
from postingengine.v1 import posting_service_pb2
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from router.posting import batch_order
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.support.router.split_cluster import NO_ANSWER, Call, SplitCluster, run_scenario
from tests.support.router.step_requests import list_records

USERS = ("ann", "ben", "cat", "dan")
HOMES = {"bank": 0, "mint": 1, "vault": 1, "pool": 2, "shop": 1, "fees": 2, "ann": 1, "ben": 2, "cat": 1, "dan": 0}
ACCOUNTS = [
    *(f"account {name}" for name in ("bank", "mint", "shop", "fees")),
    *(f"account {name} limit=debits" for name in (*USERS, "pool")),
    "account vault limit=credits",
    # Runs need the transit accounts that these transfers create.
    *(f"post {a} {b} 1 id={a}-{b}" for a, b in (("bank", "shop"), ("shop", "fees"), ("fees", "bank"))),
]
TOP_UP = "post bank ann 100 id=a"
BATCHES = {
    "local payment": f"{TOP_UP} ; post ann shop 100 id=b",
    "cross-group payment": f"{TOP_UP} ; post ann fees 100 id=b",
    "local top-up": "post mint ann 100 id=a ; post ann fees 100 id=b",
    "hops": f"{TOP_UP} ; post ann cat 90 id=b ; post cat ben 80 id=c ; post ben dan 70 id=d ; post dan ann 60 id=e",
    "pool": "post bank pool 50 id=a ; post pool ann 50 id=b ; post ann pool 20 id=c ; post pool ben 20 id=d",
    "chains": f"{TOP_UP} ; post ann ben 90 id=b + post ann fees 10 id=c ; post ben dan 90 id=d + post dan shop 9 id=e",
    "reservation": f"{TOP_UP} ; reserve ann ben 70 id=b ; commit ann ben 30 id=c of=b ; post ann shop 70 id=d",
    "release": f"{TOP_UP} ; reserve ann ben 100 id=b ; release ann ben id=c of=b ; post ann cat 100 id=d",
    "refund": f"{TOP_UP} ; post ann ben 100 id=b ; reverse ann ben 40 id=c of=b ; post ann shop 40 id=d",
    "credit limit": "post vault fees 100 id=a ; post bank vault 60 id=b ; post mint vault 40 id=c",
    "first come, first served": "post mint ann 100 id=a ; post ann fees 100 id=b ; post ann shop 100 id=c",
    "too little": f"{TOP_UP} ; post ann shop 101 id=b ; post ann fees 101 id=c ; post ann ben 100 id=d",
    "refused top-up": "post dan ann 100 id=a ; post ann shop 100 id=b",
}


def build_history(*lines: str, is_split: bool = False) -> str:
    return "\n".join([*ACCOUNTS, *(["split pool", "wait 11"] if is_split else []), *lines])


def build_padding(count: int) -> list[str]:
    return [f"post mint shop 1 id=p{number}" for number in range(count)]


def post_batch(batch: str, homes: dict[str, int], *, is_split: bool = False) -> str:
    async def scenario(cluster: SplitCluster) -> str:
        return await cluster.send(batch)

    return run_scenario(homes, build_history(is_split=is_split), scenario)


def count_calls(cluster: SplitCluster) -> Counter[str]:
    """Count the router's calls per RPC from now on."""
    calls, deliver = Counter[str](), cluster.simulated.wire.call

    async def count(
        caller: str, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata
    ) -> bytes:
        calls[method.rpartition("/")[2]] += caller == ROUTER
        return await deliver(caller, address, method, request, timeout_s, metadata)

    cluster.simulated.wire.call = count  # type: ignore[method-assign]
    return calls


@pytest.mark.long
@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize("name", BATCHES)
def test_small_cross_group_batch_has_the_same_outcomes_as_on_a_single_group(name: str, is_split: bool) -> None:
    expected = post_batch(BATCHES[name], dict.fromkeys(HOMES, 0))
    assert post_batch(BATCHES[name], HOMES, is_split=is_split) == expected
    assert NO_ANSWER not in expected


def draw_relay(random: Random, hops: int, *, is_plain: bool) -> str:
    """Return a batch that passes the same 100 from account to account, so that each transfer needs the previous one."""
    rows, holder = list[str](), "bank"
    for hop in range(hops):
        payer, holder = holder, random.choice([name for name in (*USERS, "pool") if name != holder])
        forms = [
            f"post {payer} {holder} 100 id=t{hop}",
            f"post {payer} {holder} 100 id=t{hop} + post bank fees 1 id=f{hop}",
            f"reserve {payer} {holder} 100 id=r{hop} ; commit {payer} {holder} 100 id=t{hop} of=r{hop}",
        ]
        rows.append(forms[0] if is_plain else random.choice(forms))
    return " ; ".join(rows)


@pytest.mark.long
@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize("is_plain", [False, True])
def test_cross_group_batch_posts_40_transfers_that_each_fund_the_next(is_plain: bool, is_split: bool) -> None:
    outcomes = post_batch(draw_relay(Random(1), 40, is_plain=is_plain), HOMES, is_split=is_split)
    assert set(outcomes.split(", ")) == {"POSTED"}


@pytest.mark.long
@pytest.mark.parametrize("calls_before_crash", [1, 3, 8, 30])
@pytest.mark.parametrize("is_plain", [False, True])
def test_batch_retry_through_another_router_completes_the_batch_after_a_router_crash(
    is_plain: bool, calls_before_crash: int
) -> None:
    batch, calls = draw_relay(Random(2), 30, is_plain=is_plain), list[Call]()

    def is_last_call(call: Call) -> bool:
        calls.append(call)
        return len(calls) > calls_before_crash

    async def scenario(cluster: SplitCluster) -> str:
        cluster.crash_router_before(is_last_call)
        assert NO_ANSWER in await cluster.send(batch)
        await asyncio.sleep(5)  # The recovery workers finish whatever the router has prepared.
        with mock.patch.object(posting_service_pb2, "PostTransfersRequest", partial(PostTransfersRequest, attempt=2)):
            return await cluster.send_with_retries(batch, OTHER_ROUTER)

    assert set(run_scenario(HOMES, build_history(), scenario).split(", ")) == {"POSTED"}


@pytest.mark.long
@pytest.mark.parametrize("calls_before_crash", range(1, 5))
@pytest.mark.parametrize("padding", [0, 10])
def test_interrupted_batch_of_dependent_transfers_posts_fully_when_resent(
    padding: int, calls_before_crash: int
) -> None:
    batch, calls = " ; ".join([BATCHES["chains"], *build_padding(padding)]), list[Call]()

    def is_last_call(call: Call) -> bool:
        calls.append(call)
        return len(calls) > calls_before_crash

    async def scenario(cluster: SplitCluster) -> str:
        cluster.crash_router_before(is_last_call)
        await cluster.send(batch)
        await asyncio.sleep(5)
        return await cluster.send_with_retries(batch, OTHER_ROUTER)

    assert set(run_scenario(HOMES, build_history(), scenario).split(", ")) == {"POSTED"}


@pytest.mark.long
@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize("name", ["local payment", "hops", "pool", "credit limit", "refund"])
def test_batch_padded_with_unrelated_transfers_still_posts_its_dependent_transfers(name: str, is_split: bool) -> None:
    batch = " ; ".join([BATCHES[name], *build_padding(10)])
    assert set(post_batch(batch, HOMES, is_split=is_split).split(", ")) == {"POSTED"}


@pytest.mark.long
def test_funded_cross_group_batch_needs_one_request_per_group_and_commit_phase() -> None:
    random = Random(3)
    batch = " ; ".join("post {} {} 1 id=t{}".format(*random.sample(USERS, 2), number) for number in range(200))

    async def scenario(cluster: SplitCluster) -> Counter[str]:
        await asyncio.sleep(1)
        calls = count_calls(cluster)
        assert set((await cluster.send(batch)).split(", ")) == {"POSTED"}
        return +calls

    history = build_history(*(f"post bank {user} 1000 id=in-{user}" for user in USERS))
    calls = run_scenario(HOMES, history, scenario)
    assert "PostTransfers" not in calls  # Local transfers share the request of the first step.
    assert 6 <= calls.total() <= 9  # Each of three groups reserves and decides, and may have settled already.


@pytest.mark.long
def test_batch_of_unfunded_transfers_is_refused_with_few_requests_to_the_groups() -> None:
    random = Random(4)
    batch = " ; ".join("post {} {} 1 id=t{}".format(*random.sample(USERS, 2), number) for number in range(200))

    async def scenario(cluster: SplitCluster) -> Counter[str]:
        calls = count_calls(cluster)
        assert set((await cluster.send(batch)).split(", ")) == {"INSUFFICIENT_FUNDS"}
        return calls

    assert run_scenario(HOMES, build_history(), scenario).total() < 40


@pytest.mark.long
def test_chains_sharing_only_a_pass_through_account_post_without_being_serialized() -> None:
    batch = " ; ".join(f"post bank pool 5 id=a{n} + post pool shop 5 id=b{n}" for n in range(40))

    async def scenario(cluster: SplitCluster) -> Counter[str]:
        calls = count_calls(cluster)
        assert set((await cluster.send(batch)).split(", ")) == {"POSTED"}
        return +calls

    assert run_scenario(HOMES, build_history(), scenario).total() < 40


def test_slow_funding_transfer_triggers_no_lookup_of_the_transfers_that_depend_on_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lookups, find_known_rows = [], batch_order.find_known_rows
    monkeypatch.setattr(batch_order, "find_known_rows", lambda *args: lookups.append(args) or find_known_rows(*args))

    async def scenario(cluster: SplitCluster) -> str:
        deliver = cluster.simulated.wire.call

        async def delay_steps(caller: str, address: str, method: str, request: bytes, *rest: Any) -> bytes:
            if Call(caller, address, method, request).is_method("Step"):
                await asyncio.sleep(batch_order.SLOW_STAGE_S)
            return await deliver(caller, address, method, request, *rest)

        cluster.simulated.wire.call = delay_steps  # type: ignore[method-assign]
        return await cluster.send(f"{TOP_UP} ; post ann shop 100 id=b")

    assert run_scenario(HOMES, build_history(), scenario) == "POSTED, POSTED"
    assert not lookups


@pytest.mark.long
@pytest.mark.parametrize("padding", [0, 10])
def test_error_on_a_funding_transfer_affects_only_its_dependents_in_the_batch(padding: int) -> None:
    rows = [TOP_UP, "post ann shop 100 id=b", "post ben fees 1 id=c"]
    batch = " ; ".join(rows + build_padding(padding))

    async def scenario(cluster: SplitCluster) -> tuple[str, str]:
        wire = cluster.simulated.wire
        deliver = wire.call

        async def lose_steps(
            caller: str, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata
        ) -> bytes:
            if Call(caller, address, method, request).is_method("Step") and list_records(request):
                address = "nowhere"
            return await deliver(caller, address, method, request, timeout_s, metadata)

        wire.call = lose_steps  # type: ignore[method-assign]
        first_response = await cluster.send(batch)
        wire.call = deliver  # type: ignore[method-assign]
        return first_response, await cluster.send_with_retries(batch, OTHER_ROUTER)

    first_response, retry_response = run_scenario(HOMES, build_history(), scenario)
    top_up, payment, unrelated = first_response.split(", ")[:3]
    assert NO_ANSWER in top_up and NO_ANSWER in payment
    assert unrelated == "INSUFFICIENT_FUNDS"
    assert retry_response.split(", ")[:3] == ["POSTED", "POSTED", "INSUFFICIENT_FUNDS"]


@pytest.mark.long
@pytest.mark.parametrize("payer", ["mint", "ann"])
def test_payment_to_an_unavailable_group_does_not_block_the_payers_next_payment_in_the_batch(payer: str) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        cluster.simulated.be_late(HOMES["fees"], math.inf)
        return (await cluster.send(f"post {payer} fees 60 id=b ; post {payer} shop 40 id=c")).split(", ")

    first, second = run_scenario(HOMES, build_history(TOP_UP), scenario)
    assert NO_ANSWER in first
    assert second == "POSTED"


@pytest.mark.long
@pytest.mark.parametrize(
    ("setup", "last_transfer"),
    [
        ("account card most_in=-/30/-", "post mint card 10 id=d"),
        ("account card\npost card mint 35 id=lent", "post mint card 99 id=d flags=BALANCING_CREDIT"),
    ],
    ids=["velocity limit", "balancing"],
)
def test_batch_order_is_kept_for_credits_limited_by_a_velocity_limit_or_a_balancing_flag(
    setup: str, last_transfer: str
) -> None:
    credits = [f"post {payer} card 7 id=c{number}" for number, payer in enumerate(("bank", "fees") * 2)]

    async def scenario(cluster: SplitCluster) -> list[str]:
        return [await cluster.send(" ; ".join([*credits, last_transfer])), await cluster.send("read card")]

    homes = HOMES | {"card": 1}
    expected = run_scenario(dict.fromkeys(homes, 0), build_history(setup), scenario)
    assert run_scenario(homes, build_history(setup), scenario) == expected


def test_a_small_batch_of_credits_to_a_split_account_takes_one_request() -> None:
    async def scenario(cluster: SplitCluster) -> int:
        calls = count_calls(cluster)
        assert await cluster.send("post mint pool 1 id=a ; post shop pool 1 id=b") == "POSTED, POSTED"
        return calls["PostTransfers"] + calls["Step"]

    assert run_scenario(HOMES, build_history(is_split=True), scenario) == 1
