"""Compares what a node serves over HTTP and MQTT with the model."""

import contextlib
import functools
import json

import packets
from kit.api import Json, path
from kit.chats import ask, device, take
from kit.cluster import Node
from kit.mqtt.blocking import Client
from storage.database.model import USERS, Chat, Message
from storage.database.reading import chat_list, check_equal, getter, messages, pages

RELATIONS = {"magpie-edits": "edits", "magpie-deletes": "deletes", "replies-to": "replies_to", "reacts-to": "reacts_to"}


class Oracle:
    def __init__(self, node: Node, chats: list[Chat], ids: dict[tuple[str, int], str]) -> None:
        """`ids` has the node's id for the topic and number of each message."""
        self.node = node
        self.chats = chats
        self.ids = ids

    def check(self, stage: str) -> None:
        for chat in self.chats:
            self.check_history(f"{stage}: {chat.topic}", chat)
        for user in USERS:
            chats = {chat.topic: chat for chat in self.chats if user in chat.members}
            self.check_lists(f"{stage}: {user}", user, chats)
            with contextlib.closing(device(self.node, user)) as client:
                for chat in chats.values():
                    self.check_device(f"{stage}: {user} in {chat.topic}", client, user, chat)

    def check_history(self, what: str, chat: Chat) -> None:
        request = getter(self.node, "messages", chat.topic)
        found = list(messages(request, "before", limit=7))[::-1]
        check_equal(what, [self.normalized(chat, it) for it in found], [self.expected(chat, it) for it in chat.messages])
        if found:
            start_ms = found[len(found) // 3]["published_ms"]
            forwards = list(messages(request, "after", limit=11, **{"from": start_ms}))
            check_equal(f"{what}, from {start_ms}", forwards, [it for it in found if it["published_ms"] >= start_ms])

    def check_lists(self, what: str, user: str, chats: dict[str, Chat]) -> None:
        memberships = {it["filter"]: it for it in self.node.api.get(path("users", user, "memberships"))["memberships"]}
        rows = {row["topic"]: row for row in chat_list(self.node, user)}
        check_equal(f"{what}, the topics", [sorted(memberships), sorted(rows)], [sorted(chats)] * 2)
        for topic, chat in chats.items():
            member = chat.members[user]
            found = memberships[topic] | rows[topic]
            found["read"] = self.last_upto(chat, found["read"])
            expected = chat.row(user) | member.options | {"joined_at_ms": member.joined_at_ms}
            for name in ("newest", "newest_edit"):
                found[name] = found[name] and found[name]["id"]
                expected[name] = expected[name] and self.ids[topic, expected[name]]
            check_equal(f"{what} in {topic}", {name: found[name] for name in expected}, expected)

    def check_device(self, what: str, client: Client, user: str, chat: Chat) -> None:
        found = [it["id"] for it in messages(functools.partial(history_page, client, chat.topic), "before", limit=25)]
        check_equal(f"{what}, history", found[::-1], [self.ids[chat.topic, it.number] for it in chat.readable(user)])
        if chat.members[user].options["receipts"]:
            answers = pages(lambda query: ask(client, chat.topic, readers=True, **query), "after")
            receipts = dict.fromkeys(chat.members, 0) | {it["user"]: self.last_upto(chat, it["read"]) for page in answers for it in page["readers"]}
            check_equal(f"{what}, receipts", receipts, {name: chat.last_upto(it.read) if it.options["receipts"] else 0 for name, it in chat.members.items()})

    def expected(self, chat: Chat, message: Message) -> Json:
        fields = {"id": self.ids.get((chat.topic, message.number)), "published_ms": message.time_ms, "sender": message.sender, "retain": False}
        if message.relation:
            fields[message.relation] = message.target if message.target in self.numbers(chat).values() else "absent"
        return fields | message.content | {"user_properties": by_name(message.properties)}

    def normalized(self, chat: Chat, found: Json) -> Json:
        """Replaces the property that names another message by a field with its number."""
        pairs = found.get("user_properties", [])
        relations = {RELATIONS[name]: value for name, value in pairs if name in RELATIONS}
        for name in ("edits", "deletes"):
            check_equal(f"the field {name} of {found}", found.get(name), relations.get(name))
        targets = {name: self.numbers(chat).get(value, "absent") for name, value in relations.items()}
        return found | targets | {"user_properties": by_name([pair for pair in pairs if pair[0] not in RELATIONS])}

    def numbers(self, chat: Chat) -> dict[str, int]:
        return {self.ids[chat.topic, it.number]: it.number for it in chat.messages}

    def last_upto(self, chat: Chat, marker: str) -> int:
        return max((number for new_id, number in self.numbers(chat).items() if new_id <= marker), default=0)


def by_name(pairs: list[list[str]]) -> list[list[str]]:
    return sorted(pairs, key=lambda pair: pair[0])


def history_page(client: Client, topic: str, query: Json) -> Json:
    client.send(packets.publish(f"$history/{topic}", json.dumps(query).encode(), version=4))
    return json.loads(take(client, "$history/"))
