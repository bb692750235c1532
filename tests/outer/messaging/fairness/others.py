"""The other users, who have chats in every partition and must not notice the greedy one."""

import asyncio
import json
from urllib.parse import quote

from chatter import Sent
from rig import PARTITIONS, PERSISTENT_S, Rig, connected, eventually, name_in, new_key

from messenger_history import call
from report import check

CHATTING = [f"user{number}" for number in range(4)]
REJECTED = "indigestible"


class Archive:
    """A sink's receiver, which rejects one text."""

    def __init__(self) -> None:
        self.messages: set[tuple[str, str]] = set()

    def take(self, body: bytes) -> int:
        batch = {(event["subject"], event["data"]) for event in json.loads(body)}
        if any(text == REJECTED for _, text in batch):
            return 422
        self.messages |= batch
        return 204


class Others:
    """Ann writes to Ben, who is offline from the start to the end."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.groups = [rig.chat(partition, CHATTING) for partition in range(PARTITIONS)]
        self.with_ben = [rig.chat(partition, ["ann", "ben"]) for partition in range(PARTITIONS)]
        self.ben = rig.login("ben")
        self.queued: set[tuple[str, str]] = set()
        self.chatted: set[tuple[str, str]] = set()

    async def begin(self) -> None:
        await (await connected(self.ben, PERSISTENT_S)).close()
        await self.are_served()

    async def are_served(self) -> None:
        """In each partition, Ann takes a session, a key, history, queue space and retained bytes."""

        async def use(partition: int, topic: str) -> None:
            device = await connected(self.rig.login("ann", partition), PERSISTENT_S)
            try:
                await device.publish(topic, device.name.encode(), properties=new_key())
                self.queued.add((topic, device.name))
                await device.publish(name_in(partition, "status/ann/"), bytes(2000), retain=True)
            finally:
                await device.close(0)

        errors = await asyncio.gather(*map(use, range(PARTITIONS), self.with_ben), return_exceptions=True)
        check(not any(errors), f"{[error for error in errors if error]}")

    def have_chatted(self, sent: list[Sent]) -> str:
        self.chatted = {(it.topic, it.text) for it in sent if not it.code}
        failed = [it for it in sent if it.code or not it.is_delivered]
        check(sent and not failed, f"{len(failed)} of {len(sent)} messages were refused or not delivered: {failed[:3]}")
        return f"{len(sent)} messages"

    async def have_their_queue(self) -> None:
        ben = await connected(self.ben)
        check(await eventually(lambda: self.queued <= ben.messages()), f"Ben lacks {len(self.queued - ben.messages())} of {len(self.queued)} messages")

    def have_their_history(self) -> None:
        missing = self.queued | self.chatted
        for topic in self.groups + self.with_ben:
            start = "from=0"
            while start:
                page = call(next(self.rig.nodes), "GET", f"/messages/{quote(topic, safe='')}?limit=1000&{start}")
                missing -= {(topic, it["payload"]) for it in page["messages"]}
                start = page["next"] and f"after={page['next']}"
        check(not missing, f"the history lacks {len(missing)} messages")

    async def are_archived(self, archive: Archive) -> None:
        wanted = self.queued | self.chatted
        check(await eventually(lambda: wanted <= archive.messages), f"the receiver lacks {len(wanted - archive.messages)} messages")
