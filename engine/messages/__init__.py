"""Converts between the API's messages and the engine's rows, for replicas and routers alike."""
