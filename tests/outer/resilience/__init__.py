"""Crashes, network partitions, slow nodes and a failing environment."""
