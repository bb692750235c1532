//! Erases text while nodes are dead. The erasure must wait for them, and they must lose the text
//! when they return, also if their replicas have moved meanwhile.

use std::cell::Cell;
use std::iter::repeat_with;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::layout::Nodes;
use super::outage::name_in;
use crate::machine::Machine;
use crate::record::Violation;
use crate::story::count;
use crate::workload::api::{Request, in_path};
use crate::world::World;

/// A flush continues by itself after the operator has stopped waiting. The nodes that run finish
/// their part in this time.
const FLUSH_FOR: Duration = Duration::from_secs(3);
const GONE_WITHIN: Duration = Duration::from_secs(40);
const WAITS_FOR_ALL: &str = "an erasure waits for every member that has its text";

/// A text that is retained in every partition.
pub(super) struct Secret {
    text: String,
    topics: Vec<String>,
    is_erased: Cell<bool>,
}

impl Secret {
    pub(super) async fn publish(world: &World) -> Self {
        let mut rng = fastrand::Rng::with_seed(world.below(usize::MAX) as u64);
        let text: String = repeat_with(|| rng.alphabetic()).take(16).collect();
        let partitions = 0..world.partitions.get() as usize;
        let topics = Vec::from_iter(partitions.map(|it| name_in(world, it, "$secret/")));
        let publishing = topics.iter().map(async |topic| {
            let message = json!({"topic": topic, "payload": text, "qos": 1, "retain": true});
            let request = Request::new("POST", "publish").with(message);
            request.insist(world).await
        });
        futures::future::join_all(publishing).await;
        Self {
            text,
            topics,
            is_erased: Cell::new(false),
        }
    }

    /// Erases it, unless that has happened.
    pub(super) async fn erase(&self, world: &World, dead: &Nodes) -> Result<(), Violation> {
        if self.is_erased.replace(true) {
            return Ok(());
        }
        let erasing = self.topics.iter().map(async |topic| {
            let request = Request::new("DELETE", format!("messages/{}", in_path(topic)));
            request.insist(world).await
        });
        futures::future::join_all(erasing).await;
        let flush = Request::new("POST", "erasures/flush");
        let flushed = timeout(FLUSH_FOR, flush.insist(world)).await;
        let status = Request::new("GET", "erasures").insist(world).await;
        let dead = dead.iter().map(|it| &world.machines[*it]);
        for machine in dead.filter(|it| self.is_on(it)) {
            count("healing: a dead node has erased text");
            let mut waiting_for = status["waiting_for"].as_array().expect("names").iter();
            if flushed.is_ok() || !waiting_for.any(|it| *it == machine.name) {
                let detail = format_args!("{} has it: {status}", machine.name);
                return Err(Violation::new(WAITS_FOR_ALL, detail));
            }
        }
        Ok(())
    }

    /// Waits until no disk has it. A further flush could hide that a node has missed the first.
    pub(super) async fn is_gone(&self, world: &World) -> Result<(), Violation> {
        let deadline = Instant::now() + GONE_WITHIN;
        loop {
            let status = Request::new("GET", "erasures").insist(world).await;
            let Some(machine) = world.nodes().find(|it| self.is_on(it)) else {
                return Ok(());
            };
            let is_empty = |list: &Value| list[0].is_null();
            let is_complete = is_empty(&status["partitions"]) && is_empty(&status["waiting_for"]);
            if is_complete || Instant::now() > deadline {
                let detail = format_args!("{} has {}: {status}", machine.name, self.text);
                return Err(Violation::new(
                    "a node that returns keeps no erased text",
                    detail,
                ));
            }
            sleep(Duration::from_secs(2)).await;
        }
    }

    fn is_on(&self, machine: &Machine) -> bool {
        machine.disk.files().iter().any(|file| {
            let content = std::fs::read(machine.disk.root.join(file)).expect("a readable file");
            memchr::memmem::find(&content, self.text.as_bytes()).is_some()
        })
    }
}
