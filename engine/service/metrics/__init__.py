"""Counts a replica's activity and exposes it as Prometheus metrics (docs/operating/monitor.md)."""
