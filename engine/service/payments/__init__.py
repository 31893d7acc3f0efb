"""A leader's part in whole payments (`engine.payments`): it reads their state, and logs their terms and plans."""
