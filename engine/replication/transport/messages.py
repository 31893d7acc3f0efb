"""The messages that replicas exchange. Each is a msgspec struct that is encoded as an array."""

from typing import Annotated, Final

import msgspec

from engine.upgrade_gate.levels import describe_too_old

PROTOCOL_VERSION: Final = 1
"""The peer protocol version. Other versions are refused, so a release that raises it must support both."""
HELLO_TEXT_MAX: Final = 256
FEATURE_TAGS: Final = b"apl1adr1vot1clk1"
"""The `boot` field of a handshake. Its four tags announce progress, address, voter and clock messages.

The field is full, so later features must add fields to `ReplicaProgress` instead.
"""
FEATURE_TAG_COUNT: Final = 4

Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Text = Annotated[str, msgspec.Meta(max_length=HELLO_TEXT_MAX)]
Address = Annotated[str, msgspec.Meta(max_length=300)]
"""A "host:port" string, with a length limit that allows any valid host name."""
Nonce = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
Digest = Annotated[bytes, msgspec.Meta(max_length=64)]


class Message(msgspec.Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """Base class of all peer messages. A message must not be modified after it is created."""


class Hello(Message, tag=1):
    """The first frame that each side sends. A sender that is not a configured member of the group is refused."""

    protocol: Count
    cluster: Text
    group: Count
    replica: Text
    incarnation: Nonce
    """A random id chosen when the data folder was created. A wiped replica returns with a different one."""
    made_at_ns: Count
    """Orders a replica's data folders. It is their creation time, unless a predecessor has a later value."""
    boot: Nonce
    """`FEATURE_TAGS`. A peer that sends other bytes is refused as too old."""
    replaces: bool
    """Whether an operator created the sender's data folder to replace a lost one with the same replica name."""
    blank: bool
    """Whether the sender's log is brand new, meaning that it has never stored a Raft term or a log record."""


class HelloRefusal(Message, tag=2):
    """The response to a rejected handshake (`Hello`). `incarnation` echoes the data folder id from that handshake."""

    reason: Text
    incarnation: Nonce
    wiped: bool
    """Whether the refusing peer knows a different data folder under the same replica name."""


class ReplacementRefusal(HelloRefusal, tag=20):
    """The refusal of a blank replacement that is dated before its predecessor."""

    predecessor_made_at_ns: Count


def build_too_old_refusal(replica: str) -> HelloRefusal:
    """Return the refusal for a replica whose release cannot run together with this release."""
    reason = describe_too_old(f"replica {replica[:32]}")
    return HelloRefusal(reason, bytes(16), wiped=False)


class Ping(Message, tag=3):
    """A keepalive that shows the sender is running, even if the connection has no other traffic."""


class Append(Message, tag=4):
    """Raft's AppendEntries: the leader's records that follow `previous_index`, or a heartbeat if there are none."""

    term: Count
    commit_index: Count
    previous_index: Count
    previous_term: Count
    terms: list[Count]
    lengths: list[Count]
    checksums: list[Count]
    hashed_index: Count = 0
    state_hash: Digest = b""


class Ack(Message, tag=5):
    """A follower's response to an `Append`.

    With `success`, all records before `next_index` are durable on the follower. With `reset`, the leader must resend
    from `next_index`.
    """

    term: Count
    next_index: Count
    reset: bool
    success: bool
    learner: bool
    """Whether the sender is a non-voting learner, whose acknowledgements pace the leader but count towards no
    quorum.
    """


class StaleTerm(Message, tag=6):
    """Informs an outdated leader that the follower has seen the later `term`."""

    term: Count


class VoteRequest(Message, tag=7):
    """A candidate's request for a vote (Raft §5.2)."""

    term: Count
    last_index: Count
    last_term: Count


class Vote(Message, tag=8):
    """A vote for the receiver in `term`."""

    term: Count


class PreVoteRequest(Message, tag=9):
    """Asks whether the receiver would vote for the sender in `term`, without changing state (Ongaro's thesis §9.6).

    A leader also sends it with term 0, to learn the receiver's term for linearizable reads (`raft.read_index`).
    """

    term: Count
    round: Count
    last_index: Count
    last_term: Count


class PreVote(Message, tag=10):
    """The response to a `PreVoteRequest`. `term` is the responder's current term."""

    term: Count
    round: Count
    granted: bool


class TimeoutNow(Message, tag=11):
    """The leader's request that a follower campaign immediately, to transfer leadership (Ongaro's thesis §3.10)."""

    term: Count


class Promote(Message, tag=12):
    """The leader's notice that a learner may become a voter, because it has all records committed up to `index`."""

    term: Count
    index: Count


class SnapshotPiece(Message, tag=13):
    """One piece of a snapshot file."""

    term: Count
    index: Count
    """The last log index that the snapshot contains."""
    index_term: Count
    """The term of the record at `index`."""
    size: Count
    digest: Digest
    """The BLAKE3 digest of the whole snapshot file."""
    offset: Count
    checksum: Count
    """The CRC-32C of this piece's payload."""


class SnapshotAck(Message, tag=14):
    """A follower's acknowledgement of a snapshot piece, which names the next byte `offset` that it needs.

    If `installed` is true, the follower has the snapshot's contents and the transfer ends.
    """

    term: Count
    index: Count
    offset: Count
    installed: bool


class ClockRequest(Message, tag=15):
    """Requests a peer's clock readings."""

    asked_ns: Count
    """The send time on the requester's monotonic clock, which the response echoes."""


class ClockResponse(Message, tag=16):
    """The response to a `ClockRequest`, with the fields of `interface.ClockReading`."""

    asked_ns: Count
    wall_ns: Count
    group_ns: Count


class VoterAnnouncement(Message, tag=17):
    """The sender's voter set (see `raft.voters`)."""

    term: Count
    """The sender's current term."""
    made_in: Count
    """The term of the leader that created this voter set."""
    number: Count
    members: list[Text]
    asks: bool
    """Whether the receiver should respond with its own voter set."""


class AddressAnnouncement(Message, tag=18):
    """The sender's service addresses."""

    addresses: list[Address]
    """The addresses as "host:port" strings. Later releases may append more entries."""


class ReplicaProgress(Message, tag=19, forbid_unknown_fields=False):
    """The sender's applied index and health."""

    log_index: Count
    grade: Count = 0
    trouble: str = ""
    """The description of the sender's health problem (`interface.ReplicaHealth`), whose severity is in `grade`."""
    unconfirmed_ms: Count = 0
    """Milliseconds since a majority last confirmed the sender as leader. Another leader may have existed since then.

    A leader sends this just before a `ClockResponse`, unless the leader and the receiver together form a majority.
    """
    format_level: Count = 0
    """The log format version that the sender can apply (`FORMAT_LEVEL`).

    A replica reports it before its first Raft message on a connection.
    """
    sync_ms: Count = 0
    """The recent average duration of the sender's syncs (`raft.disk_speed`)."""
    leader_priority: Count = 0
    """The sender's `leader_priority` in its own cluster.yml."""


AnyMessage = (
    Hello
    | HelloRefusal
    | ReplacementRefusal
    | Ping
    | Append
    | Ack
    | StaleTerm
    | VoteRequest
    | Vote
    | PreVoteRequest
    | PreVote
    | TimeoutNow
    | Promote
    | SnapshotPiece
    | SnapshotAck
    | ClockRequest
    | ClockResponse
    | VoterAnnouncement
    | AddressAnnouncement
    | ReplicaProgress
)
