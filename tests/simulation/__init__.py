"""Deterministic simulation of real `RaftLog` replicas in virtual time, with network and disk faults."""
