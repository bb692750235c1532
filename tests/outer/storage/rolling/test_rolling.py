"""The upgrade from the last release, stage by stage."""

import itertools

import pytest

from durable import show, trial
from kit.cluster import STEADY, Cluster
from storage.rolling import format_7, format_8, format_9, released, stages
from storage.stored.sample import SETTINGS

pytestmark = [pytest.mark.debug, pytest.mark.story]


@pytest.fixture(scope="module")
def release(baseline):
    return baseline or released.binary() or pytest.skip(released.MISSING)


@pytest.fixture(scope="module")
def rig(release, magpie, long, random, seed):
    with Cluster(release, 3, {} if long else STEADY, SETTINGS | format_8.SETTINGS).with_chats() as cluster:
        rig = stages.Upgrade(cluster, magpie, random, seed, slowdown=1 if long else 4)
        yield rig
        rig.stop()
        rig.chat.stop()


@pytest.fixture(scope="module")
def figures():
    yield (rows := [])
    show(rows)


@pytest.fixture(autouse=True)
def logs_of_a_failure(request, rig):
    failures = request.session.testsfailed
    yield
    if request.session.testsfailed > failures:
        for node in rig.cluster.nodes:
            print(f"-- the last lines of {node.name}\n{node.log_tail(40)}")


# The first test may have to build the release.
@pytest.mark.timeout(4800)
def test_three_nodes_run_the_last_release(rig):
    assert [node["version"] for node in rig.first.api.get("/nodes")["nodes"]] == [released.NAME] * 3


def test_a_chat_gets_history_a_member_a_sink_and_a_bridge(rig):
    rig.chat.start()


def test_users_get_pages_of_memberships(rig):
    rig.memberships.start()


def test_sessions_get_a_backlog(rig):
    rig.backlog.start()


def test_clients_start_and_subscribe(rig):
    print(rig.start())


def raise_format(rig):
    """If this version has no format to add, the cluster gets that of the next version."""
    return stages.switch_on(rig) if rig.formats.has_newer() else stages.go_on(rig)


def upgrade_again(rig):
    if rig.formats.written() != {rig.formats.newest}:
        pytest.skip("the cluster has the format of the next version already")
    return stages.go_on(rig)


@pytest.mark.parametrize("stage", [
    pytest.param(stages.begin, id="one node is upgraded, and one is killed"),
    pytest.param(stages.finish, id="all are upgraded, and one goes back and forth"),
    pytest.param(raise_format, id="the cluster writes the new format"),
    pytest.param(upgrade_again, id="all go to the next version and its format", marks=pytest.mark.long),
], scope="class")
class TestStage:
    def test_nothing_is_lost(self, rig, figures, stage):
        with rig.chat.going_on():
            print(trial(rig, stage.__name__, stage, figures))
        print(rig.chat.verify())

    def test_the_memberships_are_whole(self, rig, stage):
        rig.memberships.change_and_verify()

    @pytest.mark.parametrize("features", [format_7, format_8, format_9], ids=["format 7", "format 8", "format 9"])
    def test_the_features_work_across_nodes(self, rig, stage, features):
        """Checks both directions between two releases, or one pair of nodes if all run the same."""
        pairs = list(itertools.pairwise([*rig.cluster.nodes, rig.cluster.nodes[0]]))
        for one, other in [(one, other) for one, other in pairs if one.magpie != other.magpie] or pairs[:1]:
            features.verify(one, other)


def test_the_backlog_of_all_versions_arrives(rig):
    rig.backlog.drain(rig.first, "late")
