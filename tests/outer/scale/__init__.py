"""Many clients, the cost of operations, and long runs."""
