"""Publishes the creation and the end of each proposal as a CloudEvent.

Proposals have no journal rows, so the engine's event stream does not carry them. The relay polls the list of proposals,
sends each message whose id is not in its state file, and then stores that id. A crash can thus only repeat a message.

A message has no reason, account or amount, because an erasure cannot reach a delivered message. It has no digest
either, so that an approver must read the proposal before approving it.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from time import monotonic, sleep
from typing import Final, NamedTuple, Protocol

from apps.relay.runner import BACKOFF_S_MAX, BACKOFF_S_MIN, INCOMPLETE_RUN_MESSAGE, SinkUnavailable, print_relay_status
from apps.relay.state import RelayStateFile
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server, is_permission_denied, read_pages
from operations.common.cursor_binding import CursorBinding
from operations.common.envelope import encode_proposal_envelope
from operations.common.values import id_text
from postingengine import Proposal, ProposalState
from postingengine.backoff import Backoff
from postingengine.proposals import decode_proposal
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.day_report_pb2 import ReportDayRequest

POLL_INTERVAL_S: Final = 1.0
_CREATED: Final = "created"


class Publisher(Protocol):
    """A destination for single messages."""

    target: str
    """The name that identifies this destination. It is valid after `open`."""

    def open(self) -> object:
        """Connect. Raises `SinkUnavailable`."""

    def publish(self, id: str, key: str, kind: str, body: bytes, /) -> None:
        """Deliver a message, and keep the order of messages with one `key`. Raises `SinkUnavailable`."""

    def close(self) -> None:
        """Release all resources, also after a failure."""


class ProposalEvent(NamedTuple):
    """The creation or the end of a proposal."""

    proposal: Proposal
    kind: str
    """`created`, or the final state."""

    @property
    def id(self) -> str:
        """The message's id. It includes the time, because a forgotten proposal's id can be used again."""
        return f"{id_text(self.proposal.id)}-{self.proposal.proposed_at}-{self.kind}"


class ProposalRelay:
    """Delivers the events of proposals to one destination."""

    def __init__(self, server: Server, publisher: Publisher, state: Path, *, rebinds: bool) -> None:
        self._server, self._publisher, self._state, self._rebinds = server, publisher, RelayStateFile(state), rebinds
        self._backoff, self._problem, self._progress_s = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX), "", monotonic()

    def run(self, *, once: bool) -> None:
        """Relay indefinitely or, with `once`, the events up to now. Raises `EngineStopped` if a retry cannot help."""
        while True:
            try:
                with closing(self._state):
                    return self._poll(set((self._state.open() or "").split()), once=once)
            except (SinkUnavailable, EngineStopped) as error:
                if isinstance(error, EngineStopped) and error.code is not ExitCode.UNREACHABLE:
                    raise
                if once and monotonic() - self._progress_s >= self._server.deadline_s:
                    raise EngineStopped(ExitCode.UNREACHABLE, f"{INCOMPLETE_RUN_MESSAGE}: {error}") from error
                if self._problem != str(error):
                    self._problem = str(error)
                    print_relay_status(f"{error}; retrying")
                sleep(max(self._backoff.next_pause_s(), 0.0 if once else getattr(error, "retry_after_s", 0.0)))

    def _poll(self, sent_ids: set[str], *, once: bool) -> None:
        relayed_summary = None
        while True:
            # Every event changes the newest proposal or the pending ones, so an idle relay reads no other proposal.
            request = admin.ListProposalsRequest(with_ended=True, page_size=1)
            summary = [*self._server.call(self._server.admin.ListProposals, request).proposals, *self._list()]
            if summary != relayed_summary:
                self._send_new_events(sent_ids)
                relayed_summary = summary
            if once:
                return
            self._backoff.reset()
            if self._problem:
                self._problem = ""
                print_relay_status("resumed")
            sleep(POLL_INTERVAL_S)

    def _list(self, *, with_ended: bool = False) -> list[admin.Proposal]:
        request = admin.ListProposalsRequest(with_ended=with_ended)
        pages = read_pages(self._server, self._server.admin.ListProposals, request)
        return [message for page in pages for message in page.proposals]

    def _send_new_events(self, sent_ids: set[str]) -> None:
        self._require_audit_role()
        request = admin.DescribeClusterRequest(return_partial_success=True)
        cluster_id = self._server.call(self._server.admin.DescribeCluster, request).cluster_id
        events = {event.id: event for event in _list_events(self._list(with_ended=True))}
        with closing(self._publisher):
            self._publisher.open()
            self._state.bind(CursorBinding(f"proposals to {self._publisher.target}", {}, self._rebinds))
            _report_missed_events(sent_ids, set(events))
            sent_ids.intersection_update(events)
            try:
                for id, (proposal, kind) in events.items():
                    if id not in sent_ids:
                        body = encode_proposal_envelope(id, proposal, kind, cluster_id, is_end=kind != _CREATED)
                        self._publisher.publish(id, id_text(proposal.id), f"proposal.{kind}", body)
                        sent_ids.add(id)
                        self._progress_s = monotonic()
            finally:
                self._state.save(" ".join(sent_ids))

    def _require_audit_role(self) -> None:
        """Raise `EngineStopped` unless the caller audits all ledgers, because the list omits proposals silently."""
        try:  # This call needs exactly that role, and its invalid date costs the engine nothing.
            self._server.call(self._server.admin.ReportDay, ReportDayRequest(date="none"))
        except EngineStopped as error:
            if is_permission_denied(error):
                raise


def _list_events(newest_first: list[admin.Proposal]) -> Iterator[ProposalEvent]:
    for message in reversed(newest_first):
        yield ProposalEvent(proposal := decode_proposal(message, {}), _CREATED)
        if proposal.state not in (ProposalState.OPEN, ProposalState.APPROVED):
            yield ProposalEvent(proposal, proposal.state)


def _report_missed_events(sent_ids: set[str], listed_ids: set[str]) -> None:
    """Print a warning if the engine has forgotten a proposal before its end was sent, or every known proposal."""
    forgotten = [id.rpartition("-") for id in sent_ids - listed_ids]
    ended = {proposal for proposal, _, kind in forgotten if kind != _CREATED}
    if forgotten and (sent_ids.isdisjoint(listed_ids) or any(proposal not in ended for proposal, _, _ in forgotten)):
        print_relay_status("some events may be missing, because the cluster was restored or has forgotten proposals")
