"""Takes a batch through the router's stages from route to carry, once, over a fake network."""

from copy import copy
from types import SimpleNamespace
from unittest import mock

import numpy as np
from msgspec.structs import replace

from engine.config import LimitsConfig
from engine.messages.batch import Batch
from router.posting.batch import Posting
from router.posting.pipeline import Pipeline
from router.posting.transitions import RowState


class _FixedPipeline(Pipeline):
    """A pipeline whose routing never changes."""

    def __init__(self, network, sent_as, state):
        directory = SimpleNamespace(client=None, replicas=None, unique_ids=False)
        splits = SimpleNamespace(posting_services=lambda: network.splits)
        super().__init__(directory, LimitsConfig(), splits, network.lanes, state, mock.NonCallableMock())
        self._network, self._sent_as = network, sent_as

    def _build_options(self, *_, **__):
        return self._sent_as

    def _build_network(self, *_):
        return self._network


class SinglePass:
    """One call's batch. Rows that need another route or a claim are left waiting."""

    def __init__(self, transfers, network, sent_as, deadline_s, state):
        self.batch, self._deadline_s = Batch(transfers, True, sent_as.attempt, []), deadline_s
        self._pipeline = _FixedPipeline(network, sent_as, state)

    async def run(self, on_partial=None) -> Posting:
        """Post the batch, and return its rows as a response would report them now."""
        posting = Posting(self.batch, self._deadline_s, (), [])
        posting.on_partial, pipeline = on_partial, self._pipeline
        await pipeline.order(await pipeline.claim(pipeline.route(posting, posting.admitted_rows)))
        response, reported = posting.build_response(), copy(posting)  # Slow rows continue in the background.
        reported.results, reported.faults = response.results, {fault.item: fault for fault in response.faults}
        return reported

    async def run_shared(self, on_partial=None) -> Posting:
        """Do the work of `run` for a batch that several callers share."""
        self.batch = replace(self.batch, is_shared=True)
        return await self.run(on_partial)


def list_stale(posting: Posting) -> list[int]:
    """Return the rows that wait for a newer placement."""
    return np.flatnonzero(posting.mask(RowState.STALE)).tolist()
