"""Presents the result of a chaos run as text, as JSON and as an HTML page with a timeline."""
