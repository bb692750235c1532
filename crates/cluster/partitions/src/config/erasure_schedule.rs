//! When the disk work for erasures begins.
//!
//! Cluster time is cut into periods of half of `erase_within`, and the erasures of one period form a batch. So all partitions begin at
//! the same time, and each node scrubs its disk once for all of them. A batch begins `log_retain` after its period, when the log has been
//! trimmed past it anyway; that spares slow readers. Expired messages join the batch at the end of an expiry period, which is a multiple of that.
//! The pass over old history has periods of half of `erase_old_within` in the same way.

use std::time::Duration;

use magpie_clock::{Clock, Earlier};
use magpie_state::partition::{ERASURE_BYTES_MAX, PartitionState, PendingErasure};
use magpie_state::{Erasure, Position};

use crate::Config;

/// The state of the pass over old history for some erasures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldPass {
    /// Their period has not ended.
    Waiting,
    /// It is due, and has time.
    Paced,
    /// It runs at full speed: there is no second deadline, an operator waits, or the list of pending erasures is filling up.
    Urgent,
}

impl Config {
    /// The start of the period that contains a time, in Unix milliseconds.
    pub fn erasure_period_at(&self, time_ms: u64) -> u64 {
        time_ms - time_ms % self.erasure_period_ms()
    }

    /// The start of the expiry period that contains a time.
    pub fn expiry_period_at(&self, now: Earlier) -> u64 {
        let time_ms = now.ms();
        time_ms - time_ms % self.expiry_period_ms()
    }

    /// The time within which erased and deleted messages leave the disks.
    pub fn erasure_deadline(&self) -> Duration {
        let settings = self.settings.get();
        settings.erase_within.min(settings.expire_within)
    }

    /// The last erasure of the batch that a partition's leader should release now.
    pub fn due_erasures(&self, state: &PartitionState, clock: &Clock) -> Option<Position> {
        self.due_erasures_at(state, clock.later_ms())
    }

    /// The time within which erased topics and users leave old history too.
    pub fn old_erasure_deadline(&self) -> Duration {
        self.settings
            .get()
            .erase_old_within
            .max(self.erasure_deadline())
    }

    /// How long a deadline has passed, in milliseconds; 0 if none has. The times are those of a partition's oldest pending erasure, and of the
    /// oldest that is not deferred.
    pub fn erasure_overdue_ms(
        &self,
        oldest_ms: Option<u64>,
        oldest_open_ms: Option<u64>,
        clock: &Clock,
    ) -> u64 {
        let overdue = |at_ms: Option<u64>, deadline| {
            at_ms.map_or(0, |it| {
                clock
                    .earlier()
                    .ms()
                    .saturating_sub(it)
                    .saturating_sub(2 * half_ms(deadline))
            })
        };
        overdue(oldest_ms, self.old_erasure_deadline())
            .max(overdue(oldest_open_ms, self.erasure_deadline()))
    }

    /// The state of the pass over old history for the erasures above a position.
    pub fn old_pass(&self, state: &PartitionState, above: Position, clock: &Clock) -> OldPass {
        self.old_pass_at(state, above, clock.later_ms())
    }

    fn old_pass_at(&self, state: &PartitionState, above: Position, now_ms: u64) -> OldPass {
        let deferrable = state.pending_erasures().tally(above).deferrable;
        let period_ms = half_ms(self.settings.get().erase_old_within);
        if period_ms == 0
            || !(1..ERASURE_BYTES_MAX / 4).contains(&deferrable.bytes)
            || deferrable.naming < deferrable.count
        {
            return OldPass::Urgent;
        }
        // A time far in the future comes from a wrong clock.
        let current = now_ms - now_ms % period_ms..now_ms.saturating_add(period_ms);
        match deferrable.are_within(&current) {
            true => OldPass::Waiting,
            false => OldPass::Paced,
        }
    }

    fn due_erasures_at(&self, state: &PartitionState, now_ms: u64) -> Option<Position> {
        let pending = state.pending_erasures();
        let progress = pending.progress();
        let period_ms = self.erasure_period_ms();
        let delay_ms = self
            .settings
            .get()
            .log_retain
            .as_millis()
            .min(u128::from(period_ms / 2)) as u64;
        let end_ms = self.erasure_period_at(now_ms.saturating_sub(delay_ms));
        // Waiting would fill the list. While a batch is open, for example because a node is down, another one would free nothing.
        let is_crowded = pending.tally(progress.forgotten).all.bytes > ERASURE_BYTES_MAX / 4
            && progress.released == progress.forgotten;
        // A time far in the future comes from a wrong clock.
        let current = end_ms..now_ms.saturating_add(period_ms);
        let waiting = pending.tally(progress.released);
        if !is_crowded && !waiting.is_urgent && waiting.all.are_within(&current) {
            return None;
        }
        let is_due = |it: &PendingErasure| {
            let is_urgent = it.erasure == Erasure::Leftovers { is_urgent: true };
            is_crowded || is_urgent || !current.contains(&it.at_ms)
        };
        let mut waiting = pending.above(progress.released);
        waiting.rfind(|(_, it)| is_due(it)).map(|(at, _)| at)
    }

    /// The length of the period whose erasures form one batch.
    pub fn erasure_period_ms(&self) -> u64 {
        half_ms(self.erasure_deadline())
    }

    /// The length of an expiry period, which is a multiple of an erasure period.
    pub fn expiry_period_ms(&self) -> u64 {
        // Both values come from one read, or a change between two could make the period zero.
        let settings = self.settings.get();
        let period_ms = half_ms(settings.expire_within);
        period_ms - period_ms % half_ms(settings.erase_within).min(period_ms)
    }
}

fn half_ms(deadline: Duration) -> u64 {
    u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX) / 2
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use magpie_codec::TopicName;
    use magpie_state::partition::{Append, PartitionCommand};
    use magpie_state::{NodeIncarnation, Record, StateMachine as _};

    use super::*;

    const MINUTE: u64 = 60_000;

    /// The erasures are given with their minutes, and stand at the indexes 1, 2 and so on.
    fn state_with(erasures: &[(&Erasure, u64)]) -> PartitionState {
        let mut state = PartitionState::default();
        for (index, (erasure, minute)) in (1..).zip(erasures) {
            let (erasure, at_ms, mut records) =
                ((*erasure).clone(), minute * MINUTE, BytesMut::new());
            Record::Erase { erasure, at_ms }.encode(&mut records);
            let append = Append {
                stream: NodeIncarnation::default(),
                seq: index,
                has_control: true,
                count: 1,
                records: records.freeze(),
            };
            state.apply(index, &PartitionCommand::Append(append).encode());
        }
        state
    }

    /// The log index of the last due erasure.
    fn due(erasures: &[(&Erasure, u64)], now_minute: u64) -> Option<u64> {
        let due = Config::default().due_erasures_at(&state_with(erasures), now_minute * MINUTE);
        due.map(Position::index)
    }

    #[test]
    fn old_history_waits_for_the_end_of_the_longer_period_unless_it_is_flushed() {
        let pass = |hours: u64, erasures: &[(&Erasure, u64)], now_minute: u64| {
            let mut config = Config::default();
            config.settings.get_mut().erase_old_within = Duration::from_secs(hours * 3600);
            config.old_pass_at(&state_with(erasures), Position::START, now_minute * MINUTE)
        };
        let (topic, flush) = (
            &Erasure::Topic(TopicName::from_static("a")),
            &Erasure::Leftovers { is_urgent: true },
        );
        assert_eq!(pass(0, &[(topic, 310)], 311), OldPass::Urgent);
        assert_eq!(pass(10, &[(topic, 310)], 599), OldPass::Waiting);
        assert_eq!(pass(10, &[(topic, 310), (topic, 600)], 600), OldPass::Paced);
        assert_eq!(
            pass(10, &[(topic, 310), (flush, 311)], 311),
            OldPass::Urgent
        );
    }

    #[test]
    fn erasures_wait_for_the_end_of_their_period_unless_they_are_forced() {
        let topic = &Erasure::Topic(TopicName::from_static("a"));
        let three = [(topic, 31), (topic, 59), (topic, 60)];
        assert_eq!(due(&three, 60), None);
        assert_eq!(due(&three, 61), Some(2));
        assert_eq!(due(&three, 91), Some(3));
        let flush = &Erasure::Leftovers { is_urgent: true };
        assert_eq!(due(&[(topic, 31), (flush, 32), (topic, 33)], 33), Some(2));
        assert_eq!(due(&[(topic, 9000)], 33), Some(1), "from a wrong clock");
    }
}
