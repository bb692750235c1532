//! How clusters begin.

use std::time::Duration;

use futures::FutureExt as _;
use magpie_state::control::Settings;
use magpie_state::{ClusterId, Version};

use super::harness::{Nodes, eventually};
use crate::identity_file::Founding;

#[test]
fn a_node_without_seeds_is_a_cluster_of_one() {
    let mut nodes = Nodes::new(&[]);
    nodes.start(1);
    nodes.all_ready();
    let cluster = nodes.node(1).state(|state| state.cluster()).unwrap();
    nodes.replicated_on(&nodes.ids());
    nodes.kill(1);
    nodes.start(1);
    nodes.all_ready();
    assert_eq!(nodes.node(1).state(|state| state.cluster()), Some(cluster));
}

#[test]
fn a_founder_starts_its_control_group_although_the_call_was_cancelled() {
    let mut nodes = Nodes::new(&[1, 2]);
    nodes.start(1);
    let node = nodes.node(1);
    let founding = Founding {
        cluster: ClusterId(7),
        settings: Settings {
            partitions: 1,
            replication_factor: 1,
            direct_filters: Vec::new(),
        },
        members: vec![node.plane.node.member()],
        version: Version::NEWEST,
    };
    let cancelled = node.block_on(async {
        node.plane
            .formation
            .take_on_founding(founding)
            .now_or_never()
    });
    assert_eq!(cancelled, None);
    eventually(|| node.why_not(), || node.groups.control().map(drop));
}

#[test]
fn three_seeds_form_one_cluster() {
    let nodes = Nodes::three();
    nodes.know(&nodes.ids());
    nodes.replicated_on(&nodes.ids());
    let clusters: std::collections::BTreeSet<_> = nodes
        .running
        .values()
        .map(|node| node.state(|state| state.cluster()))
        .collect();
    assert_eq!(clusters.len(), 1);
}

#[test]
fn a_subset_of_the_seeds_waits_for_the_others_in_any_order() {
    let mut nodes = Nodes::new(&[1, 2, 3]);
    nodes.start(3);
    nodes.start(1);
    let missing = nodes.address(2);
    for number in [1, 3] {
        eventually(
            || nodes.node(number).why_not(),
            || {
                nodes
                    .node(number)
                    .why_not()
                    .contains(&missing)
                    .then_some(())
            },
        );
    }
    // Several rounds later, and after a restart, still none.
    std::thread::sleep(Duration::from_secs(2));
    nodes.kill(1);
    nodes.start(1);
    assert!(
        nodes
            .running
            .values()
            .all(|node| node.groups.control().is_none())
    );
    nodes.start(2);
    nodes.all_ready();
    nodes.know(&nodes.ids());
}

#[test]
fn founders_that_die_while_they_form_go_on_after_a_restart() {
    let mut nodes = Nodes::new(&[1, 2, 3]);
    for number in 1..=3 {
        nodes.start(number);
    }
    // As soon as the first record is on disk, everything dies.
    eventually(
        || "a founding record",
        || {
            let mut all = nodes.running.values();
            all.any(|node| node.identity_file.founding().is_some())
                .then_some(())
        },
    );
    for number in 1..=3 {
        nodes.kill(number);
    }
    for number in 1..=3 {
        nodes.start(number);
    }
    nodes.all_ready();
    nodes.know(&nodes.ids());
}

#[test]
fn seeds_that_disagree_do_not_form() {
    let mut nodes = Nodes::new(&[1, 2]);
    nodes.start(1);
    nodes.set_seeds(&[1, 2, 3]);
    nodes.start(2);
    eventually(
        || nodes.node(1).why_not(),
        || {
            let why = nodes.node(1).why_not();
            why.contains("another list of seeds").then_some(())
        },
    );
    assert!(
        nodes
            .running
            .values()
            .all(|node| node.groups.control().is_none())
    );
}

#[test]
fn a_node_that_is_no_seed_joins() {
    let mut nodes = Nodes::new(&[1, 2]);
    nodes.start(3);
    nodes.start(1);
    nodes.start(2);
    nodes.all_ready();
    nodes.know(&nodes.ids());
    nodes.replicated_on(&nodes.ids());
}

#[test]
fn only_a_cluster_of_one_stops_for_a_seed_of_another_cluster() {
    let mut nodes = Nodes::new(&[]);
    nodes.start(3);
    nodes.set_seeds(&[1, 2]);
    nodes.start(1);
    nodes.start(2);
    nodes.all_ready();
    nodes.set_seeds(&[1, 2, 3]);
    for number in [1, 3] {
        nodes.kill(number);
        nodes.start(number);
    }
    nodes.not_ready(3, "split cluster");
    let (larger, stray) = (nodes.running.remove(&1).unwrap(), nodes.address(3));
    let reports = |seeds: &[&str]| {
        eventually(
            || larger.plane.status(),
            || {
                let found = larger.plane.status().foreign_seeds;
                let is_reported = found.iter().map(|it| &it.seed).eq(seeds);
                (is_reported && larger.is_ready()).then_some(())
            },
        );
    };
    reports(&[&stray]);
    // A seed that is down stops counting.
    nodes.kill(3);
    reports(&[]);
}

#[test]
fn more_seeds_than_a_cluster_may_have_nodes_do_not_form() {
    let mut nodes = Nodes::new(&Vec::from_iter(1..=65));
    nodes.start(1);
    nodes.not_ready(1, "at most 64 nodes");
}

#[test]
fn a_node_with_a_cluster_id_joins_only_that_cluster() {
    let mut nodes = Nodes::new(&[]);
    nodes.start(1);
    nodes.start(2);
    nodes.all_ready();
    let id_of = |nodes: &Nodes, number| nodes.node(number).plane.status().cluster_id;
    nodes.cluster_id = id_of(&nodes, 2);
    nodes.set_seeds(&[1]);
    nodes.start(3);
    nodes.not_ready(3, &format!("(cluster {})", id_of(&nodes, 1).unwrap()));
    assert_eq!(id_of(&nodes, 3), None);
    nodes.kill(3);
    nodes.set_seeds(&[1, 2]);
    nodes.start(3);
    nodes.all_ready();
    assert_eq!(id_of(&nodes, 3), nodes.cluster_id);
}

#[test]
fn blank_seeds_form_no_cluster_if_one_of_them_has_a_cluster_id() {
    let mut nodes = Nodes::new(&[1, 2, 3]);
    nodes.start(1);
    nodes.start(2);
    nodes.cluster_id = Some("7".repeat(32));
    nodes.start(3);
    nodes.not_ready(3, "no seed belongs to cluster 777");
    nodes.not_ready(1, "waits for cluster 777");
    nodes.not_ready(2, "waits for cluster 777");
}
