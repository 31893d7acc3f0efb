"""The `route-chains` command, which turns on chain routing in a cluster that was created without it."""

import click

from operations.common.cluster_reader import ClusterReader
from operations.common.output import print_line
from operations.common.settings_changes import by_option
from operations.options.common import with_cluster
from postingengine.v1.admin_service_pb2 import RouteChainsRequest


@click.command("route-chains")
@by_option
@with_cluster
def route_chains(cluster: ClusterReader, by: str) -> None:
    """Let chains run on the buckets of split accounts.

    A chain then runs in one group if its unsplit accounts share that group. New clusters already work this way. In an
    older cluster, run this command once. If it is interrupted, run it again. A cluster of one
    group also starts to honor placement keys, so run this command before `groups add`.

    The change is permanent. Two different chains with one id no longer meet in a split account's home group.
    """
    cluster.call("RouteChains", RouteChainsRequest(changed_by=by))
    print_line("chain routing is on in every group")
