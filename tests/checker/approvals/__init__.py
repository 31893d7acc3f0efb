"""Sends a disaster history through proposals, and checks that none runs twice or without its approval."""
