"""The features for messengers and backends, and the examples that use them."""
