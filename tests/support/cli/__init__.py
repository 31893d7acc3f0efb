"""Fakes for tests of the command line."""
