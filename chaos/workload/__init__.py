"""Generates a banking workload against a running cluster through the public client, and records every call."""
