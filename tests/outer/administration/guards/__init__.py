"""Operators can rotate the cluster secret and enable TLS between nodes without downtime, and `magpie ctl` protects them from slips. It needs OpenSSL."""
