"""Exports the metrics and traces of a server process."""
