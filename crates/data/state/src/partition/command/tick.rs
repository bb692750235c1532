//! Applies [`Tick`](super::PartitionCommand::Tick), which advances the partition's clock and runs
//! the timers of the tables.

use crate::partition::archive::history_quota::DAY_MS;
use crate::partition::{PartitionState, TICK_MS_MAX};

impl PartitionState {
    /// Whether a session timer, an idempotency key, a cleared topic or a history quota needs the
    /// clock to [advance](PartitionCommand::Tick).
    pub fn has_timers(&self) -> bool {
        self.sessions.has_timers()
            || !self.keys.is_empty()
            || !self.clearings.is_empty()
            || self.history_quota.has_timers(&self.history)
    }

    pub(crate) fn tick(&mut self, elapsed_ms: u32) {
        let Self {
            sessions,
            keys,
            clearings,
            history_quota,
            changed,
            // These do not use the clock. A table that does must also appear in `has_timers`.
            streams: _,
            received: _,
            events: _,
            push_cursors: _,
            fences: _,
            predecessors: _,
            connections: _,
            share_groups: _,
            skipped: _,
            retained: _,
            scheduled: _,
            expiries: _,
            outbox: _,
            kept: _,
            erasures: _,
            copy_topics: _,
            erasure_record: _,
            history: _,
            sinks: _,
            topic_memberships: _,
            limits: _,
            version: _,
            digest: _,
        } = self;
        let day = sessions.timers.now_ms() / DAY_MS;
        sessions.tick(elapsed_ms, changed);
        keys.tick(elapsed_ms.min(TICK_MS_MAX), changed);
        clearings.tick(sessions.timers.now_ms(), changed);
        if sessions.timers.now_ms() / DAY_MS > day {
            history_quota.reset(|_| true, changed);
        }
    }
}
