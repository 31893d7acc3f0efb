"""Generates a long history of single payments without a network, and measures what that history costs."""
