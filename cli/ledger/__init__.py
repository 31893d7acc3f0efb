"""Commands about accounts and transfers: to make and post them, to find them, and to check that they add up."""
