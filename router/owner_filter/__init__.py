"""Filters event streams and searches for transfers by the owners of their accounts.

Only a router can do this, because the group that publishes a cross-group transfer may not know the other account.
"""
