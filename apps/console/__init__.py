"""The console: pages that show a cluster, and change nothing, to anybody with a browser."""
