"""The console: a read-only web interface that shows a cluster's health, accounts and transfers."""
