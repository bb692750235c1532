"""What the simulation does not cover of chats, edits, scheduled messages and the publish check, on three nodes.

The files share one cluster, and run in the order of their names. With `--long`, the cluster has the default timeouts and partitions.
"""
