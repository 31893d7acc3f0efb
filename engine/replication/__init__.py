"""The replicated log of one group. This is the only package that imports PySyncObj.

`interface` defines the API that the service uses. `raft` implements it for several replicas, and `single_replica_log`
for one. Both store their records in the write-ahead log (`wal`).
"""
