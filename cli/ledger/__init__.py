"""Commands that create accounts, post and search transfers, and check that the books balance."""
