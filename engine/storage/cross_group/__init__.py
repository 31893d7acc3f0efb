"""What the store knows of transactions between groups: their states, what is open, and answers from the record."""
