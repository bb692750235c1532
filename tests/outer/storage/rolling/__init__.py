"""Upgrades a cluster under load, node by node: from the last release to this version, back, and forth again.

`test_floor.py` covers the clusters whose data format is too old for that.

Nothing acknowledged is missing, duplicated or out of order. History, chats, edits, scheduled messages, a sink and a bridge are in use
throughout, and leaderships are transferred between the versions in both directions. `released.py` builds the last release from the Git
history, unless `--baseline` names its binary. The binary under test is a debug build, which can also play the next release.
"""
