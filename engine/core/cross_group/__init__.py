"""Cross-group transactions (docs/concepts/groups.md): a *plan* lays a chain out over groups, *steps* are what each
group logs of it, and one driver says which step comes next."""
