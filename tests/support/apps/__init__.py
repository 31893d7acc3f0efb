"""Fakes and sample files for tests of the applications."""
