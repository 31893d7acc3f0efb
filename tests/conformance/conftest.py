"""The cluster that all scenarios share, and the driver of each client."""

import importlib
import os
import pkgutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import timedelta
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from postingengine import Account, Client, EventKind, Transfer, Unavailable, new_id
from postingengine.testing import Engine
from tests.conformance import drivers
from tests.conformance.driver import CALL_TIMEOUT_MS, Driver, Json
from tests.conformance.proxy import LossyProxy
from tests.support.processes.cluster import Cluster, run

CLIENTS: Final = [module.name for module in pkgutil.iter_modules(drivers.__path__) if module.ispkg]


class Accounts(NamedTuple):
    """The ids of a scenario's own accounts. Only `alice` has a balance limit, and only `shop` is in group 1."""

    bank: str
    alice: str
    shop: str


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with closing(Cluster(tmp_path_factory.mktemp("conformance") / "cluster", groups=2, replicas=3)) as cluster:
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()
        yield cluster


@pytest.fixture(scope="module")
def observer(cluster: Cluster) -> Iterator[Client]:
    """A client of the test's own, for checks that must not depend on the client under test."""
    with Client(cluster.router, timeout_s=CALL_TIMEOUT_MS / 1000) as client:
        yield client


@pytest.fixture(scope="module")
def account_in_group(observer: Client) -> dict[int, bytes]:
    """The id of an existing account for each group."""
    results = observer.create_accounts(Account(number, "EUR") for number in range(1, 33)).results()
    return {result.group: result.id for result in results}


@pytest.fixture(scope="module")
def start_driver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Driver]]:
    """A function that starts a client's driver once. A name such as `java_futures` selects a variant."""
    with ExitStack() as stack:

        @cache
        def start(name: str) -> Driver:
            folder, (language, _, variant) = tmp_path_factory.mktemp(name), name.partition("_")
            module = importlib.import_module(f"{drivers.__name__}.{language}")
            if variant != "released":
                command = [*module.build(folder), *filter(None, [variant])]
            elif checkout := os.environ.get("PREVIOUS_RELEASE"):
                command = module.build_released(folder, Path(checkout))
            else:
                pytest.skip("PREVIOUS_RELEASE names no checkout")
            return stack.enter_context(closing(Driver(command, folder / "driver.log")))

        yield start


@pytest.fixture(params=CLIENTS)
def client(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def running_driver(client: str, start_driver: Callable[[str], Driver]) -> Driver:
    driver = start_driver(client)
    while driver.pending:  # A failed scenario may have left responses behind.
        driver.receive()
    return driver


@pytest.fixture
def driver(running_driver: Driver, cluster: Cluster) -> Driver:
    """The driver of the client under test, connected to the router."""
    running_driver.connect(cluster.router)
    return running_driver


@pytest.fixture
def accounts(driver: Driver, observer: Client, account_in_group: dict[int, bytes]) -> Accounts:
    """New, empty accounts that the client under test has created."""
    ids = [*observer.ids_near(account_in_group[0], 2), *observer.ids_near(account_in_group[1], 1)]
    accounts = Accounts(*map(str, ids))
    for id in accounts:
        result = driver.call("create_account", id=id, ledger="EUR", no_overdraft=id == accounts.alice)
        assert result.get("outcome") == "ACCOUNT_CREATED", result
    return accounts


@pytest.fixture
def proxy(cluster: Cluster) -> Iterator[LossyProxy]:
    with closing(LossyProxy(cluster.router)) as proxy:
        yield proxy


@pytest.fixture(scope="class")
def outage(cluster: Cluster, observer: Client, account_in_group: dict[int, bytes]) -> Iterator[Json]:
    """The variables of `outage.yml`, while group 1 is down."""
    bank, alice, fees = ids = observer.ids_near(account_in_group[0], 3)
    observer.create_accounts(Account(id, "EUR") for id in ids).results()
    assert run("split", str(fees), "--server", cluster.router).returncode == 0
    assert observer.post(bank, fees, 100, ledger="EUR").posted
    cluster.kill(*cluster.replicas_of(1))
    # A payment that starts before the router knows of the outage could leave its other account in doubt.
    with Client(cluster.router, timeout_s=CALL_TIMEOUT_MS / 1000, fail_fast=True) as probe, pytest.raises(Unavailable):
        probe.balance(account_in_group[1])
    accounts = {"bank": bank, "alice": alice, "fees": fees, "shop": account_in_group[1]}
    yield {"router": cluster.router} | {name: str(id) for name, id in accounts.items()}
    cluster.start(*cluster.replicas_of(1))
    cluster.until_level()


@pytest.fixture(scope="class")
def restored(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Json]:
    """The variables of `restore.yml`. The restored cluster has a transfer from the backup, and one of its own."""
    folder, bank, shop = tmp_path_factory.mktemp("restore"), new_id(), new_id()

    def post_and_list_ids(cluster: Cluster, count: int) -> list[str]:
        """Post a transfer, and return the ids of the shop's events followed by those of its entries."""
        with Client(cluster.router, timeout_s=CALL_TIMEOUT_MS / 1000) as client:
            client.create_accounts([Account(bank, "EUR"), Account(shop, "EUR")]).results()
            assert client.post(bank, shop, 100, ledger="EUR").posted
            ids = []
            for entries in (False, True):
                with closing(client.events(0, accounts=[shop], kinds=[EventKind.POST], entries=entries)) as events:
                    ids += [event.event_id for event in islice(events, count)]
            return ids

    with closing(Cluster(folder / "first", replicas=1)) as first:
        first.start(*first.nodes, *first.routers)
        first.until_level()
        old_event, old_entry = post_and_list_ids(first, 1)
        assert run("backup", str(folder / "archive"), "--folder", str(first.folder)).returncode == 0
        earlier_ids = post_and_list_ids(first, 2)
    assert run("restore", str(folder / "archive"), "--to", str(folder / "second"), "--replicas", "1").returncode == 0
    with closing(Cluster.of(folder / "second")) as second:
        second.start(*second.nodes, *second.routers)
        second.until_level()
        _, new_event, _, new_entry = post_and_list_ids(second, 2)
        assert not {new_event, new_entry} & set(earlier_ids)
        ids = {"old_event": old_event, "old_entry": old_entry, "new_event": new_event, "new_entry": new_entry}
        yield {"router": second.router, "shop": str(shop)} | ids


@pytest.fixture(scope="class")
def ended_day() -> Iterator[Json]:
    """The variables of `days.yml`."""
    with Engine(groups=2, test_clock=True) as engine, engine.client(timeout_s=CALL_TIMEOUT_MS / 1000) as client:
        client.create_accounts(
            Account(number, "EUR", code=min(number, 2), metadata={"region": "north"} if number > 7 else {})
            for number in range(1, 18)
        ).results()
        client.post_batch([Transfer(1, number, 100, "EUR") for number in range(2, 18)]).results()
        date = client.days().next.date
        engine.advance_time(timedelta(days=7))
        yield {"router": engine.address, "date": date}
