"""Serves whole payments on top of a server's own handlers for transfers and reads. Routers and replicas share it."""
