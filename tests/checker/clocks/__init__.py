"""Gives each group of another mode its own wrong and jumping wall clock."""
