"""Tests the parts of the Go and Java clients that the conformance scenarios leave out, against a real router."""

import asyncio
import time
from functools import partial
from pathlib import Path
from uuid import UUID

import msgspec
import pytest

from postingengine import Account, AccountFlag, AsyncClient, Transfer, id_of_name
from tests.conformance.driver import CALL_TIMEOUT_MS, Driver, Json
from tests.support.clients.builds import build_go, java_command, run_tool
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.ports import free_address
from tests.support.security.owned_cluster import FEES, FOREIGN, grant_tenant, make_id, owned_cluster, pay
from tests.support.security.secure_cluster import secured, shop
from tests.support.security.tokens import token, write_keys

pytestmark = pytest.mark.long


async def call(driver: Driver, op: str, **fields: object) -> Json:
    """Run a command on another thread, because the cluster runs on this event loop."""
    return await asyncio.to_thread(partial(driver.call, op, **fields))


async def test_go_and_java_checkout_examples_charge_only_once_when_run_twice(language: str, tmp_path: Path) -> None:
    command = [str(build_go() / "checkout")] if language == "go" else java_command("Checkout")
    config = two_groups(tmp_path)
    bank, alice, seller = (id_of_name(f"{language}-{name}") for name in ("bank", "alice", "shop"))
    async with running(config), AsyncClient(config.routers[0].grpc, timeout_s=CALL_TIMEOUT_MS / 1000) as client:
        limited = Account(alice, "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
        await client.create_accounts([Account(bank, "EUR"), limited, Account(seller, "EUR")])
        await client.post(bank, alice, 10_000, ledger="EUR")
        for _ in range(2):
            output = await asyncio.to_thread(run_tool, [*command, config.routers[0].grpc], tmp_path, {})
            assert output == "the shop has 24.90\n"
        balance = await client.balance(alice)
        assert (balance.posted, balance.available) == (7510, 7510)


async def test_go_and_java_clients_round_trip_descriptions_account_names_and_search_filters(
    driver: Driver, tmp_path: Path
) -> None:
    config, names = two_groups(tmp_path), ["Sellers:Ann", "Sellers:Zo\u00eb"]
    debit, credit = (id_of_name(name) for name in names)
    async with running(config), AsyncClient(config.routers[0].grpc, timeout_s=CALL_TIMEOUT_MS / 1000) as client:
        await call(driver, "connect", servers=[config.routers[0].grpc], timeout_ms=CALL_TIMEOUT_MS)
        for name in ("Sellers:Ann", "Sellers:Zoe\u0308", "Buyers:Bob"):
            assert (await call(driver, "create_account", name=name, ledger="USD"))["class"] == "success"
        accounts = (await call(driver, "find_accounts", name="Sellers:*", ledger="USD"))["accounts"]
        fields = {"ledger": "USD", "posted": "0.00", "description": "", "metadata": {}}
        fields |= {"debit_block": "", "credit_block": "", "balance_max": None, "redacted": False, "owner": ""}
        assert accounts == [{"id": str(id_of_name(name)), "name": name, **fields} for name in names]

        texts = {"code": 65535, "reference": "invoice 17", "description": "Miete M\u00e4rz"}
        shared = {"debit": str(debit), "credit": str(credit), "ledger": "USD", **texts}
        payment = {"id": str(id_of_name("payment")), "amount": "12.50", **shared}
        assert (await call(driver, "post", transfer=payment))["class"] == "success"
        retry = await client.post(debit, credit, 1250, ledger="USD", id=id_of_name("payment"), **texts)
        assert (retry.posted, retry.replayed) == (True, True)
        (event,) = (await call(driver, "events", account=str(debit), count=1))["events"]
        assert event.items() >= payment.items()

        hold = {"id": str(id_of_name("hold")), "expires_after_ms": 3_600_000, **shared}
        await call(driver, "reserve", transfer=hold | {"amount": "20.00"})
        search = {"account": str(debit), "ledger": "USD", "amount_min": "12.51"}
        (stored,) = (await call(driver, "search", **search))["transfers"]
        assert stored.items() >= hold.items()

        refused = await client.post_transfer(Transfer(debit, credit, 5, 99))
        stored = (await call(driver, "lookup", id=str(refused.uuid)))["transfer"]
        assert (stored["outcome"], stored["ledger"]) == ("LEDGER_UNKNOWN", "")
        missing = payment | {"id": str(id_of_name("never posted"))}
        assert (await call(driver, "reverse", id=str(id_of_name("refund")), original=missing))["class"] == "not_found"


async def test_go_and_java_clients_authenticate_with_a_certificate_or_a_token(driver: Driver, tmp_path: Path) -> None:
    plain = two_groups(tmp_path)
    router = msgspec.structs.replace(plain.routers[0], tokens=free_address())
    config = secured(msgspec.structs.replace(plain, routers=(router,)), tmp_path)
    write_keys(Path(config.security.folder))
    ca, cert, key = (str(tmp_path / "certificates" / name) for name in ("ca.pem", "client-shop.pem", "client-shop.key"))
    payment = {"id": "name:payment", "debit": "name:bank", "credit": "name:shop", "amount": "1", "ledger": "EUR"}

    async def create_account(server: str, name: str, timeout_ms: int = CALL_TIMEOUT_MS, **settings: str) -> str:
        connection = await call(driver, "connect", servers=[server], timeout_ms=timeout_ms, **settings)
        return (connection or await call(driver, "create_account", name=name, ledger="EUR"))["class"]

    async with running(config, shop(config).credentials):
        assert await create_account(router.grpc, "bank", ca=ca, cert=cert, key=key) == "success"
        assert await create_account(router.tokens, "shop", ca=ca, token=token()) == "success"
        assert (await call(driver, "post", transfer=payment))["class"] == "success"
        assert len((await call(driver, "events", account="name:shop", count=1))["events"]) == 1
        assert await create_account(router.tokens, "a", ca=ca, token=token(exp=time.time() - 3600)) == "not_allowed"
        assert await create_account(router.tokens, "b", token=token()) == "invalid_request"
        # The caller's own certificate is not the authority of the router's certificate.
        assert await create_account(router.tokens, "c", 1000, ca=cert, token=token()) == "unavailable"


async def test_go_and_java_clients_serve_a_tenant(driver: Driver, tmp_path: Path) -> None:
    ca, cert, key = (
        str(tmp_path / "certificates" / name) for name in ("ca.pem", "client-north.pem", "client-north.key")
    )
    wallet, fees, foreign = str(id_of_name("wallet")), str(UUID(bytes=FEES)), str(UUID(bytes=FOREIGN.account))
    deposit, fee = (
        make_id("deposit"),
        {"id": "name:fee", "debit": wallet, "credit": fees, "amount": "1", "ledger": "EUR"},
    )
    async with owned_cluster(tmp_path) as cluster:
        await grant_tenant(cluster, "north", "north")
        send = partial(call, driver)
        await send("connect", servers=[cluster.node.address], timeout_ms=CALL_TIMEOUT_MS, ca=ca, cert=cert, key=key)
        account = {"id": wallet, "ledger": "EUR", "owner": "north"}
        assert (await send("create_account", **account))["class"] == "not_allowed"
        assert (await send("create_account", **account, no_overdraft=True))["class"] == "success"
        await cluster.post(pay(deposit, FEES, id_of_name("wallet").bytes, 500))
        assert (await send("post", transfer=fee))["class"] == "success"
        assert (await send("post", transfer=fee | {"id": "name:theft", "debit": foreign}))["class"] == "not_allowed"
        assert (await send("lookup", id=str(UUID(bytes=FOREIGN.payment))))["class"] == "not_allowed"
        for number, is_frozen in enumerate((True, False)):
            update = await send("update_account", id=f"name:update-{number}", account=wallet, frozen=is_frozen)
            assert update["class"] == "success"
        assert [item["id"] for item in (await send("find_accounts"))["accounts"]] == [wallet]
        expected = {str(UUID(bytes=deposit)), str(id_of_name("fee"))}
        assert {item["id"] for item in (await send("search"))["transfers"]} == expected
        events = (await send("events", owners=[], count=2, subscription="payments"))["events"]
        assert {event["id"] for event in events} == expected
