"""The other users, who have chats in every partition and must not notice the greedy one."""

import asyncio
import json

from messaging.fairness.service import PARTITIONS, PERSISTENT_S, SmallService, connected, name_in, new_key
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

    def __init__(self, service: SmallService) -> None:
        self.service = service
        self.groups = [service.chat(partition, CHATTING) for partition in range(PARTITIONS)]
        self.with_ben = [service.chat(partition, ["ann", "ben"]) for partition in range(PARTITIONS)]
        self.ben = service.login("ben")
        self.queued: set[tuple[str, str]] = set()

    async def begin(self) -> None:
        await (await connected(self.ben, PERSISTENT_S)).close()
        await self.are_served()

    async def are_served(self) -> None:
        """In each partition, Ann takes a session, a key, history, queue space and retained bytes."""

        async def use(partition: int, topic: str) -> None:
            device = await connected(self.service.login("ann", partition), PERSISTENT_S)
            try:
                await device.publish(topic, device.name.encode(), properties=new_key())
                self.queued.add((topic, device.name))
                await device.publish(name_in(partition, "status/ann/"), bytes(2000), retain=True)
            finally:
                await device.close(0)

        errors = await asyncio.gather(*map(use, range(PARTITIONS), self.with_ben), return_exceptions=True)
        check(not any(errors), f"{[error for error in errors if error]}")
