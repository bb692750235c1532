"""Clusters of up to nine nodes that lose some: rebuilds, five replicas, and partitions without a majority.

The tests print the times that they measure. One of them needs HAProxy.
"""
