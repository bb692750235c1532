"""The files of tests share the users and what they have said, and run in the order of their names."""

import contextlib
from random import Random

import pytest

from kit import webhook
from kit.cluster import STEADY
from messaging.messenger.phones import PushService
from messaging.messenger.service import Service
from messaging.messenger.world import World

# All devices come from the address of the load balancer.
SETTINGS = {"max_connect_rate_per_address": 0, "cluster.events": True}


@pytest.fixture(scope="package")
def push():
    return PushService()


@pytest.fixture(scope="package")
def service(magpie, long, push):
    with webhook.receiving(push.take) as url, Service(magpie, url, {} if long else STEADY, SETTINGS).running() as service:
        yield service


@pytest.fixture(scope="package")
def world(service, push, seed, long, parameter):
    with contextlib.closing(World(service, push, Random(seed))) as world:
        world.long_chat.write(parameter("long_chat", 100_000 if long else 1200))
        world.settle_in(parameter("users", 200 if long else 20))
        world.observe()
        yield world
