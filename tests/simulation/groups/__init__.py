"""Deterministic simulation of several groups, running the engine's own nodes and routers in virtual time.

Production code runs from the router's posting service down to the kernel. This includes the senders, the node's RPC
handlers (without gRPC), the pipeline, the recovery worker, the state machine and the LMDB journal (in memory where
possible). Time, the network, the apply thread and crashes are simulated.

Most seeds use `shared_log`, a simplified log with two replicas. It commits records, loses leaders and their proposals,
and lets a deposed leader believe for a while that it still leads. Every tenth seed uses real `RaftLog` replicas on the
network and disks of the Raft simulation. That halves the seed rate, because real replicas tick, vote and send
heartbeats, and a third replica also applies every record.

Store snapshots, clean stops, frozen or closed accounts and closed business days are not simulated.
"""
