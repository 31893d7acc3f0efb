"""The binary formats of rows, log records and texts."""
