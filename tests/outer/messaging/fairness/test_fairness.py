import asyncio
import multiprocessing
import time

import pytest

from kit import webhook
from kit.api import path
from messaging.fairness import chatter
from messaging.fairness.greedy import PHASE_S, Greedy
from messaging.fairness.others import CHATTING, Archive, Others
from messaging.fairness.service import SmallService, connected, eventually

pytestmark = pytest.mark.release

# Each has its limit in `ctl top`, and the setting whose alarm it raises.
ACTS = (
    pytest.param(Greedy.sessions, "sessions", None, id="opens_sessions"),
    pytest.param(Greedy.history, "history_bytes", None, id="fills_history_with_properties"),
    pytest.param(Greedy.keys, "keys", "keys_max", id="fills_the_idempotency_keys"),
    pytest.param(Greedy.retained, "retained_bytes", "retained_bytes_max", id="fills_the_retained_bytes"),
    pytest.param(Greedy.mutes, None, None, id="mutes_a_long_topic"),
    pytest.param(Greedy.typing, None, None, id="types"),
    pytest.param(Greedy.unstored, None, None, id="floods_a_chat_at_qos_0"),
    pytest.param(Greedy.expiry, None, None, id="staggers_the_expiry_of_her_messages"),
    pytest.param(Greedy.sink, None, None, id="writes_what_a_sink_rejects"),
    pytest.param(Greedy.queue, "queued_bytes", "message_hold_bytes", id="fills_the_queues"),
)


@pytest.fixture(scope="module")
def loop():
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture(scope="module")
def archive():
    return Archive()


@pytest.fixture(scope="module")
def service(magpie, archive):
    with webhook.receiving(archive.take) as url, SmallService(magpie, url).running() as service:
        yield service


@pytest.fixture(scope="module")
def others(service, loop):
    others = Others(service)
    loop.run(others.begin())
    return others


@pytest.fixture(scope="module")
def stop_chatting(service, others):
    """Starts the steady messages. The function ends them, and returns them all."""
    # A fork would copy the locks of this process's threads.
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, context.Pool(1) as pool:
        is_over = manager.Event()
        chatting = pool.apply_async(chatter.run, ([service.login(user) for user in CHATTING], others.groups, is_over))

        def stop():
            is_over.set()
            return chatting.get()

        yield stop


@pytest.fixture(scope="module")
def member(service, others, stop_chatting):
    """She begins when the steady messages have begun."""
    return Greedy(service, others)


@pytest.fixture(scope="module")
def phases():
    """The quiet and the greedy phase of each act."""
    return {}


@pytest.fixture(scope="module")
def accepted(others, stop_chatting):
    """The topics and texts of all messages that the broker has accepted from the others."""
    return others.queued | {(it.topic, it.text) for it in stop_chatting() if not it.code}


def test_she_cannot_take_the_client_id_of_another_user(member, loop):
    loop.run(member.client_id())


@pytest.mark.parametrize(("act", "limit", "setting"), ACTS)
def test_the_others_are_refused_nothing_when_she(member, others, loop, phases, act, limit, setting):
    start = time.monotonic()
    loop.run(asyncio.sleep(PHASE_S))
    quiet = (start, time.monotonic())
    print(loop.run(act(member)))
    phases[act.__name__] = (quiet, member.phase)
    loop.run(others.are_served())
    if limit:
        member.is_named(limit, setting)


def test_all_steady_messages_are_accepted_and_delivered(stop_chatting, phases):
    sent = stop_chatting()
    quiet = [phase for phase, _ in phases.values()]
    print(f"The PUBACK p99 of {len(sent)} messages; the goal is a ratio of at most 2:")
    for name, (_, greedy) in phases.items():
        print(f"{name:12}{chatter.compare(sent, quiet, [greedy])}")
    print(f"{'all phases':12}{chatter.compare(sent, quiet, [phase for _, phase in phases.values()])}")
    failed = [it for it in sent if it.code or not it.is_delivered]
    assert sent and not failed, f"{len(failed)} of {len(sent)} messages were refused or not delivered: {failed[:3]}"


def test_an_offline_user_gets_all_his_queued_messages(others, loop):
    ben = loop.run(connected(others.ben))
    assert loop.run(eventually(lambda: others.queued <= ben.messages())), f"Ben lacks {len(others.queued - ben.messages())} of {len(others.queued)} messages"


def test_the_history_has_all_messages_of_the_others(service, others, accepted):
    missing = set(accepted)
    for topic in others.groups + others.with_ben:
        for page in next(service.nodes).api.pages(path("messages", topic), **{"limit": 1000, "from": 0}):
            missing -= {(topic, it["payload"]) for it in page["messages"]}
    assert not missing, f"the history lacks {len(missing)} messages"


def test_the_receiver_of_the_sink_has_all_messages_of_the_others(archive, accepted, loop):
    assert loop.run(eventually(lambda: accepted <= archive.messages)), f"the receiver lacks {len(accepted - archive.messages)} messages"
