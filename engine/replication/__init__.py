"""The replicated log of one group. This is the only package that imports PySyncObj.

`interface` defines the API that the service uses. `raft` implements it for a group of any size, and stores its
records in the write-ahead log (`wal`).
"""
