//! Where the replicas are, as the running nodes report their own Raft groups.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use serde_json::Value;

use crate::machine::name_of;
use crate::story::tell;
use crate::workload::api::Request;
use crate::world::World;

/// Indexes of machines.
pub(super) type Nodes = BTreeSet<usize>;

#[derive(Clone)]
pub(super) struct Layout {
    pub(super) control: Group,
    pub(super) partitions: Vec<Group>,
    /// The failures that each responding node says the cluster tolerates.
    pub(super) promises: BTreeMap<usize, i64>,
}

#[derive(Clone, Default)]
pub(super) struct Group {
    /// In the leader's view, or else in that of the longest log that was seen.
    pub(super) voters: Nodes,
    /// The responding nodes that run a replica.
    pub(super) replicas: Nodes,
    /// Whether it has a leader with a quorum, and no node treats it as unavailable.
    pub(super) is_led: bool,
    last_log: u64,
}

impl Layout {
    pub(super) fn unknown(world: &World) -> Self {
        Self {
            control: Group::default(),
            partitions: vec![Group::default(); world.partitions.get() as usize],
            promises: BTreeMap::new(),
        }
    }

    /// Asks all nodes. A group without a responding replica keeps its last voters.
    pub(super) async fn update(&mut self, world: &World) {
        let request = Request::new("GET", "status");
        let nodes = Vec::from_iter(world.nodes().map(|it| it.index));
        let answers = join_all(nodes.iter().map(|it| request.ask(*it))).await;
        let before = self.voters();
        self.promises.clear();
        for group in self.partitions.iter_mut().chain([&mut self.control]) {
            group.replicas.clear();
            group.is_led = false;
        }
        for (node, status) in nodes.into_iter().zip(&answers) {
            if let Some(status) = status {
                self.include(world, node, status);
            }
        }
        for status in answers.iter().flatten() {
            for marked in status["unavailable_partitions"].as_array().expect("a list") {
                self.partitions[marked.as_u64().expect("a number") as usize].is_led = false;
            }
        }
        if self.voters() != before {
            let all = self.groups().map(|it| names(&it.voters));
            let all = Vec::from_iter(all).join(" | ");
            tell("observer", format_args!("voters, control last: {all}"));
        }
    }

    fn include(&mut self, world: &World, node: usize, status: &Value) {
        let members = status["members"].as_array().expect("members");
        // A removed member is on no machine.
        let machine_of = |id: &Value| {
            let member = members.iter().find(|it| it["id"] == *id);
            let mut machines = world.machines.iter();
            let machine = member.and_then(|it| machines.position(|own| it["name"] == own.name));
            machine.unwrap_or(world.machines.len())
        };
        let promise = status["failures_tolerated"].as_i64();
        self.promises.extend(promise.map(|it| (node, it)));
        for view in status["groups"].as_array().expect("groups") {
            let group = match view["group"].as_str().expect("a name").parse::<usize>() {
                Ok(partition) => &mut self.partitions[partition],
                Err(_) => &mut self.control,
            };
            let leads = view["leading"] == true && view["has_quorum"] == true;
            let last_log = view["last_log"].as_u64().expect("an index");
            group.replicas.insert(node);
            if leads || (!group.is_led && last_log > group.last_log) {
                let voters = view["voters"].as_array().expect("voters");
                group.voters = voters.iter().map(machine_of).collect();
                group.last_log = last_log;
                group.is_led = leads;
            }
        }
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = &Group> {
        self.partitions.iter().chain([&self.control])
    }

    /// The voters of each partition.
    pub(super) fn voters(&self) -> Vec<Nodes> {
        self.partitions.iter().map(|it| it.voters.clone()).collect()
    }

    /// The number of partitions in which a node votes.
    pub(super) fn load(&self, node: usize) -> usize {
        let partitions = self.partitions.iter();
        partitions.filter(|it| it.voters.contains(&node)).count()
    }

    /// How many of these nodes vote in any partition.
    pub(super) fn holders(&self, nodes: &Nodes) -> usize {
        nodes.iter().filter(|it| self.load(**it) > 0).count()
    }

    /// How many more of the `live` nodes may fail before a group loses its majority.
    pub(super) fn margin(&self, live: &Nodes) -> i64 {
        let margins = self.groups().map(|it| it.margin(live));
        margins.min().expect("the control group")
    }
}

impl Group {
    /// It is negative if the `live` nodes are no majority.
    pub(super) fn margin(&self, live: &Nodes) -> i64 {
        let majority = self.voters.len() / 2 + 1;
        self.voters.intersection(live).count() as i64 - majority as i64
    }
}

pub(super) fn names(nodes: &Nodes) -> String {
    Vec::from_iter(nodes.iter().map(|it| name_of(*it))).join(",")
}
