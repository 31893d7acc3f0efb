"""The requests and responses of proposals. Their docstrings appear in the OpenAPI document."""

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from apps.gateway.inputs import Input
from apps.gateway.schema_types import Id, Time, Uuid

EXAMPLE_DIGEST: Final = "9f2c4e0d7a1b48c3a5e6f70819b2d3c4"
Digest = Annotated[str, Meta(pattern="^[0-9a-f]{32}$", examples=[EXAMPLE_DIGEST])]


class NewProposal(Input, kw_only=True):
    """A request that another caller must approve."""

    id: Id | None = None
    """The proposal's own id. Required unless the `Idempotency-Key` header is sent."""
    path: str
    """The path of the request, such as `/v1/transfers`. It must post, change accounts or unlock a period."""
    body: dict[str, Any]
    """The body of that request as a JSON object, with its own `id`."""
    reason: str = ""
    """One line for the approver, of up to 500 bytes."""
    expires_after_s: Annotated[int, Meta(ge=1, le=30 * 86_400)] = 86_400
    """Seconds until the proposal expires."""


class Decision(Input):
    """An approval."""

    digest: Digest
    """The `digest` of the proposal that you have read."""


class Rejection(Decision):
    """A rejection."""

    reason: str = ""
    """One line for the proposer and for auditors, of up to 500 bytes."""


class ProposalQuery(Input):
    """Selects proposals."""

    with_ended: bool = False
    """Whether to list the 1000 proposals that have ended last too."""


class Proposal(Struct):
    """A proposed request and its state."""

    id: Uuid
    """The proposal's id."""
    digest: Digest
    """The hash of the content, which a decision must repeat."""
    state: Literal["open", "approved", "done", "refused", "rejected", "expired"]
    """`approved` means that the request is running. After `refused`, `outcomes` shows which items took no effect."""
    kind: str
    """`transfers`, `payments`, `new_accounts`, `account_updates`, `roles`, `unlock` or `rename`."""
    proposer: str
    """The caller that has made the proposal."""
    proposed_at: Time
    """The time of the proposal."""
    expires_at: Time
    """The time from which the proposal can no longer be approved."""
    reason: str | None
    """The proposer's explanation, for as long as `items` is set."""
    items: list[dict[str, str]]
    """Every field of every item as text, under its name in the gRPC API. Ended proposals have none, unless rejected."""
    decider: str | None
    """The caller that has approved or rejected the proposal."""
    decided_at: Time | None
    """The time of that decision."""
    outcomes: list[str]
    """For each item of a request that has run, its outcome or the code of its error."""
    replayed_items: list[int]
    """The indexes of the `outcomes` that an earlier request or run had stored. Those items took no effect again."""
    rejection_reason: str | UnsetType = UNSET
    """The decider's explanation of a rejection, if there is one."""
    dry_run: list[dict[str, str]] | UnsetType = UNSET
    """What an approval would do now. Only the read of a single open proposal of postings or roles returns it."""


class ProposalList(Struct):
    """The proposals that the caller has made or may decide."""

    data: list[Proposal]
    """The proposals, newest first."""
    has_more: bool
    """Always false, because the list has no pages."""
