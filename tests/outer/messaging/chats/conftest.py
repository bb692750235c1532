from collections.abc import Iterator
from pathlib import Path

import pytest

from kit import webhook
from kit.cluster import CALM, Cluster
from messaging.chats.moderator import TIMEOUT_S, TOKEN, Moderator

SETTINGS = {
    "auth.jwt_superuser_claim": "superuser",
    "cluster.chat_presence": True,
    "cluster.delayed": True,
    "cluster.delay_max": "1h",
    "cluster.user_delayed_max": 3,
    "cluster.member_push_filters": "chat/pushed/#",
    "cluster.push_delay": "1s",
    "publish_check.filters": "chat/checked/#",
    "publish_check.timeout": f"{TIMEOUT_S}s",
}


@pytest.fixture(scope="package")
def moderator() -> Moderator:
    return Moderator()


@pytest.fixture(scope="package")
def cluster(magpie: Path, long: bool, moderator: Moderator) -> Iterator[Cluster]:
    cluster = Cluster(magpie, 3, {} if long else CALM, SETTINGS).with_chats()
    token_file = cluster.home / "moderator"
    token_file.write_text(f"{TOKEN}\n")
    with webhook.serving(moderator.answer) as url, cluster.configure({"publish_check.url": url, "publish_check.token_file": token_file}):
        cluster.nodes[0].api.keep_history()
        yield cluster
