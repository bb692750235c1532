"""Proves that nothing else arrives, without waiting for a time: messages of one topic arrive in order, so a final message marks the end."""

from clients import Message, Paho

END = b"end"


def before_end(subscriber: Paho) -> list[Message]:
    """Takes the messages that arrive before the first with the payload END."""
    messages = []
    while (message := subscriber.take(1)[0]).payload != END:
        messages.append(message)
    return messages
