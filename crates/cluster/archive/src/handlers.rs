//! The handlers of this crate's calls.

use std::sync::Arc;

use magpie_rpc::Handlers;

use crate::sinks::skips::SinkSkips;
use crate::{Sinks, history, placement, sinks};

/// Adds the handlers of this crate's calls.
pub fn add_handlers(handlers: &mut Handlers, all_sinks: &Sinks) {
    let groups = &Arc::new(all_sinks.partitions.groups.clone());
    handlers.add(groups, history::export::serve);
    handlers.add(groups, history::fill::serve);
    handlers.add(groups, history::give_up::serve);
    let replicas = history::read::Replicas::new(all_sinks.partitions.groups.clone());
    handlers.add(&Arc::new(replicas), history::read::serve);
    handlers.add(groups, history::repair::serve);
    handlers.add(groups, placement::serve_status);
    handlers.add(groups, sinks::blocked::serve_skip);
    handlers.add(groups, sinks::status::serve);
    handlers.add(&all_sinks.skips, SinkSkips::serve);
    handlers.add(&Arc::new(all_sinks.clone()), sinks::companion::serve);
}
