"""The TCP transport and wire format that the replicas of one group use to exchange Raft messages."""
