//! Clusters of several versions. One beyond the newest stands for the next.

use std::time::Duration;

use magpie_partitions::{Error, Fatal, StartError};
use magpie_state::control::MemberState;
use magpie_state::partition::PartitionState;
use magpie_state::{PartitionId, Version};

use super::harness::{Nodes, PARTITIONS, eventually};

const OLD: Version = Version::NEWEST;
const NEXT: Version = Version(Version::NEWEST.0 + 1);

impl Nodes {
    /// Stops a node and starts it again with another binary.
    fn exchange(&mut self, number: u64, newest: Version) {
        self.kill(number);
        self.newest = newest;
        self.start(number);
        self.all_ready();
    }

    /// Waits until all running nodes, all directories and all partitions are of a version.
    fn all_write(&self, version: Version) {
        let status = || {
            let all = self.running.values();
            let status = all.map(|node| {
                (
                    node.plane.formats.upgrade_status(),
                    node.identity_file.format(),
                )
            });
            status.collect::<Vec<_>>()
        };
        eventually(status, || {
            let mut all = self.running.values();
            let is_there = all.all(|node| {
                let allows = |version| node.plane.control.allows(version);
                let mut partitions = (0..PARTITIONS).map(PartitionId);
                allows(version)
                    && !allows(Version(version.0 + 1))
                    && node.identity_file.format() == version
                    && partitions.all(|partition| {
                        let group = node.groups.partition(partition);
                        group.is_none_or(|group| {
                            group.with_state(PartitionState::version) == version
                        })
                    })
            });
            is_there.then_some(())
        });
    }

    fn upgrade(&self, through: u64) -> Result<magpie_partitions::Upgrade, Error> {
        let node = self.node(through);
        node.block_on(node.plane.formats.upgrade())
    }
}

/// In this order: as an operator would meet it. Forming a cluster takes longer than all of it.
#[test]
fn a_cluster_is_upgraded_node_by_node_and_then_raised() {
    let mut nodes = Nodes::new(&[1, 2, 3]);
    nodes.newest = OLD;
    (1..=3).for_each(|number| nodes.start(number));
    nodes.all_ready();
    assert!(matches!(nodes.upgrade(1), Err(Error::Refused(_))));

    // New binaries on old data; and one back.
    nodes.exchange(1, NEXT);
    nodes.exchange(2, NEXT);
    let Err(Error::Refused(why)) = nodes.upgrade(1) else {
        panic!("one node is old");
    };
    assert!(why.contains("node-3"), "{why}");
    // A third kill of node 2 in a row would count as a crash loop.
    nodes.exchange(1, OLD);
    nodes.exchange(1, NEXT);
    nodes.all_write(OLD);

    // A dead old node is named, and holds it up.
    nodes.kill(3);
    let status = eventually(
        || "node 3 is not down",
        || {
            let status = nodes.node(1).plane.formats.upgrade_status();
            let mut waits_for = status.waits_for.iter();
            let is_named = waits_for.any(|it| it.name == "node-3" && it.why.contains("is down"));
            is_named.then_some(status)
        },
    );
    assert_eq!((status.to, status.prepared), (Some(NEXT.0), false));
    assert!(nodes.upgrade(2).is_err());
    assert!(nodes.node(1).is_ready(), "{}", nodes.node(1).why_not());

    nodes.newest = NEXT;
    nodes.start(3);
    nodes.all_ready();
    nodes.all_write(OLD);
    let raised = eventually(|| "not all answer", || nodes.upgrade(2).ok());
    assert_eq!((raised.format, raised.to), (NEXT.0, None));
    nodes.all_write(NEXT);
    assert!(nodes.running.values().all(|node| node.is_ready()));

    // For good: on this data, and for a newcomer.
    nodes.kill(3);
    nodes.newest = OLD;
    let refused = nodes.open(3).unwrap_err();
    assert!(
        matches!(refused, magpie_storage::Error::NewerFormat { found, .. } if found == NEXT.0),
        "{refused}"
    );
    nodes.start(4);
    let why = eventually(
        || nodes.node(4).why_not(),
        || {
            let why = nodes.node(4).why_not();
            why.contains("start a newer one").then_some(why)
        },
    );
    assert!(why.contains(&format!("data format {NEXT}")), "{why}");
    nodes.wipe(4);
    nodes.newest = NEXT;
    nodes.start(3);
    nodes.start(4);
    nodes.all_ready();
    nodes.all_write(NEXT);
}

#[test]
fn a_prepared_raise_waits_for_all_and_can_be_taken_back() {
    let mut nodes = Nodes::new(&[1, 2, 3]);
    nodes.newest = OLD;
    (1..=3).for_each(|number| nodes.start(number));
    nodes.all_ready();
    for number in 1..=3 {
        nodes.exchange(number, NEXT);
    }
    // Node 3 can, and is stopped before it has confirmed.
    let raise = magpie_state::control::Raise {
        to: NEXT,
        attempt: 7,
    };
    nodes.kill(3);
    let node = nodes.node(1);
    let prepare = magpie_state::control::ControlCommand::PrepareRaise(raise);
    node.block_on(node.plane.control.propose(prepare)).unwrap();
    let formats = |nodes: &Nodes| {
        let all = nodes.running.values();
        all.map(|node| node.identity_file.format())
            .collect::<Vec<_>>()
    };
    let wait_for = |nodes: &Nodes, format| {
        eventually(
            || formats(nodes),
            || formats(nodes).iter().all(|it| *it == format).then_some(()),
        );
    };
    wait_for(&nodes, NEXT);
    let status = nodes.node(2).plane.formats.upgrade_status();
    assert!(status.prepared && status.format == OLD.0, "{status:?}");
    assert!(!nodes.node(1).plane.control.allows(NEXT));
    let down = |nodes: &Nodes| {
        nodes.node(1).state(|state| {
            let mut members = state.members().values();
            members.any(|member| member.state == MemberState::Down)
        })
    };
    eventually(|| "node 3 is not down", || down(&nodes).then_some(()));

    let node = nodes.node(2);
    let status = node.block_on(node.plane.formats.cancel_upgrade()).unwrap();
    assert!(!status.prepared);
    wait_for(&nodes, OLD);
    // So the old binary starts again, and meets what it passes over or knows.
    nodes.newest = OLD;
    nodes.start(3);
    nodes.exchange(1, OLD);
    nodes.exchange(1, NEXT);
    nodes.exchange(3, NEXT);
    nodes.all_write(OLD);
    let raised = eventually(|| "not all answer", || nodes.upgrade(3).ok());
    assert_eq!(raised.format, NEXT.0);
    nodes.all_write(NEXT);
}

#[test]
fn a_cluster_forms_with_what_all_seeds_know_and_follows_by_itself() {
    let mut nodes = Nodes::new(&[1, 2, 3]);
    nodes.upgrade_after = Duration::from_secs(1);
    nodes.newest = NEXT;
    nodes.start(1);
    nodes.start(2);
    nodes.newest = OLD;
    nodes.start(3);
    nodes.all_ready();
    nodes.all_write(OLD);
    nodes.exchange(3, NEXT);
    nodes.all_write(NEXT);
}

#[test]
fn a_cluster_of_the_next_version_writes_it_from_the_start() {
    let mut nodes = Nodes::new(&[1]);
    nodes.newest = NEXT;
    nodes.start(1);
    nodes.all_ready();
    nodes.all_write(NEXT);
    // What needs a newer version is not a broken disk.
    let error = magpie_storage::Error::NewerFormat {
        path: nodes.dir(1),
        found: 9,
        known: 1,
    };
    let error = StartError::from_storage(&nodes.dir(1), &error);
    assert!(matches!(error, StartError::Newer(_)));
    let unreadable = magpie_raft::Failure::Newer("entry 7".into());
    assert!(matches!(Fatal::from(unreadable), Fatal::Newer(why) if why.contains("entry 7")));
}
