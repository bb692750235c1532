"""Push events, repeated wake-ups, deleted sessions and last seen, on three nodes of which some are killed.

With `--long`, the clusters have the default timeouts and partitions.
"""
