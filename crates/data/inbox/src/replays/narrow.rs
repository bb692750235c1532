//! Takes messages out of a running replay: when the client loses a permission, or unsubscribes.

use std::collections::VecDeque;
use std::mem;

use magpie_codec::{Message, QoS, TopicFilter};
use magpie_session::{Delivery, LIVE_TOPIC, Session};
use magpie_state::{PartitionId, Position, Replay, ReplayWindow};

use super::read::{NoticeKind, notice_of};
use super::{Running, Step};
use crate::grant::{Grant, Now};
use crate::inbox::Inbox;
use crate::origin::Origin;
use crate::queue::QueueLock;
use crate::weight::Weight;

impl Inbox {
    /// Ends the replay of a subscription that stays. It still delivers the live messages that it has discarded, and nothing older.
    pub fn end_replay(&mut self, filter: &TopicFilter) {
        if let Some(replays) = &mut self.replays
            && let Some(running) = (replays.all.values_mut()).find(|it| it.replay.filter == *filter)
        {
            running.replay.end();
            self.freed += (replays.step).withdraw_live_notice(&mut self.batch, &running.replay);
            (replays.is_sifting, replays.must_narrow) = (true, true);
        }
    }

    /// Removes the replay of a subscription, if it has one, and withdraws its unsent messages.
    pub(crate) fn remove_replay(&mut self, filter: &TopicFilter) {
        let Some(replays) = &mut self.replays else {
            return;
        };
        let removed = replays
            .all
            .extract_if(.., |_, it| it.replay.filter == *filter)
            .next();
        let Some((number, Running { replay, .. })) = removed else {
            return;
        };
        replays.turns.retain(|(of, _)| *of != number);
        replays.must_resift = true;
        let (step, batch) = (&mut replays.step, &mut self.batch);
        self.freed += step.withdraw_live_notice(batch, &replay);
        for cursor in &replay.cursors {
            self.freed += step.withdraw(batch, &replay, cursor.partition, |_, _| true);
        }
    }

    /// Limits the replays to what the client is still `permitted` to read, and withdraws their other unsent messages. A replay that lacks promised
    /// messages as a result gets a `notice`. Call it before [`sift`](Self::sift), and say whether the permissions have changed since the last call.
    pub fn narrow_replays(
        &mut self,
        queue: &impl QueueLock,
        session: &Session,
        now: Now,
        has_changed: bool,
        mut permitted: impl FnMut(&TopicFilter, PartitionId) -> Vec<ReplayWindow>,
        mut notice: impl FnMut(&Replay) -> Message,
    ) {
        let Some(replays) = &mut self.replays else {
            return;
        };
        if !(mem::take(&mut replays.must_narrow) || has_changed) {
            return;
        }
        let step = &mut replays.step;
        for Running { replay, tracks, .. } in replays.all.values_mut() {
            let (is_ended, mut lacking) = (replay.is_ended(), None);
            for (at, track) in tracks.iter_mut().enumerate() {
                let partition = replay.cursors[at].partition;
                let permitted = match is_ended {
                    true => Vec::new(),
                    false => permitted(&replay.filter, partition),
                };
                let cut = replay.cursors[at].terms.narrow(&permitted);
                let is_known = !mem::take(&mut track.lacks_terms);
                if cut.is_empty() {
                    continue;
                }
                replays.must_resift = true;
                let (cursor, terms) = (&replay.cursors[at], &replay.cursors[at].terms);
                // A client that unsubscribes gives up history, but not the messages that were queued for it.
                let promised_upto = match is_ended {
                    true => track.discarded_upto,
                    false => terms.live_above,
                };
                let unread = ReplayWindow {
                    above: cursor.reached(&replay.filter),
                    from_ms: replay.from_ms_at(at),
                    ..ReplayWindow::ALL
                };
                let mut lacks = !cursor.is_finished()
                    && (is_known || permitted.is_empty())
                    && (cut.iter().map(|it| it.intersect(unread)))
                        .any(|it| it.above < promised_upto && !it.is_within(&permitted));
                let is_withdrawn = |position, published_ms| {
                    let is_withdrawn = !terms.allow(position, published_ms);
                    lacks |= is_withdrawn && position <= promised_upto;
                    is_withdrawn
                };
                self.freed += step.withdraw(&mut self.batch, replay, partition, is_withdrawn);
                lacking = lacking.or_else(|| lacks.then_some(partition));
            }
            if let Some(partition) = lacking
                && let Some(grant) = Grant::of(session.subscription(&replay.filter).copied())
            {
                let item = notice_of(replay.number, NoticeKind::Narrowed, notice(replay));
                let origin = Origin::Replayed(partition, item.position, step.parity);
                let qos = item.qos.min(grant.qos);
                let delivery = grant.delivery(&item, qos, origin, now);
                step.open += usize::from(qos > QoS::AtMostOnce);
                queue.with_queue(|queue| queue.held += Weight::of(&delivery));
                let at = find_live_notice(&self.batch, replay).unwrap_or(self.batch.len());
                self.batch.insert(at, delivery);
            }
        }
    }
}

/// The index of the unsent notice of a replay's end. A client resumes from that notice, so it must follow all messages and gaps of the replay.
fn find_live_notice(batch: &VecDeque<Delivery>, replay: &Replay) -> Option<usize> {
    let position = NoticeKind::Live.position(replay.number);
    batch.iter().position(|it| {
        matches!(it.token.into(), Origin::Replayed(_, at, _) if at == position)
            && it.message.topic.as_str() == LIVE_TOPIC
    })
}

impl Step {
    /// Removes the unsent notice of a replay's end from `batch`. Returns its weight.
    fn withdraw_live_notice(&mut self, batch: &mut VecDeque<Delivery>, replay: &Replay) -> Weight {
        let notice = find_live_notice(batch, replay).and_then(|at| batch.remove(at));
        magpie_failpoint::case!(
            "the notice of a replay's end is withdrawn",
            notice.is_some()
        );
        notice.map_or_else(Weight::default, |it| self.release(&it))
    }

    /// Stops waiting for the acknowledgement of a withdrawn message. Returns its weight.
    fn release(&mut self, delivery: &Delivery) -> Weight {
        self.open = (self.open).saturating_sub(usize::from(delivery.qos > QoS::AtMostOnce));
        Weight::of(delivery)
    }

    /// Removes unsent messages of a replay's page from `batch`, chosen by their position and time. Returns their weight.
    fn withdraw(
        &mut self,
        batch: &mut VecDeque<Delivery>,
        replay: &Replay,
        partition: PartitionId,
        mut is_withdrawn: impl FnMut(Position, u64) -> bool,
    ) -> Weight {
        let mut freed = Weight::default();
        let mut pages = self.advanced.iter();
        if !pages.any(|(number, it)| (*number, it.partition) == (replay.number, partition)) {
            return freed;
        }
        batch.retain(|delivery| {
            let (Origin::Replayed(of, position, _), Some(stamp)) =
                (delivery.token.into(), delivery.message.stamp)
            else {
                return true;
            };
            // Within a step, only one replay can match a topic.
            let goes = of == partition
                && replay.filter.matches(&delivery.message.topic)
                && is_withdrawn(position, stamp.published_ms());
            if goes {
                freed += self.release(delivery);
            }
            !goes
        });
        freed
    }
}
