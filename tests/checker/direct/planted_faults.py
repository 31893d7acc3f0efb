"""Faults that only direct requests can reveal."""

from collections.abc import Mapping

from engine.service.api.direct_reads import DirectReads
from postingengine.v1.posting_service_pb2 import GetAccountsRequest

_submit = DirectReads.submit


def _submit_without_confirmation(direct_reads, rpc, reads):
    for read in reads if rpc == "GetAccounts" else ():
        read.request += GetAccountsRequest(consistency={"at_least": {}}).SerializeToString()
    _submit(direct_reads, rpc, reads)


PLANTED_FAULTS: Mapping[str, Mapping[str, object]] = {
    "direct-read-is-stale": {"engine.service.api.direct_reads.DirectReads.submit": _submit_without_confirmation},
    "direct-read-shows-one-bucket": {"engine.reading.home_records.is_complete_account": lambda _: True},
}
"""The replacements that plant each fault, by the dotted name of their target."""
