"""Generates the pages of docs/reference from the code that they describe. Run it with `make reference`."""
