"""Commands for backup, restore, standby clusters and offline verification of data folders."""
