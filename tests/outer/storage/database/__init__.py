"""The guide to moving from PostgreSQL works as printed, and random chats equal a model after an import, changes, a dump and another import.

It needs PostgreSQL and Node.
"""
