"""The properties that all steps, transfers and lookups of one call share."""

from typing import Final

from engine.commit_driver.steps import StepRequestOptions
from engine.messages.texts import NO_TEXTS, Texts
from engine.rpc.groups.group_client import CALLER_KEY, IDS_CLAIMED, SEARCHES_ORIGINALS

MARK_FIELDS: Final[dict[object, str]] = {IDS_CLAIMED: "ids_claimed", SEARCHES_ORIGINALS: "searches_originals"}
"""The field of `RequestPart` that carries each mark of a call."""


class Origin:
    """The call on whose behalf items are sent."""

    is_bulk = False
    """Whether the call is so large that it would delay small calls that shared its requests."""
    hurries_final_steps = False
    """Whether the caller is about to read balances, and would then wait for the final steps."""
    is_cancelled = False
    """Set this after the caller has gone. Its open transactions continue, but no new ones start."""

    def __init__(
        self, sent_as: StepRequestOptions, deadline_s: float, abort_ns: int = 0, texts: Texts = NO_TEXTS
    ) -> None:
        """`deadline_s` is in event loop time. Recovery workers may abort a stuck transaction after `abort_ns` (UTC)."""
        self.sent_as, self.deadline_s, self.abort_ns, self.texts = sent_as, deadline_s, abort_ns, texts
        metadata = dict(sent_as.caller)
        self.identity = str(metadata.pop(CALLER_KEY, ""))
        self.marks = tuple(metadata.items())
        """The request metadata other than the caller's identity."""
        self.can_combine = all(map(MARK_FIELDS.__contains__, self.marks))
        """False if the call has metadata that a combined request cannot carry, such as a trace context."""
