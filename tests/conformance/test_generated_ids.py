"""Tests that the clients derive and generate ids whose claim group is the debit account's group."""

import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

import grpc
import pytest

from engine.core.placement import compute_account_slot
from postingengine import Account, id_of_name, new_id
from postingengine.common.wire import CLAIM_ROUTES_KEY, PLACEMENT_KEYS_KEY
from postingengine.testing import Engine
from tests.conformance.driver import Driver
from tests.conformance.vectors import KEYED_IDS, PLACEMENTS, PlacementVector
from tests.support.ports import free_address

pytestmark = [pytest.mark.long, pytest.mark.parametrize("client", ["go", "java", "python", "typescript"])]

GROUPS: Final = 8
IDS_PER_ACCOUNT: Final = 20
WARM_UP_ATTEMPTS_MAX: Final = 10
ENTRIES: Final = " ".join(
    f"{group}/{256 * group}-{256 * group + 255},{2048 + 256 * group}-{2303 + 256 * group}/" for group in range(GROUPS)
)
"""The header's entries for groups that each own two ranges of 256 slots."""


@contextmanager
def announce(headers: dict[str, str] | None) -> Iterator[tuple[str, list[None]]]:
    """Serve empty posting streams with these headers, or deny them. Yield the address and one item per stream."""
    streams: list[None] = []

    def serve(_: object, context: grpc.ServicerContext) -> Iterator[bytes]:
        streams.append(None)
        if headers is None:
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "the caller may not post")
        context.send_initial_metadata(tuple(headers.items()))
        return iter(())

    methods = {"StreamTransfers": grpc.stream_stream_rpc_method_handler(serve)}
    handler = grpc.method_handlers_generic_handler("postingengine.v1.PostingService", methods)
    server, address = grpc.server(ThreadPoolExecutor(2), handlers=[handler]), free_address()
    server.add_insecure_port(address)
    server.start()
    try:
        yield address, streams
    finally:
        server.stop(None).wait()


def generate_ids(driver: Driver, account: uuid.UUID) -> list[uuid.UUID]:
    ids = list(map(uuid.UUID, driver.call("new_ids_for", account=str(account), count=IDS_PER_ACCOUNT)["ids"]))
    assert (len(set(ids)), {id.version for id in ids}) == (IDS_PER_ACCOUNT, {7})
    return ids


@pytest.fixture(autouse=True)
def warm_up(running_driver: Driver) -> None:
    """Load the driver's network code, which on a busy machine takes longer than a client waits for a placement."""
    for _ in range(WARM_UP_ATTEMPTS_MAX):
        with announce({}) as (address, streams):
            running_driver.connect(address)
            generate_ids(running_driver, new_id())
            if streams:
                return


@pytest.mark.parametrize("vector", PLACEMENTS, ids=lambda vector: f"hash_{vector.hash_version}")
def test_generated_ids_hash_to_the_group_of_the_account(running_driver: Driver, vector: PlacementVector) -> None:
    headers = {CLAIM_ROUTES_KEY: f"cluster 1 {vector.seed} {min(vector.hash_version, 2)} {ENTRIES}"}
    with announce(headers | ({PLACEMENT_KEYS_KEY: "1"} if vector.hash_version == 3 else {})) as (address, streams):
        running_driver.connect(address)
        for account, slot in vector.slots.items():
            ids = [uuid.UUID(account), *generate_ids(running_driver, uuid.UUID(account))]
            slots = [compute_account_slot(id.bytes, vector.seed, vector.hash_version) for id in ids]
            assert slots[0] == slot
            assert {other // 256 % GROUPS for other in slots} == {slot // 256 % GROUPS}
    assert len(streams) == 1


@pytest.mark.parametrize(
    "headers",
    [
        None,
        {},
        {CLAIM_ROUTES_KEY: f"cluster 1 7 99 {ENTRIES}"},
        {CLAIM_ROUTES_KEY: "cluster 1 7 2 0/9-5000,x/ 1"},
    ],
    ids=["denied", "no_claims", "newer_hash", "malformed"],
)
def test_ids_are_generated_without_a_usable_placement(running_driver: Driver, headers: dict[str, str] | None) -> None:
    with announce(headers) as (address, streams):
        running_driver.connect(address)
        generate_ids(running_driver, new_id())
    assert len(streams) == 1


def test_generated_ids_have_the_key_of_the_account_if_the_placement_is_unknown(running_driver: Driver) -> None:
    account = id_of_name("savings", key="alice")
    with announce(None) as (address, _):
        running_driver.connect(address)
        ids = running_driver.call("new_ids_for", account=str(account), count=IDS_PER_ACCOUNT)["ids"]
    assert len(set(ids)) == IDS_PER_ACCOUNT
    assert {uuid.UUID(id).bytes[4:9] for id in ids} == {account.bytes[4:9]}


def test_a_client_warns_once_if_it_can_generate_only_ordinary_ids(running_driver: Driver) -> None:
    warnings_before = running_driver.read_log().count("returns ordinary ids")
    with announce(None) as (address, _):
        running_driver.connect(address)
        generate_ids(running_driver, new_id())
        generate_ids(running_driver, new_id())
    assert running_driver.read_log().count("returns ordinary ids") == warnings_before + 1


def test_every_client_derives_the_same_keyed_ids(running_driver: Driver) -> None:
    for vector in KEYED_IDS:
        response = running_driver.call("id_for", id=vector.parent, text=vector.label)
        assert (response.get("id"), response.get("error")) == (vector.id, None if vector.id else "invalid")


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with Engine(groups=2) as engine:
        yield engine


def test_a_real_router_announces_the_placement_for_generated_ids(running_driver: Driver, engine: Engine) -> None:
    """An account that is created with an id shows the group to which that id hashes."""
    running_driver.connect(engine.address)
    for debit in (new_id(), id_of_name("savings", key="customer:7")):
        ids = [debit, *generate_ids(running_driver, debit)]
        with engine.client(timeout_s=60) as client:
            results = client.create_accounts(Account(id, "EUR") for id in ids).results()
        assert len({result.group for result in results}) == 1
