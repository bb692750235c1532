//! The stages of [`Fault::Healing`](super::Fault::Healing).

use serde::{Deserialize, Serialize};

/// An event, after which the cluster must settle by itself.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Stage {
    pub(crate) event: Event,
    /// It strikes at this [step of a move](crate::hooks::MOVE_POINTS), counted from 1.
    #[serde(default)]
    pub(crate) mishap: Option<(u32, Mishap)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Event {
    /// Their processes end, so their peers learn of it at once.
    Kill(Victims),
    /// Their machines lose power.
    Unplug(Victims),
    /// All dead nodes start again.
    Return,
    /// The operator removes the dead nodes that hold no replica any more.
    Remove,
    /// A node starts on the spare machine.
    Join,
    SetFactor(usize),
    /// Other files nearly fill the disk of the node with the fewest replicas.
    Cramp,
}

/// The nodes that die together. Most are chosen by the placement at that moment.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Victims {
    /// One voter of this partition.
    Replica(usize),
    /// As many voters of this partition as the status says may fail.
    Tolerated(usize),
    /// A majority of this partition, with as few voters of the control group as possible.
    Majority(usize),
    Zone(usize),
    /// Just over a third of the nodes that hold replicas, chosen likewise.
    OverAThird,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Mishap {
    /// The node that takes the step dies, and starts again.
    Crash,
    /// That node stays dead.
    Death,
    /// All dead nodes start again.
    Return,
}

impl From<Event> for Stage {
    fn from(event: Event) -> Self {
        Self {
            event,
            mishap: None,
        }
    }
}
