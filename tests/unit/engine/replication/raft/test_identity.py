"""Tests the checks of folder ownership and peer identity, and that a wiped replica does not vote."""

import msgspec
import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.raft.boot import ReplicaPlacement, prepare_replacement
from engine.replication.raft.identity import IDENTITY_FILE, decode_identity, encode_identity, make_identity
from engine.replication.transport.messages import (
    Ack,
    AddressAnnouncement,
    ClockRequest,
    HelloRefusal,
    PreVote,
    Promote,
    ReplicaProgress,
    Vote,
    VoterAnnouncement,
    VoteRequest,
)
from engine.upgrade_gate.levels import UPGRADE_ADVICE
from tests.support.replication.raft_harness import CLUSTER, FOLDER, GROUP, NEW, OLD, hello


@pytest.mark.parametrize(
    ("greeting", "reason", "advice"),
    [
        (hello("b", cluster="cd" * 16), "belongs to cluster", "correct the peer addresses"),
        (hello("b", group=4), "belongs to group 4", "correct the peer addresses"),
        (hello("d"), "is not a peer", "check cluster.yml"),
        (hello("a"), "is not a peer", "check cluster.yml"),
        (hello("d" * 256), "is not a peer", "check cluster.yml"),
        (hello("b", protocol=2), "speaks protocol 2", "run the same release"),
        (hello("b", incarnation=b"w" * 16), "a different data folder", "replace --group 3 --replica b"),
    ],
)
def test_handshake_from_a_foreign_peer_is_refused_with_a_reason_and_advice(make_bench, greeting, reason, advice):
    bench = make_bench()
    refusal = bench.transport.handshake.validate_hello(greeting)
    assert reason in refusal.reason
    assert advice in refusal.reason


def test_peer_data_folder_identity_is_remembered_across_a_restart(make_bench):
    bench = make_bench()
    bench.power_cut()
    bench.boot()
    assert bench.transport.handshake.validate_hello(hello("b")) is None
    assert bench.transport.handshake.validate_hello(hello("b", incarnation=b"w" * 16)).wiped


SUCCESSOR = {"incarnation": b"n" * 16, "replaces": True, "made_at_ns": 2}


@pytest.mark.parametrize(
    ("is_led", "said"),
    [
        (True, ClockRequest(1)),
        (False, ReplicaProgress(1)),
        (False, Ack(0, 1, False, True, True)),
        (False, PreVote(0, 0, True)),
        (False, VoteRequest(5, 10, 4)),
    ],
)
def test_peers_accept_an_operator_replaced_replica_and_then_refuse_its_old_data_folder(make_bench, is_led, said):
    bench = make_bench()
    assert bench.transport.handshake.validate_hello(hello("b", **SUCCESSOR)) is None
    if is_led:
        bench.append(1, (0, 0), [], peer="c")
    bench.receive("b", said)
    bench.voter = False  # nobody greets by itself
    bench.power_cut()
    bench.boot()
    judge = bench.transport.handshake.validate_hello
    assert judge(hello("b")).wiped
    assert judge(hello("b", incarnation=b"o" * 16, replaces=True, made_at_ns=1)).wiped


def test_replicas_old_data_folder_is_accepted_until_a_leader_has_seen_its_replacement(make_bench):
    """That may be the only way back to a majority."""
    bench = make_bench()
    judge = bench.transport.handshake.validate_hello
    assert judge(hello("b", **SUCCESSOR)) is None
    for said in (
        ClockRequest(1),
        VoterAnnouncement(0, 0, 0, [], False),
        AddressAnnouncement([]),
        ReplicaProgress(0),
        PreVote(0, 1, False),
    ):
        bench.receive("b", said)
    bench.run(3.0)
    assert judge(hello("b", blank=False)) is None
    bench.append(1, (0, 0), [(1, b"one")], commit=1)
    assert judge(hello("b", blank=False)) is None


def test_wiped_replica_stops_if_its_peers_remember_its_previous_data_folder(make_bench):
    bench = make_bench()
    own = bench.transport.handshake.hello().incarnation
    bench.transport.handshake.refused("b", HelloRefusal("a different data folder", own, True))
    assert bench.stopped[0].code is ExitCode.DATA_MISSING
    assert "replace" in str(bench.stopped[0])


def test_new_replacement_dates_itself_after_a_predecessor_from_the_future_but_a_used_one_stays_refused(make_bench):
    bench = make_bench()
    handshake, future_ns = bench.transport.handshake, 1 << 62
    assert handshake.validate_hello(hello("b", **SUCCESSOR | {"made_at_ns": future_ns})) is None
    handshake.confirm_replacement("b")
    newest = {"incarnation": b"o" * 16, "replaces": True}
    assert type(handshake.validate_hello(hello("b", blank=False, **newest))) is HelloRefusal
    refusal = handshake.validate_hello(hello("b", **newest))

    handshake.refused("b", msgspec.structs.replace(refusal, incarnation=handshake.hello().incarnation))
    bench.power_cut()
    bench.boot()
    made_at_ns = bench.transport.handshake.hello().made_at_ns
    assert not bench.stopped
    assert bench.transport.handshake.validate_hello(hello("b", made_at_ns=made_at_ns, **newest)) is None


def test_blank_replica_in_a_running_group_neither_votes_nor_campaigns(make_bench):
    bench = make_bench(voter=False)
    for peer in ("b", "c"):
        bench.transport.handshake.validate_hello(hello(peer, blank=False))
    bench.receive("b", VoteRequest(5, 10, 4))
    bench.run(3.0)
    assert bench.list_sent(Vote) == []
    assert bench.log.status().term == 0
    bench.append(5, (0, 0), [(5, b"one")], commit=0)
    bench.run()
    assert all(ack.learner for ack in bench.list_sent(Ack))


def test_learner_accepts_promotion_only_after_it_has_the_required_records(make_bench):
    bench = make_bench(voter=False)
    bench.append(5, (0, 0), [(5, b"one"), (5, b"two")], commit=0)
    bench.run()
    bench.receive("b", VoterAnnouncement(5, 0, 0, ["a", "b", "c"], False))
    bench.receive("b", Promote(5, 3))
    assert not bench.log._inbox._components.membership.voter
    bench.receive("b", Promote(5, 2))
    assert bench.log._inbox._components.membership.voter
    bench.power_cut()
    bench.boot()
    assert bench.log._inbox._components.membership.voter


def test_learner_is_excluded_from_the_quorum_and_promoted_after_catching_up(make_bench):
    bench = make_bench()
    term = bench.elect()
    bench.run()
    bench.acknowledge("b", 1, learner=True)
    bench.run()
    assert bench.log.status().commit_index == 0
    assert bench.list_sent(Promote) == []
    bench.acknowledge("c", 1)
    bench.run()
    assert bench.log.status().commit_index == 1
    bench.acknowledge("b", 1, learner=True)
    assert bench.list_sent(Promote, "b") == [Promote(term, 1)]


def test_peer_match_index_resets_on_disconnect(make_bench):
    bench = make_bench()
    bench.elect()
    bench.run()
    bench.acknowledge("b", 1)
    bench.transport.connected.remove("b")
    bench.log._transport_listener.disconnected("b")
    assert bench.log.status().peers[1].match_index == 0


def test_replica_refuses_to_start_with_the_data_folder_of_another_cluster(make_bench):
    bench = make_bench()
    bench.power_cut()
    other = make_identity("cd" * 16, GROUP, "a", now_ns=1)
    bench.disk.content(FOLDER / IDENTITY_FILE)[:] = encode_identity(other)
    with pytest.raises(EngineStopped) as stopped:
        bench.boot()
    assert stopped.value.code is ExitCode.CLUSTER_MISMATCH


def test_replica_refuses_to_start_with_a_corrupt_identity_file(make_bench):
    bench = make_bench()
    bench.power_cut()
    bench.disk.content(FOLDER / IDENTITY_FILE)[9] ^= 1
    with pytest.raises(EngineStopped) as stopped:
        bench.boot()
    assert stopped.value.code is ExitCode.DATA_DAMAGED


def test_replica_refuses_to_start_if_its_identity_file_or_wal_segments_are_missing(make_bench):
    for lost in (IDENTITY_FILE, "segment"):
        bench = make_bench()
        bench.append(1, (0, 0), [(1, b"one")], commit=1)
        bench.run()
        bench.power_cut()
        for path in [path for path in bench.disk.paths if path.name.startswith(lost)]:
            bench.disk.lose(path)
        with pytest.raises(EngineStopped) as stopped:
            bench.boot()
        assert stopped.value.code is ExitCode.DATA_MISSING


def test_replica_refuses_to_start_if_it_has_applied_state_but_no_raft_log(make_bench):
    bench = make_bench()
    bench.power_cut()
    bench.disk.wipe()
    with pytest.raises(EngineStopped) as stopped:
        bench.boot(applied_index=12)
    assert stopped.value.code is ExitCode.DATA_MISSING


def test_replica_replacement_creates_a_non_voter_identity_and_refuses_a_used_data_folder(tmp_path):

    placement = ReplicaPlacement(CLUSTER, GROUP, "b", ("a", "b", "c"))
    prepare_replacement(placement, tmp_path / "new")
    identity = decode_identity((tmp_path / "new" / IDENTITY_FILE).read_bytes())
    assert identity.replaces
    assert not identity.voter
    with pytest.raises(EngineStopped) as stopped:
        prepare_replacement(placement, tmp_path / "new")
    assert stopped.value.code is ExitCode.REFUSED


def test_a_peers_format_level_is_unknown_until_reported_and_survives_a_restart(make_bench):
    def levels() -> dict[str, int]:
        return {peer.replica: peer.format_level for peer in bench.log.status().peers if peer.replica != "a"}

    bench = make_bench()
    for peer in "bc":
        bench.transport.handshake.validate_hello(hello(peer))
    assert levels() == {"b": 0, "c": 0}
    bench.receive("b", ReplicaProgress(0, format_level=1))
    bench.receive("c", ReplicaProgress(0))
    bench.power_cut()
    bench.voter = False  # no peer reconnects
    bench.boot()
    assert levels() == {"b": 1, "c": 0}


@pytest.mark.parametrize("boot", [OLD, bytes(4) + NEW[4:]])
def test_handshake_without_all_feature_tags_is_refused_with_the_way_out(make_bench, boot):
    refusal = make_bench().transport.handshake.validate_hello(hello("b", boot=boot))
    assert refusal.reason.startswith("replica b is too old") and refusal.reason.endswith(UPGRADE_ADVICE)
    assert not refusal.wiped


def test_stored_peer_identities_are_compatible_with_earlier_releases(make_bench):
    class TheirPeer(msgspec.Struct, array_like=True):
        incarnation: bytes
        made_at_ns: int

    bench = make_bench()
    bench.power_cut()
    stored = bench.disk.content(FOLDER / IDENTITY_FILE)
    identity = decode_identity(bytes(stored))
    peers = msgspec.msgpack.decode(msgspec.msgpack.encode(identity.peers), type=dict[str, TheirPeer])
    stored[:] = encode_identity(msgspec.structs.replace(identity, peers=peers))
    bench.voter = False  # nobody greets
    bench.boot()
    assert bench.log.read_peer_levels() == {"b": 0, "c": 0}
    assert bench.transport.handshake.validate_hello(hello("b")) is None
