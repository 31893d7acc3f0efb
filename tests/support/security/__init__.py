"""Certificates, tokens and roles for tests of secure clusters."""
