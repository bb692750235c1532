//! Changes the replication factor.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use serde_json::json;
use tokio::sync::Mutex;

use crate::plan::Plan;
use crate::record::Violation;
use crate::story::count;
use crate::workload::api::Request;
use crate::world::World;

const PATH: &str = "replication";

/// The replication factor, as far as the operator knows it.
pub(crate) struct Factor {
    current: Cell<usize>,
    /// A request without an answer may commit at any later time.
    unanswered: RefCell<BTreeSet<usize>>,
    turn: Mutex<()>,
}

impl Factor {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            current: plan.factor().into(),
            unanswered: RefCell::default(),
            turn: Mutex::default(),
        }
    }

    pub(crate) fn current(&self) -> usize {
        self.current.get()
    }

    /// A restore has set it, and no request to the lost cluster can change it.
    pub(crate) fn restored(&self, factor: usize) {
        self.current.set(factor);
        self.unanswered.take();
    }
}

pub(crate) async fn set(world: &World, factor: usize) {
    let known = &world.factor;
    let _turn = known.turn.lock().await;
    let failed = || {
        known.unanswered.borrow_mut().insert(factor);
    };
    let request = Request::new("PUT", PATH).with(json!({"factor": factor, "confirm": true}));
    request.insist_noting(world, failed).await;
    let before = known.current.replace(factor);
    count(format_args!("factor: from {before} to {factor}"));
}

/// Reads the factor, which must be one that was requested.
pub(super) async fn check(world: &World) -> Result<(), Violation> {
    let known = &world.factor;
    let answer = Request::new("GET", PATH).insist(world).await;
    let factor = answer["factor"].as_u64().expect("a factor") as usize;
    if known.current.replace(factor) == factor || known.unanswered.borrow().contains(&factor) {
        return Ok(());
    }
    Err(Violation::new("the factor is the requested one", answer))
}
