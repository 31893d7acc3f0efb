"""Decides who may call what: certificates and tokens, roles, owners, and per-caller limits."""
