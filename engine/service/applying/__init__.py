"""Applies committed log records in order, and runs reads between them. Start reading at `applier`."""
