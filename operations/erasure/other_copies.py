"""Lists the places outside the replicas that may still hold erased texts, as far as the cluster knows them."""

from typing import Final, NamedTuple

from engine.core.format_pin import PIN_PREFIX
from operations.common.values import format_timestamp
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse

_BUCKET_SCHEME: Final = "s3://"


class OtherCopy(NamedTuple):
    """A place that an erasure cannot reach."""

    kind: str
    """`archive`, `bucket_versions` or `subscription`."""
    name: str
    advice: str


def list_other_copies(description: DescribeClusterResponse) -> list[OtherCopy]:
    """Return every archive that a backup has reported, the old versions of its objects, and every subscription."""
    backed_up_ns, subscriptions, copies = dict[str, int](), set[str](), list[OtherCopy]()
    for group in description.groups:
        subscriptions.update(cursor.subscription for cursor in group.subscriptions)
        subscriptions.update(consumer.subscription for consumer in group.consumers)
        for replica in group.replicas:
            for archive, time_ns in replica.archives.items():
                backed_up_ns[archive] = max(time_ns, backed_up_ns.get(archive, 0))
    for archive, time_ns in sorted(backed_up_ns.items()):
        advice = (
            f"Archive {archive} (as of {format_timestamp(time_ns)}), its standbys and its copies have the keys: "
            "continue its backup, or delete it."
        )
        copies.append(OtherCopy("archive", archive, advice))
        if archive.startswith(_BUCKET_SCHEME):
            advice = f"If the bucket of {archive} keeps versions, delete the old versions of its object `keys`."
            copies.append(OtherCopy("bucket_versions", archive, advice))
    for name in sorted(name for name in subscriptions if not name.startswith(PIN_PREFIX)):
        advice = f"The relay or consumer of subscription {name} has received the texts: clear them in its target."
        copies.append(OtherCopy("subscription", name, advice))
    return copies
