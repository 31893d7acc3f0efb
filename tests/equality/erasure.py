"""Helpers for the tests of erasure on simulated clusters."""

from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotationChange
from tests.equality.cluster import Layout
from tests.equality.play import Player, id_of
from tests.equality.reports import call
from tests.support.storage.recoverable_texts import find_markers

TWO_GROUPS = Layout(2, (("a", 0), ("b", 1), ("w", 0)))


async def redact(player: Player, id: str):
    change = AnnotationChange(id=id_of(f"redact-{id}"), transfer=id_of(id), redact=True)
    return (await call(player, AnnotateTransfersRequest(changes=[change]))).results[0]


async def wait(player: Player, seconds: int) -> set[bytes]:
    """Let time pass, and return the markers that the replicas' files still reveal."""
    cluster = player.cluster
    for _ in range(seconds // 2):
        for node in cluster.begun:
            node.replica.applier.save_soon(0.0)
        await cluster.wait_until(cluster.loop.time() + 2)
    return set(find_markers([node.folder / "store" for node in cluster.begun], rb"qz[a-z]+?zq", [id_of("w")]))
