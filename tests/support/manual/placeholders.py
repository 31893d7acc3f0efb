"""Completes the examples of cluster.yml, which have no working cluster id."""


def fill_in(text: str) -> str:
    """Replace the placeholders of an example, as its operator must."""
    return text.replace("YOUR_CLUSTER_ID", "d" * 32).replace("YOUR_HASH_SEED", "7")
