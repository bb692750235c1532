//! Decides for each queued or live message whether a replay replaces it. While there is no replay, no message passes here.

use std::mem;
use std::time::Instant;

use magpie_codec::{QoS, TopicFilter, TopicName};
use magpie_session::{Delivery, Session};
use magpie_state::{ClientId, PartitionId, Position, Replay};

use super::{Replays, Running};
use crate::grant::{Grant, Now};
use crate::inbox::{Inbox, LOG_SPACE};
use crate::origin::{Origin, Positions};
use crate::queue::QueueLock;
use crate::weight::Weight;

/// The inputs of one pass over the messages.
struct Pass<'a, F> {
    session: &'a Session,
    has_rule: F,
    now_ms: u64,
    instant: Instant,
    /// No step is under way, so the next one can begin in this round.
    is_idle: bool,
}

impl Inbox {
    /// Takes the queue's deliveries, and discards or holds those that a replay covers. Then queues the pages of a step that was read. While
    /// [`is_sifting`](Self::is_sifting), call it in every round before `poll_delivery`, even if the client accepts nothing. Returns whether it
    /// has taken anything.
    ///
    /// `has_rule` says whether one of a replay's history rules still exists and matches a topic. `passed` gives the position up to which each tail
    /// has offered every message.
    pub fn sift(
        &mut self,
        queue: &impl QueueLock,
        client: &ClientId,
        session: &Session,
        now: Now,
        passed: impl Fn(PartitionId) -> Position,
        has_rule: impl FnMut(&Replay, &TopicName) -> bool,
    ) -> bool {
        let Some(replays) = &mut self.replays else {
            return false;
        };
        // Unsent messages of a step are withdrawn if the permission changes, which is only noticed while sifting.
        let is_sent = replays.arrived.is_none() && !replays.step.has_unsent(&self.batch);
        let ends: Option<Positions> = (is_sent && replays.turns.is_empty())
            .then(|| replays.ends.clone().into_iter().collect());
        let (taken, is_past) = queue.with_queue(|queue| {
            let lanes = queue.lanes.as_deref();
            replays.queued_ends.retain(|partition, end| {
                let unread = lanes.and_then(|it| it.unread(*partition));
                unread.is_some_and(|unread| {
                    *end = unread.end.min(*end);
                    unread.start < *end
                })
            });
            // The held messages wait for the step. If they keep the lanes from reading, the step must not wait for those.
            let can_read = || queue.has_space_to_read(LOG_SPACE) && queue.has_unread();
            if replays.holds_live
                && self.batch.is_empty()
                && queue.deliveries.is_empty()
                && !can_read()
            {
                replays.queued_ends.clear();
            }
            let is_past = ends.as_ref().is_some_and(|ends| {
                ends.iter()
                    .all(|(partition, end)| passed(*partition) >= *end)
                    && lanes.is_none_or(|it| it.are_past(ends, &passed))
            });
            queue.compacted = 0;
            (mem::take(&mut queue.deliveries), is_past)
        });
        let mut pass = Pass {
            session,
            has_rule,
            now_ms: now.wall_ms,
            instant: now.instant,
            is_idle: is_sent
                && replays.is_step_done(self.is_persistent)
                && !replays.step.is_resumed,
        };
        let arrived = replays.arrived.take();
        let mut has_any = self.sift_all(taken, &mut pass);
        // The held messages that history lacks are older than the pages, and are now ahead of them.
        if let Some(read) = arrived {
            self.queue_pages(queue, read, client, session, now);
            self.sift_all([], &mut pass);
            has_any = true;
        }
        if let Some(replays) = self.replays.as_mut().filter(|_| is_past)
            && replays.held.is_empty()
            && replays.close_cuts(now.instant)
        {
            replays.is_sifting = false;
            replays.all.retain(|_, it| !it.replay.is_ended());
        }
        has_any
    }

    /// Sifts the new messages, and after a change also the earlier ones. Returns whether there were any.
    fn sift_all(
        &mut self,
        taken: impl IntoIterator<Item = Delivery>,
        pass: &mut Pass<'_, impl FnMut(&Replay, &TopicName) -> bool>,
    ) -> bool {
        let Some(replays) = &mut self.replays else {
            return false;
        };
        let (batch, held) = match mem::take(&mut replays.must_resift) {
            true => (mem::take(&mut self.batch), mem::take(&mut replays.held)),
            false => Default::default(),
        };
        replays.holds_live &= !replays.held.is_empty();
        let held = held.into_iter().map(|it| (it, true));
        let all = batch
            .into_iter()
            .map(|it| (it, false))
            .chain(held)
            .chain(taken.into_iter().map(|it| (it, false)));
        let mut has_any = false;
        for (mut delivery, was_held) in all {
            has_any = true;
            let topic = &delivery.message.topic;
            let origin = Origin::from(delivery.token);
            // Only the messages of the replicated class have a stamp.
            let replaced = match (origin, delivery.message.stamp) {
                (Origin::Log(partition, position), Some(stamp)) => {
                    replays.replacing(topic, (partition, position), stamp.published_ms(), pass)
                }
                (Origin::Log(..) | Origin::Nowhere, _) => {
                    Some(replays.replacing_qos0(&delivery, pass.instant))
                }
                _ => Some(Vec::new()),
            };
            let Some(replaced) = replaced else {
                replays.held.push(delivery);
                continue;
            };
            // The subscription of a held message may have ended meanwhile.
            if was_held || !replaced.is_empty() {
                let others = pass.session.subscriptions().filter(|(filter, _)| {
                    !filter.is_shared() && filter.matches(topic) && !replaced.contains(filter)
                });
                match Grant::of(others.map(|(_, state)| *state)) {
                    Some(_) if replaced.is_empty() => {}
                    // Overlapping subscriptions still get their copy.
                    Some(grant) => {
                        (delivery.subscription_ids, delivery.overlapping) =
                            (grant.ids, grant.overlapping)
                    }
                    None => {
                        self.freed += Weight::of(&delivery);
                        if self.is_persistent && delivery.qos > QoS::AtMostOnce {
                            self.finished.extend(origin.in_log());
                        }
                        continue;
                    }
                }
            }
            self.batch.push_back(delivery);
        }
        self.is_batch_compact &= !has_any;
        has_any
    }
}

impl Replays {
    /// Drops the cuts of the finished replays, unless one is still open. Returns whether it did.
    fn close_cuts(&mut self, now: Instant) -> bool {
        let mut cuts = self.all.values().flat_map(|it| &it.cut);
        if cuts.any(|it| it.is_open(now)) {
            return false;
        }
        self.all.values_mut().for_each(|it| it.cut = None);
        true
    }

    /// The filters whose replays deliver this message, which has no id, from history.
    fn replacing_qos0(&mut self, delivery: &Delivery, now: Instant) -> Vec<&TopicFilter> {
        let mut replaced = Vec::new();
        for Running { replay, cut, .. } in self.all.values_mut() {
            if let Some(cut) = cut.as_mut().filter(|it| it.is_open(now))
                && replay.filter.matches(&delivery.message.topic)
                && cut.replaces(delivery)
            {
                replaced.push(&replay.filter);
            }
        }
        replaced
    }

    /// The filters whose replays deliver this message from history; `None` if that depends on a read.
    fn replacing(
        &mut self,
        topic: &TopicName,
        (partition, position): (PartitionId, Position),
        published_ms: u64,
        pass: &mut Pass<'_, impl FnMut(&Replay, &TopicName) -> bool>,
    ) -> Option<Vec<&TopicFilter>> {
        let mut replaced = Vec::new();
        for (number, Running { replay, tracks, .. }) in &mut self.all {
            let Some(at) = replay.cursor_of(partition) else {
                continue;
            };
            let (cursor, track) = (&replay.cursors[at], &mut tracks[at]);
            let is_live = cursor.is_last && cursor.upto < Some(position);
            let is_replayed = !(is_live && cursor.is_finished());
            if !(is_replayed || track.awaits_kept) || !replay.filter.matches(topic) {
                continue;
            }
            // A page may have been read before its rule ended, so what it has kept decides on the messages of its round.
            let is_in_round = track.is_opening || Some(position) <= cursor.upto;
            let is_replayed = is_replayed
                && cursor.terms.allow(position, published_ms)
                && (is_in_round || (pass.has_rule)(replay, topic));
            if is_replayed && is_live {
                (self.holds_live, track.has_queued) = (true, false);
                return None;
            }
            // Later messages must not overtake a held one.
            track.awaits_kept = track.kept.is_none() && (is_replayed || track.awaits_kept);
            if track.awaits_kept {
                self.unprobed.insert((*number, partition));
                return None;
            }
            let (Some(kept), true) = (&track.kept, is_replayed) else {
                continue;
            };
            // A page has the messages that were kept when it was read, even if they have expired since.
            let is_unread = track.had_gap.is_none() && !track.is_opening && !cursor.is_finished();
            let now_ms = if is_unread { pass.now_ms } else { 0 };
            let mut rules = kept.iter().filter(|it| it.filter.matches(topic));
            if !rules.any(|it| it.reaches(position, published_ms, now_ms)) {
                magpie_failpoint::case!(
                    "a replay keeps a queued message that history lacks",
                    kept.iter().any(|it| it.filter.matches(topic))
                );
                continue;
            }
            // The oldest messages of history are the next to be dropped. If their page is about to be read, it decides on them.
            let ends_queued = kept
                .iter()
                .all(|it| it.reaches(position, published_ms, now_ms));
            track.has_queued &= !ends_queued;
            if track.is_opening || is_unread && ends_queued && pass.is_idle {
                return None;
            }
            if position <= cursor.terms.live_above {
                track.discarded_upto = position.max(track.discarded_upto);
            }
            replaced.push(&replay.filter);
        }
        Some(replaced)
    }
}
