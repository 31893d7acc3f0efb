"""The router, which forwards requests to the groups that own their accounts and drives cross-group transactions.

A router stores nothing on disk, so a cluster can run any number of routers and can lose any of them at any time.
"""
