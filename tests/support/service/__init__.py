"""Fakes and harnesses for tests of one replica's service."""
