"""The example messenger, started by its one command, in browsers: blocks, reports, accounts, badges, offline use, drafts, Korean input, two tabs, traffic
and a killed node.

It needs Chromium, Node, and the Python registry for the example's packages. With `--long`, a chat catches up on more messages than it holds when open.
"""
