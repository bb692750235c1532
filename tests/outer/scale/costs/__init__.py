"""What the operations of a large messenger cost in snapshots, bytes, messages between nodes and log entries.

Counts are checked, and times are only printed, in a table at the end. With `--baseline`, an older release build gets a column of its own,
and need not meet the goals.
"""
