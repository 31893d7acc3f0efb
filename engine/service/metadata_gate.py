"""Keeps metadata out of a group's log while one of its replicas would stop at it (`engine.core.texts`)."""

import numpy as np

from engine.core.records import REFERENCE, copy_word_pairs
from engine.core.texts import FIRST_METADATA_KIND
from engine.replication.interface import METADATA_FORMAT_LEVEL, LogStatus, ReplicatedLog
from engine.rpc.batch import Batch
from engine.rpc.checks import spread_over_chains
from engine.rpc.faults import CallFailed, Fault, Reason, refused, with_item_index
from engine.rpc.texts import Texts, has_metadata


def require_metadata_support(log: ReplicatedLog, texts: Texts) -> None:
    """Raise `CallFailed` if `texts` holds metadata that a replica could not apply."""
    if has_metadata(texts) and (fault := _find_upgrade_fault(log.status())) is not None:
        raise CallFailed(fault)


def add_metadata_faults(log: ReplicatedLog, batch: Batch, faults: list[Fault]) -> list[Fault]:
    """Return `faults` plus a fault for each transfer and chain with metadata that a replica could not apply.

    The other transfers of the batch are posted, because they may belong to other callers.
    """
    if not has_metadata(batch.texts) or (fault := _find_upgrade_fault(log.status())) is None:
        return faults
    keys = {key for key, value in batch.texts.items() if value[0] >= FIRST_METADATA_KIND}
    references = copy_word_pairs(batch.words, REFERENCE).view("V16").reshape(-1).tolist()
    is_refused = spread_over_chains(batch.words, np.array([reference in keys for reference in references]))
    faults_by_item = {item: with_item_index(fault, item) for item in np.flatnonzero(is_refused).tolist()}
    faults_by_item |= {earlier_fault.item or 0: earlier_fault for earlier_fault in faults}
    return [faults_by_item[item] for item in sorted(faults_by_item)]


def _find_upgrade_fault(status: LogStatus) -> Fault | None:
    for peer in status.peers:
        if peer.replica != status.replica and peer.format_level < METADATA_FORMAT_LEVEL:
            message = (
                f"replica {peer.replica} is not known to support metadata and updates of descriptions: "
                "start it, or finish `posting-engine upgrade`, and retry"
            )
            return refused(Reason.CALL_UNKNOWN, message)
    return None
