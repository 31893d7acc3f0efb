"""The `accept-time` command, which moves the time of all groups forward to the wall clocks."""

import time
from datetime import timedelta

import click

from engine.formatting import NS_PER_S
from operations.common.connection import Server, require_complete
from operations.common.output import print_line
from operations.options.common import with_server
from postingengine.v1.admin_service_pb2 import AcceptTimeRequest, DescribeClusterRequest


@click.command("accept-time")
@with_server
def accept_time(server: Server) -> None:
    """Move the groups' time forward to the wall clocks.

    Use it if `describe` reports that a group's time is behind clocks that are right, for example after virtual machines
    were paused. The step takes effect within three seconds, without a restart.

    The step cannot be undone, and every reservation that is due by the new time expires. A group therefore refuses the
    step unless most of the clocks that it knows are within ten seconds of this machine's. Time never moves back.
    """
    cluster = server.call(server.admin.DescribeCluster, DescribeClusterRequest(return_partial_success=True))
    unavailable_groups = {group.group for group in cluster.unreachable}
    for group in sorted({group.group for group in cluster.groups} - unavailable_groups):
        step_ns = server.call(server.admin.AcceptTime, AcceptTimeRequest(group=group, time=time.time_ns())).step
        step = timedelta(seconds=round(step_ns / NS_PER_S))
        print_line(f"The time of group {group} " + (f"moves forward by {step}." if step_ns else "is not behind."))
    for group in sorted(unavailable_groups):
        print_line(f"Group {group} is unavailable. Its time is unchanged, so check `describe` after it has returned.")
    require_complete(cluster.unreachable)
