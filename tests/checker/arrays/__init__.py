"""Checks the other modes while routers post every simple transaction in an array."""
