"""The recovery worker: drives open chains to their end from the leader of each group (docs/concepts/groups.md)."""
