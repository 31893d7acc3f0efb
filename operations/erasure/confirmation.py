"""Waits until the replicas have destroyed the keys of the redactions that the cluster has acknowledged.

Each replica destroys the keys of its own group's texts. Other groups may have the same key tree, so the wait also lasts
until all replicas have the same keys.
"""

import time
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest

POLL_INTERVAL_S: Final = 0.25
WAIT_S_MAX: Final = 120.0


def wait_for_destroyed_keys(server: Server) -> list[str]:
    """Wait for every replica that reports its progress, and return the names of the others.

    Raises `EngineStopped`, with `INCOMPLETE` after `WAIT_S_MAX`.
    """
    deadline_s, goals = time.monotonic() + WAIT_S_MAX, dict[int, int]()
    while True:
        lagging, unconfirmed, names_by_keys = list[str](), list[str](), dict[bytes, str]()
        for group in server.call(server.admin.DescribeCluster, DescribeClusterRequest()).groups:
            goal = goals.setdefault(group.group, max(replica.commit_index for replica in group.replicas))
            for replica in group.replicas:
                name = f"replica {replica.replica} of group {group.group}"
                if not replica.HasField("erased_index"):
                    unconfirmed.append(name)
                elif replica.erased_index < goal:
                    lagging.append(name)
                else:
                    names_by_keys.setdefault(replica.keys_fingerprint, name)
        if not lagging and len(names_by_keys) <= 1:
            return unconfirmed
        if time.monotonic() > deadline_s:
            names = " or ".join(lagging[:1] or names_by_keys.values())
            raise EngineStopped(
                ExitCode.INCOMPLETE,
                f"the texts are redacted, but {names} has not destroyed their keys after {WAIT_S_MAX:.0f} s: check "
                "its log, and run the command again",
            )
        time.sleep(POLL_INTERVAL_S)
