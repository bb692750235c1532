"""The example messenger, started by its one command, in browsers: blocks, reports, accounts, badges, offline use, drafts, Korean input, two tabs, traffic
and a killed node.

It needs Chromium, Node, and the Python registry for the example's packages. The default tier leaves out long chats, mentions, the traffic,
the features that app stores expect, and the troubles of several devices, double clicks and a lost quorum.
"""
