"""Tests that a tenant cannot undo what the bank or another tenant has set: controls, annotations and reservations."""

from functools import partial

import pytest
import pytest_asyncio

from engine.access import managed_accounts
from postingengine import (
    NO_LIMIT,
    Account,
    AccountFlag,
    AccountUpdate,
    AnnotationChange,
    AnnotationOutcome,
    AsyncClient,
    EventKind,
    Fault,
    Limits,
    NotAllowed,
    new_id,
)
from postingengine.v1 import admin_service_pb2 as admin
from router.posting import pipeline
from tests.support.security.owned_cluster import (
    FEES,
    FOREIGN,
    connect,
    grant_tenant,
    open_client,
    owned_cluster,
    pay,
    run_command,
)

pytestmark = pytest.mark.asyncio(loop_scope="module")

LIMITED = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with owned_cluster(tmp_path_factory.mktemp("tenants")) as running_cluster:
        for caller in ("north", "north-2", "south"):
            await grant_tenant(running_cluster, caller, caller.removesuffix("-2"))
        yield running_cluster


def client_fixture(caller):
    @pytest_asyncio.fixture(scope="module", loop_scope="module")
    async def fixture(cluster):
        async with open_client(cluster, AsyncClient, caller) as client:
            yield client

    return fixture


bank, north, colleague, south = map(client_fixture, ("operator", "north", "north-2", "south"))


async def open_wallet(client, owner="north", **fields):
    result = await client.create_account(Account(new_id(), "EUR", flags=LIMITED, owner=owner, **fields))
    assert result.posted
    return result.id


async def change(client, account, **fields):
    """Return whether an update of the account's current version is allowed. An allowed update must take effect."""
    try:
        assert (await client.update_account((await client.account(account)).changed(**fields))).posted
    except NotAllowed:
        return False
    return True


@pytest.mark.parametrize(
    "fields",
    [{}, {"flags": AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS}, {"flags": LIMITED, "overdraft_limit": 1}],
)
async def test_a_tenant_cannot_open_an_account_that_can_go_negative(north, fields):
    with pytest.raises(NotAllowed, match="can go negative"):
        await north.create_account(Account(new_id(), "EUR", owner="north", **fields))


@pytest.mark.parametrize(
    ("strict", "relaxed"),
    [
        ({"frozen": True}, {"frozen": False}),
        ({"frozen": True}, {"closed": True}),
        ({"debit_block": "sanctions"}, {"debit_block": ""}),
        ({"debit_block": "sanctions"}, {"debit_block": "lost card"}),
        ({"credit_block": "sanctions"}, {"credit_block": ""}),
        ({"credit_block": "sanctions"}, {"closed": True, "redact": True}),
        ({"balance_max": 100}, {"balance_max": 101}),
        ({"debit_limits": Limits(day_max=100)}, {"debit_limits": Limits(day_max=NO_LIMIT)}),
        ({"credit_limits": Limits(payment_max=100)}, {"credit_limits": Limits(payment_max=10**30 + 1)}),
        ({"debit_limits": Limits(month_max=100)}, {"limits_time_zone": "Asia/Tokyo"}),
    ],
)
async def test_a_tenant_relaxes_its_own_control_but_not_the_same_control_of_the_bank(
    bank, north, colleague, strict, relaxed
):
    own, taken_over = await open_wallet(north), await open_wallet(north)
    assert await change(north, own, **strict) and await change(colleague, own, **relaxed)
    assert await change(north, taken_over, **strict) and await change(bank, taken_over, **strict)
    assert await change(north, taken_over, name="renamed", **strict)
    assert not await change(north, taken_over, **relaxed)
    assert await change(bank, taken_over, **relaxed)


async def test_a_tenant_moves_a_limit_freely_below_the_banks_bound(bank, north, monkeypatch):
    monkeypatch.setattr(managed_accounts, "FIRST_PAGE_CHANGES", 1)
    wallet = await open_wallet(bank, overdraft_limit=50, debit_limits=Limits(day_max=1000))
    for day_max, overdraft, is_allowed in ((200, 0, True), (1000, 50, True), (1001, 50, False), (1000, 51, False)):
        fields = {"debit_limits": Limits(day_max=day_max), "overdraft_limit": overdraft}
        assert await change(north, wallet, **fields) == is_allowed
    assert not await change(north, await open_wallet(north), overdraft_limit=1)


async def test_an_update_cannot_wait_for_a_later_version_and_its_retry_keeps_its_outcome(bank, north):
    wallet = await open_wallet(north)
    rename = (await north.account(wallet)).changed(name="first")
    with pytest.raises(Fault, match="expected_version"):
        await north.update_account(type(rename)(wallet, "EUR", rename.expected_version + 1))
    assert (await north.update_account(rename)).posted and await change(bank, wallet, frozen=True)
    assert (await north.update_account(rename)).replayed


async def test_manage_for_all_accounts_has_the_same_bounds(cluster, bank):
    await run_command(cluster, "operator", "roles", "grant", "client/mixed", "manage", "read", "--ledger", "EUR")
    async with open_client(cluster, AsyncClient, "mixed") as desk:
        wallet = await open_wallet(desk, owner="")
        assert await change(desk, wallet, frozen=True) and await change(desk, wallet, frozen=False)
        assert await change(bank, wallet, frozen=True) and not await change(desk, wallet, frozen=False)


async def test_a_taken_account_id_is_reported_without_advice_to_grant_a_role(north):
    with pytest.raises(NotAllowed, match="this id is taken") as error:
        await north.create_account(Account(FOREIGN.account, "EUR", flags=LIMITED, owner="north"))
    assert "grant" not in str(error.value)


async def post_between(bank, payer="north", payee="south"):
    accounts = await open_wallet(bank, payer, overdraft_limit=9), await open_wallet(bank, payee)
    return (await bank.post(*accounts, 1, ledger="EUR", description="Books for Dana Roe")).id


async def test_an_annotation_belongs_to_the_side_that_set_it(bank, north, colleague, south):
    payment = await post_between(bank)
    await bank.annotate(payment, {"fraud": "suspected"})
    await north.annotate(payment, {"dispute": "open"})
    for client, key in ((north, "fraud"), (south, "fraud"), (south, "dispute")):
        for fields in ({"set": {key: "no"}}, {"remove": [key]}, {"redact": True}):
            with pytest.raises(NotAllowed):
                await client.annotate_transfers([AnnotationChange(payment, **fields)])
    assert (await colleague.annotate(payment, {"dispute": "won"})).applied
    assert (await south.transfers([payment]))[0].annotations == {"fraud": "suspected", "dispute": "won"}
    assert (await bank.annotate(payment, {"dispute": "closed"})).applied
    with pytest.raises(NotAllowed):
        await north.annotate(payment, {"dispute": "open"})


async def test_a_tenant_cannot_use_up_the_room_for_annotations(bank, north, south):
    payment = await post_between(bank)
    assert (await north.annotate(payment, {f"key{number}": "x" for number in range(20)})).applied
    assert (await north.annotate(payment, {"more": "x"})).outcome is AnnotationOutcome.TOO_LARGE
    assert (await bank.annotate(payment, {"fraud": "yes"})).applied and (
        await south.annotate(payment, {"a": "b"})
    ).applied


async def test_a_tenants_redaction_neither_removes_nor_prevents_the_banks_marks(bank, north):
    payment = await post_between(bank, payee="north")
    await north.annotate(payment, {"phone": "555"})
    await bank.annotate(payment, {"fraud": "suspected"})
    with pytest.raises(NotAllowed):
        await north.redact_transfer(payment)
    await bank.annotate(payment, remove=["fraud"])
    assert (await north.redact_transfer(payment)).applied
    assert (await north.annotate(payment, {"a": "b"})).outcome is AnnotationOutcome.TRANSFER_REDACTED
    assert (await bank.annotate(payment, {"fraud": "confirmed"})).applied
    (stored,) = [stored async for stored in bank.find_transfers(annotations={"fraud": "confirmed"})]
    assert (stored.transfer.id, stored.redacted, stored.transfer.description) == (payment, True, "")
    async for event in bank.events(0, accounts=[stored.transfer.debit], kinds=[EventKind.ANNOTATE]):
        assert dict(event.annotation.set) == ({"fraud": "confirmed"} if event.annotation.version == 5 else {})
        if event.annotation.version == 5:
            break
    assert (await bank.redact_transfer(payment)).applied and (await north.redact_transfer(payment)).applied
    assert (await bank.annotate(payment, {"a": "b"})).outcome is AnnotationOutcome.TRANSFER_REDACTED


async def test_a_pair_from_before_the_upgrade_can_be_changed_by_its_caller(bank, north, south, monkeypatch):
    async def keep_plain(_sealer, changes, *_):
        return list(changes)

    payment = await post_between(bank)
    with monkeypatch.context() as patches:
        patches.setattr("engine.service.annotations.sealer.AnnotationSealer.seal", keep_plain)
        await north.annotate(payment, {"dispute": "open"})
    with pytest.raises(NotAllowed):
        await south.annotate(payment, {"dispute": "rejected"})
    assert (await north.annotate(payment, {"dispute": "won"})).applied


async def end_reservation(cluster, placer, caller, wallet, kind, amount):
    """Return whether `caller` may end a reservation of 10 that `placer` has made for the bank's fee account."""
    reservation = pay(new_id().bytes, wallet, FEES, 10, "RESERVE")
    ending = pay(new_id().bytes, wallet, FEES, amount, kind, followed=reservation.id)
    own_transfer = pay(new_id().bytes, wallet, FEES)
    async with connect(cluster, placer) as first, connect(cluster, caller) as second:
        assert (await first.post(reservation))[0].outcome == 1
        result, _ = await second.post(ending, own_transfer)
    assert result.outcome == 1 or "another side has placed it" in result.fault.message
    return result.outcome == 1


@pytest.mark.parametrize("knows_callers", [True, False], ids=["by the group's callers", "by the history"])
async def test_only_the_side_that_placed_a_reservation_ends_it(cluster, bank, knows_callers, monkeypatch):
    async def read_no_callers(_directory, _fan_out, transfers, _deadline_s):
        return [()] * len(transfers)

    if not knows_callers:
        monkeypatch.setattr(pipeline, "read_possible_callers", read_no_callers)
    for wallet in (new_id().bytes for _ in range(3)):
        await bank.create_account(Account(wallet, "EUR", owner="north"))
        for kind, amount in (("RELEASE", 0), ("COMMIT", 1), ("COMMIT", 10), ("ADJUST", 1)):
            assert not await end_reservation(cluster, "operator", "north", wallet, kind, amount)
            assert await end_reservation(cluster, "north-2", "north", wallet, kind, amount)
        assert await end_reservation(cluster, "north", "operator", wallet, "RELEASE", 0)


async def test_a_reservation_that_either_side_may_have_placed_can_only_be_committed_in_full(cluster, bank, monkeypatch):
    async def read_both(_directory, _fan_out, transfers, _deadline_s):
        prefix = f"spiffe://{cluster.config.cluster_id}/client/"
        return [[prefix + name for name in names]] * len(transfers)

    monkeypatch.setattr(pipeline, "read_possible_callers", read_both)
    end = partial(end_reservation, cluster, "north", "north", await open_wallet(bank, overdraft_limit=99))
    names = "north", "operator"
    assert [await end("RELEASE", 0), await end("COMMIT", 9), await end("COMMIT", 10)] == [False, False, True]
    names = "north", "south"
    assert await end("RELEASE", 0)


async def test_partial_update_of_a_tenant_keeps_the_banks_freeze_and_overdraft(bank, north):
    wallet = await open_wallet(north)
    assert await change(bank, wallet, frozen=True, overdraft_limit=50)
    before = await north.account(wallet)
    for relaxed in ({"overdraft_limit": 51}, {"frozen": False}):
        with pytest.raises(NotAllowed):
            await north.update_account(AccountUpdate(wallet, 1, before.version, **relaxed))
    assert (await north.update_account(AccountUpdate(wallet, 1, before.version, name="renamed"))).posted
    after = await north.account(wallet)
    assert (after.name, after.flags, after.overdraft_limit) == ("renamed", before.flags, 50)


async def test_roles_refuses_accounts_and_fails_if_a_revocation_misses_the_grant_for_an_owner(cluster):
    roles = partial(run_command, cluster, "operator", "roles")
    assert "warning" not in await roles("grant", "client/new", "post", "manage", "--owner", "east")
    assert "role manage instead" in await roles("grant", "client/new", "accounts", "--owner", "east", exit_code=1)
    assert "client/new can lift" not in await roles("list")
    await roles("grant", "client/new", "accounts", "--owner", "east", "--as-bank")
    assert "client/cards, client/new can lift" in await roles("list")
    for options in ((), ("--owner", "west"), ("--ledger", "EUR")):
        assert "only --owner east" in await roles("revoke", "client/new", "post", *options, exit_code=1)
    await roles("grant", "client/new", "post")
    assert "keeps the role post for owner east" in await roles("revoke", "client/new", "post")
    await roles("revoke", "client/new", "post", "--owner", "east")


@pytest.mark.long
async def test_a_cluster_holds_the_grants_of_ten_thousand_tenants(cluster, north):
    prefix = f"spiffe://{cluster.config.cluster_id}/client/tenant-"
    for first in range(0, 10_000, 800):
        grants = [
            admin.OwnerGrant(name=f"{prefix}{number}", role=role, owner=f"tenant-{number}")
            for number in range(first, min(first + 800, 10_000))
            for role in ("read", "post", "manage", "annotate", "force")
        ]
        request = admin.ChangeRolesRequest(grant_for_owners=grants, only_named_callers=True)
        response = await cluster.node.admin.ChangeRoles(request)
        assert len(response.owner_grants) == len(grants) and not response.unreachable
    assert response.grant_count > 50_000
    await run_command(cluster, "operator", "roles", "grant", "client/north", "manage", "--owner", "tenant-9999")
    await open_wallet(north, "tenant-9999")
    assert "manage for owner tenant-4321" in await run_command(cluster, "operator", "roles", "list")
