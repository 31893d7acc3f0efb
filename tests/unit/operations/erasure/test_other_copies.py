"""Tests which places `erase` names as out of its reach."""

from engine.core.format_pin import PIN_PREFIX
from operations.erasure.other_copies import list_other_copies
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse


def test_every_archive_bucket_and_subscription_of_any_group_is_named_once() -> None:
    groups = [
        {"replicas": [{"archives": {"host:/old": 1}}, {"archives": {"host:/old": 2, "s3://b/p": 3}}]},
        {"subscriptions": [{"subscription": "kafka"}, {"subscription": f"{PIN_PREFIX}12"}]},
        {"subscriptions": [{"subscription": "kafka"}], "consumers": [{"subscription": "webhook"}]},
    ]
    assert [copy[:2] for copy in list_other_copies(DescribeClusterResponse(groups=groups))] == [
        ("archive", "host:/old"),
        ("archive", "s3://b/p"),
        ("bucket_versions", "s3://b/p"),
        ("subscription", "kafka"),
        ("subscription", "webhook"),
    ]
