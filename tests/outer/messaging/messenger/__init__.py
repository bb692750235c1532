"""The messenger of docs/tutorials/messenger.md with devices that sleep and wake, while nodes and the push webhook are killed and restarted.

Devices publish directly, and users join and leave chats all the time. members.py decides which messages each device must and must not have. The suite
also checks senders, order, push notifications, presence events, chat lists and the history, the last two also after a node is wiped and all lose power.
The seed chooses the writers, the changes of members, and the faults. Without `--long` there are few users, and the only fault is one killed node.

Before that, other files test the example's own code: its limits, blocks and notifications, and a kill at every step of each action.

It needs the example's packages, and root and loop devices for the power loss. The parameters are `users` (at least 20), and `long_chat`, the number of
messages that a new device scrolls back through.
"""
