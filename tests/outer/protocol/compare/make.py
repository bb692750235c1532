"""Makes a random conversation from a seed."""

from random import Random

from protocol.compare.steps import AT_ONCE, QUIET, SAME_SEGMENT, Conversation, Step, lasts, legal

TOPICS = ("t/1", "t/2", "t/2/x")
FILTERS = ("t/1", "t/2", "t/+", "t/#", "t/2/+", "t/2/#")
SHARED_TOPICS = ("s/1", "s/2")
SHARED_FILTERS = ("$share/g/s/1", "$share/g/s/+", "$share/h/s/#")


# How often a step does not wait until all is quiet, and how often it goes in the segment of the step before it then.
MANNERS = {"quiet": (0.0, 0.0), "at-once": (0.8, 0.0), "segments": (0.7, 0.9), "mixed": (0.7, 0.5)}


def make(seed: str) -> Conversation:
    random = Random(seed)
    return _Maker(random, *MANNERS[random.choice(list(MANNERS))]).make()


class _Maker:
    def __init__(self, random: Random, haste: float, joins: float) -> None:
        self.random, self.haste, self.joins = random, haste, joins
        self.names = "abcde"[:random.randint(2, 5)]
        self.versions = {name: random.choice((4, 5, 5)) for name in self.names}
        # Who keeps a session, and who is a member of share groups.
        self.lasting = {name: random.random() < 0.5 for name in self.names}
        self.shares = random.random() < 0.2
        self.connected: dict[str, Step] = {}
        self.holding: set[str] = set()
        self.said = 0
        self.steps: list[Step] = []

    def make(self) -> Conversation:
        for _ in range(self.random.choice((6, 10, 14, 20))):
            self.steps.append(self.step())
        if self.random.random() < 0.8:
            self.look_at_what_is_left()
        return legal(self.steps)

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def say(self) -> str:
        self.said += 1
        return f"m{self.said}"

    def pace(self) -> str:
        if not self.chance(self.haste):
            return QUIET
        return SAME_SEGMENT if self.chance(self.joins) else AT_ONCE

    def step(self) -> Step:
        # The same client goes on more often than not, so that there are segments with several packets.
        before = self.steps[-1].client if self.steps else ""
        client = before if before and self.chance(0.5) else self.random.choice(self.names)
        if client not in self.connected:
            return self.connect(client)
        verbs = {"publish": 10, "subscribe": 7, "unsubscribe": 2, "disconnect": 2, "break": 2, "connect": 1, "hold": 1 if self.lasting[client] else 0.3}
        if client in self.holding:
            verbs |= {"hold": 0, "release": 3}
        verb = self.random.choices(list(verbs), list(verbs.values()))[0]
        step: Step = getattr(self, verb.replace("break", "break_off"))(client)
        return step

    def connect(self, client: str) -> Step:
        version = self.versions[client]
        options: dict[str, int | str] = {"version": version, "clean": int(self.chance(0.15 if self.lasting[client] else 0.8)), "node": self.random.randrange(3)}
        if version == 5:
            options["expiry"] = 600 if self.lasting[client] else 0
            options["receive"] = self.random.choice((0, 0, 1, 3))
            options["size"] = self.random.choice((0, 0, 0, 300, 100_000))
            options["aliases"] = self.random.choice((0, 0, 2))
        elif not self.lasting[client]:
            options["clean"] = 1
        if self.chance(0.35):
            options |= {"will": self.random.choice(TOPICS), "will_say": self.say().replace("m", "will"), "will_qos": self.random.randrange(3),
                        "will_retain": int(self.chance(0.5))}
            if version == 5 and self.chance(0.3):
                # Never over while we look: it is published when the session ends, or not at all.
                options["will_delay"] = 500
        step = Step(client, "connect", pace=self.pace()).with_options(**options)
        self.connected[client] = step
        self.holding.discard(client)
        return step

    def publish(self, client: str) -> Step:
        topic = self.random.choice(SHARED_TOPICS if self.shares and self.chance(0.5) else TOPICS)
        options: dict[str, int | str] = {"topic": topic, "say": self.say(), "qos": self.random.randrange(3), "retain": int(self.chance(0.4))}
        if options["retain"] and self.chance(0.25):
            options["say"] = ""
        if self.versions[client] == 5:
            options |= {"properties": int(self.chance(0.15)), "expires": 500 * self.chance(0.1), "alias": self.random.choice((0, 0, 0, 1, 2))}
        if options["say"]:
            options["size"] = 400 * self.chance(0.08)
        return Step(client, "publish", pace=self.pace()).with_options(**options)

    def subscribe(self, client: str) -> Step:
        shared = self.shares and not self.lasting[client] and self.chance(0.5)
        names = self.random.sample(SHARED_FILTERS if shared else FILTERS, self.random.choice((1, 1, 1, 2)))
        options: dict[str, int | str] = {"filter": ",".join(names), "qos": self.random.randrange(3)}
        if self.versions[client] == 5:
            options |= {"no_local": int(not shared and self.chance(0.2)), "as_published": int(not shared and self.chance(0.3)), "handling": self.random.choice((0, 0, 0, 1, 2)),
                        "id": self.random.choice((0, 0, 1, 2, 300))}
        return Step(client, "subscribe", pace=self.pace()).with_options(**options)

    def unsubscribe(self, client: str) -> Step:
        used = [name for step in self.steps if step.client == client and step.verb == "subscribe" for name in step.filters()]
        return Step(client, "unsubscribe", {"filter": self.random.choice(used or list(FILTERS))}, self.pace())

    def disconnect(self, client: str) -> Step:
        connect = self.connected.pop(client)
        options: dict[str, int | str] = {}
        if self.versions[client] == 5:
            options["with_will"] = int(self.chance(0.3))
            if lasts(connect) and self.chance(0.2):
                options["expiry"] = 300
        return Step(client, "disconnect", pace=self.pace()).with_options(**options)

    def break_off(self, client: str) -> Step:
        del self.connected[client]
        return Step(client, "break", pace=self.pace())

    def hold(self, client: str) -> Step:
        self.holding.add(client)
        return Step(client, "hold", pace=self.pace()).with_options(completions=int(self.chance(0.4)))

    def release(self, client: str) -> Step:
        self.holding.discard(client)
        return Step(client, "release", pace=self.pace())

    def look_at_what_is_left(self) -> None:
        """All sessions that last come back; then something is said in each topic, and somebody new looks at what is retained."""
        for client in self.names:
            if client in self.holding and client in self.connected:
                self.steps.append(self.release(client))
            if client not in self.connected and self.lasting[client]:
                step = Step(client, "connect").with_options(version=self.versions[client], node=self.random.randrange(3), expiry=600 * (self.versions[client] == 5))
                self.steps.append(step)
        self.steps.append(Step("z", "connect").with_options(version=5, clean=1, node=self.random.randrange(3)))
        self.steps.append(Step("z", "subscribe", {"filter": "t/#", "qos": 2}))
        self.steps += [Step("z", "publish", {"topic": topic, "say": self.say(), "qos": 1}, AT_ONCE) for topic in TOPICS]
