"""In-memory disks and scripted peers for tests of the replicated log."""
