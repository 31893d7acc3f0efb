"""The cluster that all scenarios share, and the driver of each client."""

import importlib
import pkgutil
from collections.abc import Iterator
from contextlib import closing
from typing import Final, NamedTuple

import pytest

from postingengine import Account, Client
from tests.conformance import drivers
from tests.conformance.driver import CALL_TIMEOUT_MS, Driver
from tests.conformance.proxy import LossyProxy
from tests.support.processes.cluster import Cluster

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


@pytest.fixture(scope="module", params=CLIENTS)
def running_driver(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Driver]:
    folder = tmp_path_factory.mktemp(request.param)
    command = importlib.import_module(f"{drivers.__name__}.{request.param}").build(folder)
    with closing(Driver(command, folder / "driver.log")) as driver:
        yield driver


@pytest.fixture
def driver(running_driver: Driver, cluster: Cluster) -> Driver:
    """The driver of the client under test, connected to the router."""
    while running_driver.pending:  # A failed scenario may have left responses behind.
        running_driver.receive()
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
