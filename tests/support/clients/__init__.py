"""Builds and fake servers for tests of the clients."""
