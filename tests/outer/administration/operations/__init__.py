"""An operator changes and inspects four nodes with 120 devices only through the HAProxy of Compose. It needs HAProxy, Chromium and Node.

The tests use every command, route and dashboard page. They share one cluster, and the files run in the order of their numbers.
"""
