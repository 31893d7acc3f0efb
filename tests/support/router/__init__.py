"""In-memory groups and networks for tests of the router."""
