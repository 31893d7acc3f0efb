"""Keeps metadata out of a group's log while one of its replicas would stop at it (`engine.core.formats.texts`)."""

from typing import Any

from engine.config import LimitsConfig
from engine.replication.interface import METADATA_FORMAT_LEVEL, LogStatus, ReplicatedLog
from engine.rpc.faults import CallFailed, Fault, Reason, refused
from engine.rpc.texts import Texts, has_metadata
from engine.service.writing.batcher import Batcher
from engine.service.writing.submission import SingleSubmission


def require_metadata_support(log: ReplicatedLog, texts: Texts) -> None:
    """Raise `CallFailed` if `texts` holds metadata that a replica could not apply."""
    if has_metadata(texts) and (fault := _find_upgrade_fault(log.status())) is not None:
        raise CallFailed(fault)


class MetadataCheckingBatcher(Batcher):
    """A batcher that also checks single transfers, which bypass the check in `Replica.post`."""

    def __init__(self, log: ReplicatedLog, limits: LimitsConfig, **options: Any) -> None:
        """Take the arguments of `Batcher`."""
        super().__init__(log, limits, **options)
        self._replicated_log = log

    def post_single(self, submission: SingleSubmission, texts: Texts) -> None:
        """Post a single transfer. Raises `CallFailed` if it is not admitted."""
        if texts:
            require_metadata_support(self._replicated_log, texts)
        super().post_single(submission, texts)


def _find_upgrade_fault(status: LogStatus) -> Fault | None:
    for peer in status.peers:
        if peer.replica != status.replica and peer.format_level < METADATA_FORMAT_LEVEL:
            message = (
                f"replica {peer.replica} is not known to support metadata and updates of descriptions: "
                "start it, or finish `posting-engine upgrade`, and retry"
            )
            return refused(Reason.CALL_UNKNOWN, message)
    return None
