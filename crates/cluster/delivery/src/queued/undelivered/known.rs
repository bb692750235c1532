//! Remembers what the partitions have said about their sessions, which spares later queries.

use std::collections::HashMap;

use magpie_state::Position;
use magpie_state::partition::{FilterShape, FilterSummary};
use parking_lot::Mutex;

use crate::proto;

/// The last replies to one asking partition, by the partition of the sessions.
#[derive(Default)]
pub struct KnownSessions(Mutex<HashMap<u16, Known>>);

#[derive(Default)]
struct Known {
    /// The partition had no persistent session when the asking partition's log ended here. A later
    /// session is owed no message up to there.
    sessionless_upto: Option<Position>,
    summary: FilterSummary,
}

impl KnownSessions {
    /// Records the reply to a query that began when the asking partition had `committed` its log.
    pub(super) fn note(&self, sessions: u16, reply: &proto::NeededReply, committed: Position) {
        let mut all = self.0.lock();
        let known = all.entry(sessions).or_default();
        known.summary = summary_of(reply);
        if reply.has_no_sessions {
            known.sessionless_upto = Some(committed);
        }
    }

    pub(super) fn needs_nothing(&self, sessions: u16, upto: Position) -> bool {
        let all = self.0.lock();
        let is_known = Some(upto) <= all.get(&sessions).and_then(|it| it.sessionless_upto);
        magpie_failpoint::case!("a partition without sessions is not asked", is_known);
        is_known
    }

    /// The last summary. It is only a guess at the next one, and matches nothing at first.
    pub(super) fn summary(&self, sessions: u16) -> FilterSummary {
        let all = self.0.lock();
        let known = all.get(&sessions);
        known.map(|it| it.summary.clone()).unwrap_or_default()
    }
}

/// A reply without a summary rules out no topic.
pub(super) fn summary_of(reply: &proto::NeededReply) -> FilterSummary {
    let Some(summary) = &reply.summary else {
        return FilterSummary::everything();
    };
    let shapes = summary.shapes.iter().map(|shape| FilterShape {
        levels: shape.levels.iter().map(|it| it.names.clone()).collect(),
        is_open: shape.is_open,
    });
    FilterSummary(shapes.collect())
}

pub(super) fn encode_summary(FilterSummary(shapes): FilterSummary) -> proto::FilterSummary {
    let shapes = shapes.into_iter().map(|FilterShape { levels, is_open }| {
        let levels = levels.into_iter().map(|names| proto::FilterLevel { names });
        proto::FilterShape {
            levels: levels.collect(),
            is_open,
        }
    });
    proto::FilterSummary {
        shapes: shapes.collect(),
    }
}
