"""Customers' statements of a month: read once it is closed, and written as banks and people take them."""
