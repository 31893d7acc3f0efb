"""Measures clusters on simulated cloud disks, in three zones and in three regions. Run `python -m bench.regions`.

Syncs and the traffic between servers are delayed as in `posting-engine chaos`. A caller's connection is not delayed, so
each caller uses only the router of its own region. Every figure is printed as one line of JSON.
"""

import json
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import click
import msgspec

from bench.cluster import measure_median_s, working_folder
from bench.harness.flows.client_ledger import ClientConnector
from bench.harness.flows.engine_system import EngineSystem
from bench.harness.flows.mix import parse_mix
from bench.harness.flows.session import Load, Session
from bench.harness.flows.wallet import HISTORY_DEFAULT, Wallet
from chaos.commands.simulated_hosts import simulate_hosts
from chaos.fault_injection.delays import DelayTable
from engine.config import ClusterConfig, load_config
from operations.common.cluster_file import DEFAULT_LEDGERS, FILE_NAME, ClusterShape, load_or_create_config
from operations.common.target import ClusterTarget
from operations.local_cluster.up_process import UpProcess
from postingengine import Account, Consistency, id_of_name
from postingengine.v1.admin_service_pb2 import TransferLeadershipRequest

SYNC_S: Final = 0.002
ZONE_ROUND_TRIP_S: Final = 0.001
REGION_ROUND_TRIPS_S: Final = {("a", "b"): 0.03, ("b", "c"): 0.05, ("a", "c"): 0.07}
ROUTER_REGIONS: Final = "ab"
CUSTOMERS: Final = 10_000
LATENCY_SAMPLES: Final = 15
OUTAGES: Final = 3
OUTAGE_S: Final = 2.5
TIMEOUT_S: Final = 60.0


class Cluster(NamedTuple):
    """A running cluster in which each replica is named after its region."""

    config: ClusterConfig
    target: ClusterTarget
    delays: DelayTable

    def connect_from(self, region: str) -> ClientConnector:
        """Return the connection settings of a caller in one region."""
        return ClientConnector(self.target, (self.config.routers[ROUTER_REGIONS.index(region)].grpc,), "EUR")

    def place_in_zones(self) -> None:
        """Give all hosts cloud disks, and the distance of zones."""
        self.delays.set_sync_delay(self.delays.hosts, SYNC_S)
        self.delays.set_network_delay(self.delays.hosts, self.delays.hosts, ZONE_ROUND_TRIP_S / 2)

    def place_in_regions(self, lost_region: str = "") -> None:
        """Set the distances between the regions, and optionally cut one region off."""
        for pair, round_trip_s in REGION_ROUND_TRIPS_S.items():
            first, second = map(self._list_hosts, pair)
            delay_s = math.inf if lost_region in pair else round_trip_s / 2
            self.delays.set_network_delay(first, second, delay_s)
            self.delays.set_network_delay(second, first, delay_s)

    def lead_from(self, region: str) -> None:
        """Move every group's leader to one region."""
        deadline_s = time.monotonic() + TIMEOUT_S
        with self.target.connect() as server:
            for group in self.config.groups:
                request = TransferLeadershipRequest(group=group.group, replica=region)
                while server.call(server.admin.TransferLeadership, request).leader != region:
                    if time.monotonic() > deadline_s:
                        raise click.ClickException(f"replica {region} did not become the leader of group {group.group}")

    def _list_hosts(self, region: str) -> list[str]:
        router = f"router {ROUTER_REGIONS.find(region)}"
        return [host for host in self.delays.hosts if host == router or host.endswith(f"/{region}")]


@contextmanager
def run_cluster(groups: int, routers: int) -> Iterator[Cluster]:
    """Run a temporary cluster without direct posts, because those would bypass the delays."""
    with working_folder() as folder:
        document = msgspec.to_builtins(load_or_create_config(folder, DEFAULT_LEDGERS, ClusterShape(groups, 3, routers)))
        for group in document["groups"]:
            for replica in group["replicas"]:
                del replica["callers"]
        (folder / FILE_NAME).write_bytes(msgspec.yaml.encode(document))
        config = load_config(folder / FILE_NAME)
        with simulate_hosts(config, folder / "logs") as hosts, UpProcess(folder, *hosts.up_options):
            yield Cluster(config, ClusterTarget(None, folder, TIMEOUT_S, None, None, None, None), hosts.delays)


def print_figures(**figures: object) -> None:
    """Print one line of JSON."""
    click.echo(json.dumps(figures))


def measure_wallet(cluster: Cluster, session: Session, seconds: float) -> None:
    """Measure the wallet mix without delays, which shows the cost of the simulation itself, and then in zones."""
    with session.start_processes(cluster.connect_from("a"), 1) as processes:
        for layout, callers in (("no delays", 64), ("zones", 64), ("zones", 1)):
            if layout == "zones":
                cluster.place_in_zones()
            (result,) = session.measure([Load(parse_mix("app"), processes, callers)], 1.0, seconds)
            print_figures(
                groups=len(cluster.config.groups),
                layout=layout,
                callers=callers,
                flows_per_s=result.total.per_s,
                latency_ms=result.total.latency_ms,
                failures=result.failures,
            )


def measure_median_ms(call: Callable[[], object]) -> int:
    """Return the median duration of consecutive calls."""
    return round(1000 * measure_median_s(call, LATENCY_SAMPLES))


def measure_latency(cluster: Cluster, region: str) -> None:
    """Measure the requests of a single caller in one region."""
    with cluster.connect_from(region).create_blocking_client() as client:
        ids = [id_of_name(f"regions:{region}:{number}") for number in range(64)]
        results = client.create_accounts([Account(account, "EUR") for account in ids]).results()
        by_group = [account for _, account in sorted(zip((result.group for result in results), ids, strict=True))]
        payer, neighbor, *_, stranger = by_group
        print_figures(
            caller_in=region,
            post_ms=measure_median_ms(lambda: client.post(payer, neighbor, 1, ledger=1)),
            balance_ms=measure_median_ms(lambda: client.balance(payer)),
            cross_group_post_ms=measure_median_ms(lambda: client.post(payer, stranger, 1, ledger=1)),
            stale_balance_ms=measure_median_ms(lambda: client.balance(payer, consistency=Consistency.STALE)),
        )


def measure_recovery(cluster: Cluster, session: Session) -> None:
    """Cut off the leaders' region several times, and report the longest post of callers in another region."""
    with session.start_processes(cluster.connect_from("b"), 1) as processes:
        for _ in range(OUTAGES):
            cluster.lead_from("a")
            threading.Timer(1.0, cluster.place_in_regions, ("a",)).start()
            (result,) = session.measure([Load(parse_mix("post"), processes, 64, rate=20.0)], 0.5, 0.5 + OUTAGE_S)
            cluster.place_in_regions()
            print_figures(lost_region="a", longest_post_ms=result.total.latency_ms["max"], failures=result.failures)


@click.command(help=__doc__)
@click.option("--seconds", type=click.FloatRange(0.1, 600), default=3.0, help="Duration of each run of the wallet mix.")
def main(seconds: float) -> None:
    """Measure one group in zones, and two groups in zones and in regions."""
    for groups in (1, 2):
        with run_cluster(groups, routers=groups) as cluster:
            wallet = Wallet("regions", CUSTOMERS, HISTORY_DEFAULT, seed=1)
            session = Session(EngineSystem(cluster.connect_from("a"), 1), wallet, TIMEOUT_S)
            measure_wallet(cluster, session, seconds)
            if groups > 1:
                cluster.place_in_regions()
                cluster.lead_from("a")
                for region in ROUTER_REGIONS:
                    measure_latency(cluster, region)
                measure_recovery(cluster, session)
            if (check := session.check()).status != "passed":
                raise click.ClickException(f"the check of the balances did not pass: {check}")


if __name__ == "__main__":
    main()
