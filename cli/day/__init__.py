"""Commands that close business days and report on them."""
