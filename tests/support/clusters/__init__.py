"""Running nodes and clusters, and tools that observe them."""
