"""Runs the scenario files with every client, and the checks whose input must be computed."""

import copy
import itertools
import re
import uuid
from decimal import Decimal
from typing import Final

import pytest

from postingengine import (
    Account,
    Client,
    Transfer,
    id_of_name,
    leg_id,
    new_id,
    refund_in_proportion,
    whole_units,
)
from tests.conformance.conftest import CLIENTS, Accounts
from tests.conformance.driver import Driver, Json
from tests.conformance.drivers.python.__main__ import Commands
from tests.conformance.runner import ScenarioRun, check, load_scenarios
from tests.conformance.vectors import EXCEEDS_REST, REFUNDS, SPLITS
from tests.support.ports import free_address
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.long

ID_OF_ALICE: Final = "a6d7c987-4b9c-8022-8912-50fd349ace59"
MORE_THAN_A_PAGE: Final = 1001
UNUSED_CODES: Final = itertools.count(1000)
RELEASED_TOPICS: Final = ("payments", "reads", "accounts", "orders")
"""The scenario files whose commands the drivers of the previous release know."""
CLIENT_MARKS: Final = {"python": [pytest.mark.money], "http": [pytest.mark.money]}
"""`.ci/run` runs the scenarios of the clients that need no compiler."""


def for_each_scenario(*topics: str, clients: list[str] = CLIENTS) -> pytest.MarkDecorator:
    cases = [
        pytest.param(
            client,
            scenario,
            id=f"{client}-{topic}-" + re.sub(r"\W+", "_", scenario["name"]),
            marks=CLIENT_MARKS.get(client, ()),
        )
        for client in clients
        for topic in topics
        for scenario in load_scenarios(topic)
        if client not in scenario.get("except", ())
    ]
    return pytest.mark.parametrize(("client", "scenario"), cases)


def run_scenario(request: pytest.FixtureRequest, variables: Json) -> None:
    """Run the test's scenario with its client."""
    get_fixture, reference = request.getfixturevalue, Commands()
    reference.client, driver = get_fixture("observer"), get_fixture("running_driver")
    driver.connect(variables["router"])

    def call_gateway(command: Json) -> Json:
        gateway = get_fixture("start_driver")("http")
        gateway.connect(variables["router"])
        return gateway.call(**command)

    ScenarioRun(
        get_fixture("client").removesuffix("_released"),
        driver,
        {"reference": lambda command: reference.respond(copy.deepcopy(command)), "gateway": call_gateway},
        dict(variables),
        lambda: get_fixture("proxy"),
    ).run(get_fixture("scenario"))


@pytest.fixture
def variables(cluster: Cluster, accounts: Accounts, observer: Client, scenario: Json) -> Json:
    promo, empty = map(str, observer.ids_near(uuid.UUID(accounts.shop), 2))
    addresses = {"router": cluster.router} | (
        {"closed_port": free_address()} if "$closed_port" in str(scenario) else {}
    )
    return accounts._asdict() | addresses | {"promo": promo, "empty": empty, "code": next(UNUSED_CODES)}


@for_each_scenario(
    *RELEASED_TOPICS,
    "options",
    "faults",
    "annotations",
    "audits",
    "keys",
    "chains",
    "destinations",
    "conditions",
    "schemes",
    "whole_payments",
    "names",
    "backward_refunds",
)
def test_scenario(request: pytest.FixtureRequest, client: str, scenario: Json, variables: Json) -> None:
    run_scenario(request, variables)


@for_each_scenario("payments", "options", "faults", "backward_refunds", clients=["java_futures"])
def test_scenario_with_futures(request: pytest.FixtureRequest, client: str, scenario: Json, variables: Json) -> None:
    run_scenario(request, variables)


@for_each_scenario(*RELEASED_TOPICS, clients=["go_released", "java_released", "typescript_released"])
def test_a_program_of_the_previous_release_runs_unchanged(
    request: pytest.FixtureRequest, client: str, scenario: Json, variables: Json
) -> None:
    run_scenario(request, variables)


class TestAfterTheEndOfADay:
    """The scenarios that share a cluster whose clock has advanced."""

    @for_each_scenario("days")
    def test_scenario(self, request: pytest.FixtureRequest, client: str, scenario: Json, ended_day: Json) -> None:
        run_scenario(request, ended_day)


class TestAfterARestore:
    """The scenarios that share a cluster that has lost its last transfer."""

    @for_each_scenario("restore")
    def test_scenario(self, request: pytest.FixtureRequest, client: str, scenario: Json, restored: Json) -> None:
        run_scenario(request, restored)


class TestDuringAnOutage:
    """The scenarios that share one outage."""

    @for_each_scenario("outage", clients=[*CLIENTS, "java_futures"])
    def test_scenario(self, request: pytest.FixtureRequest, client: str, scenario: Json, outage: Json) -> None:
        run_scenario(request, outage)


def transfer(debit: str, credit: str, amount: str, **fields: object) -> Json:
    return {"id": str(new_id()), "debit": debit, "credit": credit, "amount": amount, "ledger": "EUR", **fields}


ABOVE_REST = {"outcome": "AMOUNT_EXCEEDS_ORIGINAL"}


def result(request: Json, outcome: str = "POSTED", *, replayed: bool = False) -> Json:
    return {"id": request["id"], "outcome": outcome, "replayed": replayed}


def post(driver: Driver, debit: str, credit: str, amount: str, **fields: object) -> Json:
    """Post a new transfer that must succeed, and return it."""
    payment = transfer(debit, credit, amount, **fields)
    check(driver.call("post", transfer=payment), result(payment))
    return payment


def check_balance(driver: Driver, account: str, posted: str, **fields: str) -> None:
    check(driver.call("balance", account=account), {"balance": {"posted": posted, **fields}})


def test_every_client_derives_the_same_id_from_a_name(driver: Driver, accounts: Accounts, observer: Client) -> None:
    observer.create_account(Account(uuid.UUID(ID_OF_ALICE), "EUR"))
    payment = post(driver, accounts.bank, "name:alice", "1.00")
    check(driver.call("lookup", id=payment["id"]), {"transfer": {"credit": ID_OF_ALICE}})

    # The two spellings differ in Unicode normalization. The name is longer than one block of the hash function.
    composed, decomposed = (f"{name} 注文 🧾/{accounts.bank * 4}" for name in ("Zo\u00eb", "Zoe\u0308"))
    expected = {"id": str(id_of_name(composed))}
    for name, replayed in ((composed, False), (decomposed, True)):
        response = driver.call("post", transfer=transfer(accounts.bank, accounts.shop, "1.00", id=f"name:{name}"))
        check(response, result(expected, replayed=replayed))


def test_every_client_derives_the_same_id_from_a_placement_key(driver: Driver, accounts: Accounts) -> None:
    name = f"savings~{accounts.bank}"
    payment = transfer(accounts.bank, accounts.shop, "1.00", id=f"key:Zoe\u0308~{name}")
    check(driver.call("post", transfer=payment), result({"id": str(id_of_name(name, key="Zo\u00eb"))}))


def list_legs(observer: Client, response: Json) -> list[tuple[str, str]]:
    """Return the credit account and the amount of each transfer that a command has posted."""
    assert {result["outcome"] for result in response.get("results", ())} == {"POSTED"}, response
    stored = observer.transfers([uuid.UUID(result["id"]) for result in response["results"]])
    return [(str(leg.transfer.credit), str(whole_units(leg.moved, 2))) for leg in stored]


def split(debit: str, amount: str, shares: dict[str, str], by: str = "shares", **fields: str) -> Json:
    """Return the fields of a split payment."""
    parts = [{"credit": credit, "share": share} for credit, share in shares.items()]
    return {"id": str(new_id()), "debit": debit, "amount": amount, "ledger": "EUR", "parts": parts, "by": by, **fields}


def test_a_split_payment_is_rounded_the_same_way_in_every_client(
    driver: Driver, accounts: Accounts, observer: Client
) -> None:
    payees = [str(new_id()) for _ in range(3)]
    observer.create_accounts(Account(uuid.UUID(payee), "EUR") for payee in payees).results()
    for vector in SPLITS:
        remainder = {} if vector.remainder_to is None else {"remainder_to": payees[vector.remainder_to]}
        shares = dict(zip(payees, vector.shares, strict=False))
        request = split(accounts.bank, vector.amount, shares, vector.by, **remainder)
        response = driver.call("split", **request)
        if vector.parts is None:
            check(response, {"error": "invalid"})
            continue
        expected = [(payees[index], amount) for index, amount in vector.parts.items()]
        assert list_legs(observer, response) == expected, vector
        order = uuid.UUID(request["id"])
        ids = [order, *(leg_id(order, str(index)) for index in range(1, len(expected)))]
        check(driver.call("split", **request), {"results": [result({"id": str(id)}, replayed=True) for id in ids]})


def test_a_proportional_refund_is_the_same_chain_in_every_client(
    client: str, driver: Driver, accounts: Accounts, observer: Client
) -> None:
    for vector in REFUNDS:
        ids = {name: new_id() for leg in vector.legs for name in leg[:2]}
        observer.create_accounts(Account(id, "EUR") for id in ids.values()).results()
        references = itertools.cycle([f"Bestellung M\u00e4rz {accounts.bank}", new_id(), ""])
        legs = [
            Transfer(ids[debit], ids[credit], Decimal(amount), "EUR", reference=next(references))
            for debit, credit, amount in vector.legs
        ]
        # The gateway calls the server, which takes only the first leg for a chain with several destinations.
        any_leg, refunded = observer.post_chain(legs)[0 if client == "http" else -1].uuid, Decimal(0)
        for amount, expected in vector.refunds:
            id = new_id()
            response = driver.call("refund", id=str(id), leg=str(any_leg), amount=amount, refunded_before=str(refunded))
            if not expected:
                check(response, ABOVE_REST if expected == EXCEEDS_REST and client == "http" else {"error": "invalid"})
                continue
            assert [moved for _, moved in list_legs(observer, response)] == expected, (vector, amount)
            # The Python client's retry is a replay only if every field of every reversal is equal.
            stored = observer.chain(any_leg)
            retry = refund_in_proportion(stored, Decimal(amount), id=id, refunded_before=refunded, scale=2)
            assert {(leg.outcome.name, leg.replayed) for leg in observer.post_chain(retry)} == {("POSTED", True)}
            refunded += Decimal(amount)
        assert {balance.posted for balance in observer.balances(list(ids.values()))} == {0}


def payment_from(source: str, amount: str, destinations: list[Json]) -> Json:
    pay = {"sources": [source], "destinations": destinations}
    return {"id": str(new_id()), "ledger": "EUR", "amount": amount, "pay": pay}


def check_replay(response: Json, payment: Json) -> None:
    """Assert that a chain is the replay of a payment's legs."""
    check(response, {"results": [result(leg, replayed=True) for leg in payment["legs"]]})


def test_the_server_splits_a_payment_as_the_offline_functions_do(
    driver: Driver, accounts: Accounts, observer: Client
) -> None:
    payees = [str(new_id()) for _ in range(3)]
    observer.create_accounts(Account(uuid.UUID(payee), "EUR") for payee in payees).results()
    for vector in SPLITS:
        shares, field = dict(zip(payees, vector.shares, strict=False)), "share" if vector.by == "shares" else "percent"
        remainder = {} if vector.remainder_to is None else {"remainder_to": payees[vector.remainder_to]}
        destinations = [{"account": payee, field: share} for payee, share in shares.items()]
        payment = payment_from(
            accounts.bank, vector.amount, destinations + [{"account": id} for id in remainder.values()]
        )
        response = driver.call("post_payment", payment=payment)
        if vector.parts is None:
            check(response, {"error": "invalid"})
            continue
        legs = [{"credit": payees[index], "amount": amount} for index, amount in vector.parts.items()]
        check(response, result(payment) | {"legs": legs})
        offline = split(accounts.bank, vector.amount, shares, vector.by, id=payment["id"], **remainder)
        check_replay(driver.call("split", **offline), response)


def test_the_server_refunds_a_chain_as_the_offline_functions_do(driver: Driver, observer: Client) -> None:
    for vector in REFUNDS:
        ids = {name: new_id() for leg in vector.legs for name in leg[:2]}
        observer.create_accounts(Account(id, "EUR") for id in ids.values()).results()
        legs = [Transfer(ids[debit], ids[credit], Decimal(amount), "EUR") for debit, credit, amount in vector.legs]
        first_leg, refunded = str(observer.post_chain(legs)[0].uuid), Decimal(0)
        for amount, expected in vector.refunds:
            refund = {"payment": first_leg, "refunded_before": str(refunded)}
            payment = {"id": str(new_id()), "amount": amount, "refund": refund}
            response = driver.call("post_payment", payment=payment)
            if not expected:
                check(response, ABOVE_REST if expected == EXCEEDS_REST else {"error": "invalid"})
                continue
            check(response, result(payment) | {"legs": [{"amount": moved} for moved in expected]})
            retry = driver.call("refund", id=payment["id"], leg=first_leg, amount=amount, refunded_before=str(refunded))
            check_replay(retry, response)
            refunded += Decimal(amount)
        assert {balance.posted for balance in observer.balances(list(ids.values()))} == {0}


@pytest.mark.parametrize(("leading_caps", "leg_count"), [(2, 300), (3, 48)])
def test_a_payment_to_many_destinations_has_the_legs_of_the_server(
    driver: Driver, accounts: Accounts, observer: Client, leading_caps: int, leg_count: int
) -> None:
    """The tranches of 22 debts, each followed by a cap, have 298 legs. Each leading cap adds one."""
    caps = ["1.00"] * leading_caps + ["0.00"] + [None, "1.00"] * 22 + [None]
    ids = observer.ids_near(uuid.UUID(accounts.bank), len(caps))
    observer.create_accounts(Account(id, "EUR") for id in ids).results()
    debts = [id for id, cap in zip(ids[:-1], caps, strict=False) if cap is None]
    observer.post_batch([Transfer(id, uuid.UUID(accounts.bank), 200, "EUR") for id in debts]).results()
    parts = [{"cap": cap} if cap else {"debt": True} for cap in caps[:-1]] + [{}]
    destinations = [{"account": str(id)} | part for id, part in zip(ids, parts, strict=True)]
    payment = payment_from(accounts.bank, f"{leading_caps + 22 * 3 + 5}.00", destinations)

    credits = [{"credit": str(id)} | ({"cap": cap} if cap else {}) for id, cap in zip(ids, caps, strict=True)]
    template = transfer(accounts.bank, accounts.shop, payment["amount"], id=payment["id"])
    posted = driver.call("post_to", destinations=credits, transfer=template)
    check(posted, {"results": [{"outcome": "POSTED", "replayed": False}] * leg_count})
    legs = [{"id": leg["id"]} for leg in posted["results"]]
    check(driver.call("post_payment", payment=payment), result(payment, replayed=True) | {"legs": legs})

    refund = {"id": str(new_id()), "amount": "5.50"}
    reversals = driver.call("refund", **refund, leg=payment["id"], refunded_before="0", backwards=True)
    assert [balance.posted for balance in observer.balances(ids[-3:])] == [0, 50, 0], reversals
    retry = driver.call("post_payment", payment=refund | {"refund": {"payment": payment["id"], "backwards": True}})
    check(retry, result(refund, replayed=True))


def test_searches_and_statements_continue_on_the_next_page(driver: Driver, accounts: Accounts) -> None:
    payments = [transfer(accounts.bank, accounts.alice, "0.01") for _ in range(MORE_THAN_A_PAGE)]
    for batch in (payments[:500], payments[500:]):
        check(driver.call("batch", transfers=batch), {"results": [result(payment) for payment in batch]})
    expected = [{"id": payment["id"]} for payment in payments]
    check(driver.call("search", account=accounts.alice), {"transfers": expected})
    check(driver.call("statement", account=accounts.alice), {"entries": expected})


def test_posts_take_effect_once_while_a_leader_is_killed(driver: Driver, accounts: Accounts, cluster: Cluster) -> None:
    cluster.until_level()
    replicas = cluster.described()
    leader = next(name for name in cluster.replicas_of(0) if replicas[name]["role"] == "leader")
    payments = [transfer(accounts.bank, credit, "1.00") for credit in (accounts.alice, accounts.shop) * 30]
    before, during, after = payments[:20], payments[20:50], payments[50:]
    for payment in before:
        check(driver.call("post", transfer=payment), result(payment))
    for payment in during:
        driver.send("post", transfer=payment)
    cluster.kill(leader)
    try:
        for payment in after:
            driver.send("post", transfer=payment)
        for payment in during + after:
            check(driver.receive(), {"id": payment["id"], "outcome": "POSTED"})
        expected = [result(payment, replayed=True) for payment in payments]
        check(driver.call("batch", transfers=payments), {"results": expected})
        check_balance(driver, accounts.bank, "-60.00")
        check_balance(driver, accounts.shop, "30.00")
    finally:
        cluster.start(leader)
        cluster.until_level()


def test_metadata_above_its_limits_is_rejected(driver: Driver, accounts: Accounts) -> None:
    for mistake in ({"order": "x" * 501}, {str(number): "" for number in range(21)}):
        payment = transfer(accounts.bank, accounts.shop, "1.00", metadata=mistake)
        check(driver.call("post", transfer=payment), {"error": "invalid"})
