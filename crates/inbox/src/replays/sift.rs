//! Decides for each live message whether a replay replaces it. While there is no replay, no message passes here.

use std::mem;

use magpie_codec::{QoS, TopicFilter};
use magpie_session::{Delivery, Session};
use magpie_state::{PartitionId, Position, Replay};

use super::{Replays, Running};
use crate::grant::Grant;
use crate::inbox::Inbox;
use crate::origin::{Origin, Positions};
use crate::queue::QueueLock;
use crate::weight::Weight;

impl Inbox {
    /// Takes the queue's deliveries, and drops or holds those that a replay covers. While [`is_sifting`](Self::is_sifting), call it in every
    /// round before `poll_delivery`, even if the client accepts nothing. Returns whether it has taken any.
    ///
    /// `can_read` says whether a replay finds a message in history. `passed` gives the position up to which each tail has offered every message.
    pub fn sift(
        &mut self,
        queue: &impl QueueLock,
        session: &Session,
        passed: impl Fn(PartitionId) -> Position,
        mut can_read: impl FnMut(&Replay, &Delivery) -> bool,
    ) -> bool {
        let Some(replays) = &mut self.replays else {
            return false;
        };
        let ends: Option<Positions> = replays
            .turns
            .is_empty()
            .then(|| replays.ends.clone().into_iter().collect());
        let (taken, is_over) = queue.with_queue(|queue| {
            let is_past = |ends: &Positions| {
                ends.iter()
                    .all(|(partition, end)| passed(*partition) >= *end)
                    && queue
                        .lanes
                        .as_ref()
                        .is_none_or(|it| it.are_past(ends, &passed))
            };
            let is_over = ends.as_ref().is_some_and(is_past);
            queue.compacted = 0;
            (mem::take(&mut queue.deliveries), is_over)
        });
        let (batch, held) = match mem::take(&mut replays.must_resift) {
            true => (mem::take(&mut self.batch), mem::take(&mut replays.held)),
            false => Default::default(),
        };
        let has_any = !(batch.is_empty() && held.is_empty() && taken.is_empty());
        self.is_batch_compact &= !has_any;
        let held = held.into_iter().map(|it| (it, true));
        let all = batch
            .into_iter()
            .map(|it| (it, false))
            .chain(held)
            .chain(taken.into_iter().map(|it| (it, false)));
        for (mut delivery, was_held) in all {
            let Origin::Log(partition, position) = delivery.token.into() else {
                self.batch.push_back(delivery);
                continue;
            };
            let Some(replaced) = replays.replacing(&delivery, partition, position, &mut can_read)
            else {
                replays.held.push(delivery);
                continue;
            };
            // The subscription of a held message may have ended meanwhile.
            if was_held || !replaced.is_empty() {
                let others = session.subscriptions().filter(|(filter, _)| {
                    !filter.is_shared()
                        && filter.matches(&delivery.message.topic)
                        && !replaced.contains(filter)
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
                        if self.lasts && delivery.qos > QoS::AtMostOnce {
                            self.finished.push((partition, position));
                        }
                        continue;
                    }
                }
            }
            self.batch.push_back(delivery);
        }
        replays.is_sifting = !is_over;
        has_any
    }
}

impl Replays {
    /// The filters whose replays deliver this live message from history; `None` if that depends on a page that is being read.
    fn replacing(
        &self,
        delivery: &Delivery,
        partition: PartitionId,
        position: Position,
        can_read: &mut impl FnMut(&Replay, &Delivery) -> bool,
    ) -> Option<Vec<&TopicFilter>> {
        let mut replaced = Vec::new();
        for Running { replay, tracks } in self.all.values() {
            let Some(at) = replay.cursor_of(partition) else {
                continue;
            };
            let cursor = &replay.cursors[at];
            let is_live = cursor.is_last && cursor.upto < Some(position);
            if is_live && cursor.is_finished()
                || !replay.filter.matches(&delivery.message.topic)
                || !can_read(replay, delivery)
            {
                continue;
            }
            if is_live || tracks[at].is_opening {
                return None;
            }
            replaced.push(&replay.filter);
        }
        Some(replaced)
    }
}
