//! Chooses the pages of the next step, and queues them once they are read.

use std::mem;

use magpie_codec::QoS;
use magpie_session::{Delivery, Session};
use magpie_state::{ClientId, LogMessage, PartitionId, ReplayCursor};

use super::read::Purpose;
use super::{ReplayPart, ReplayRead, Replays, Running, Step, Track};
use crate::grant::{Grant, Now};
use crate::inbox::Inbox;
use crate::origin::Origin;
use crate::queue::QueueLock;
use crate::weight::Weight;

/// The most parts in one read.
const PARTS_MAX: usize = 64;

impl Inbox {
    /// Returns the next read: a step once the client has completed the previous one, or a probe. It must come back by
    /// [`handle_replayed`](Self::handle_replayed), even if reading fails. Call it until it returns `None`.
    #[inline]
    pub fn poll_replay(&mut self, queue: &impl QueueLock) -> Option<ReplayRead> {
        let replays = self.replays.as_mut()?;
        if replays.wants_step(self.is_persistent)
            && !replays.step.has_unsent(&self.batch)
            && let Some(read) = replays.begin_step()
        {
            let lent = mem::take(&mut replays.step.lent);
            queue.with_queue(|queue| {
                queue.held -= mem::take(&mut self.freed);
                queue.limit -= lent;
            });
            return Some(read);
        }
        replays.begin_probe()
    }

    /// Takes the result of a read. The next [`sift`](Self::sift) queues its pages. A persistent session must have committed its
    /// [change](ReplayRead::change).
    pub fn handle_replayed(&mut self, mut read: ReplayRead) {
        let Some(replays) = &mut self.replays else {
            return;
        };
        (replays.is_sifting, replays.must_resift) = (true, true);
        let is_probe = read.is_probe();
        for part in &mut read.parts {
            if let Some(page) = &mut part.page
                && let Some((running, at)) = replays.find((part.number, part.cursor.partition))
                // A page may have overtaken the probe.
                && !(is_probe && running.tracks[at].kept.is_some())
            {
                running.tracks[at].kept = Some(mem::take(&mut page.kept));
            }
        }
        match is_probe {
            true => replays.is_probing = false,
            false => replays.arrived = Some(read),
        }
    }

    pub(super) fn queue_pages(
        &mut self,
        queue: &impl QueueLock,
        read: ReplayRead,
        client: &ClientId,
        session: &Session,
        now: Now,
    ) {
        let Some(replays) = &mut self.replays else {
            return;
        };
        (replays.is_reading, replays.must_resift) = (false, true);
        if read.change().is_some() {
            replays.step = Step {
                parity: read.parity,
                ..Step::default()
            };
        }
        let mut deliveries = Vec::new();
        for part in read.parts {
            replays.take_part(part, client, session, now, &mut deliveries);
        }
        let step = &mut replays.step;
        let sent = mem::take(&mut step.sent);
        step.is_resumed = false;
        for delivery in deliveries {
            if !sent.contains(&delivery.token.into()) {
                step.open += usize::from(delivery.qos > QoS::AtMostOnce);
                step.lent += Weight::of(&delivery);
                self.batch.push_back(delivery);
            }
        }
        queue.with_queue(|queue| {
            queue.limit += step.lent;
            queue.held += step.lent;
        });
    }
}

impl Replays {
    /// Whether the next step may be read. A persistent session stores one step only, so it waits for all acknowledgements.
    pub(super) const fn is_step_done(&self, is_persistent: bool) -> bool {
        !self.is_reading && (self.step.is_resumed || self.step.open == 0 || !is_persistent)
    }

    fn wants_step(&self, is_persistent: bool) -> bool {
        let has_work = self.step.is_resumed || !self.turns.is_empty();
        self.is_step_done(is_persistent) && (has_work || !self.step.advanced.is_empty())
    }

    /// Returns `None` while all pages wait for older queued messages.
    fn begin_step(&mut self) -> Option<ReplayRead> {
        let is_resumed = self.step.is_resumed;
        let mut parts: Vec<ReplayPart> = Vec::new();
        for (number, partition) in &self.turns {
            let running = self.all.get(number).expect("a replay ends with its turns");
            let at = running
                .replay
                .cursor_of(*partition)
                .expect("a turn is that of a cursor");
            let waits = running.tracks[at].has_queued && self.queued_ends.contains_key(partition);
            // A message must not be in a step twice, because its origin identifies it there.
            let overlaps = |it: &ReplayPart| {
                it.cursor.partition == *partition && it.filter.overlaps(&running.replay.filter)
            };
            let is_wanted = match is_resumed {
                true => running.replay.cursors[at].open > 0,
                false if parts.len() == PARTS_MAX => break,
                false => !waits && !parts.iter().any(overlaps),
            };
            if is_wanted && waits {
                // The parts of a resumed step cannot be read separately.
                return None;
            } else if is_wanted {
                parts.push(running.part(at));
            }
        }
        let (purpose, advanced) = match is_resumed {
            true => (Purpose::Resumed, Vec::new()),
            false if parts.is_empty() && self.step.advanced.is_empty() => return None,
            false => (Purpose::Step, mem::take(&mut self.step.advanced)),
        };
        for part in &parts {
            if let Some((running, at)) = self.find((part.number, part.cursor.partition)) {
                let track = &mut running.tracks[at];
                track.is_opening = part.cursor.upto.is_none() || track.had_gap.is_none();
            }
        }
        self.is_reading = true;
        Some(ReplayRead::new(purpose, !self.step.parity, advanced, parts))
    }

    fn begin_probe(&mut self) -> Option<ReplayRead> {
        let mut parts = Vec::new();
        while !self.is_probing
            && parts.len() < PARTS_MAX
            && let Some(turn) = self.unprobed.pop_first()
        {
            let is_unknown = |it: &Track| it.kept.is_none() && !it.is_opening;
            let found = self
                .find(turn)
                .filter(|(it, at)| is_unknown(&it.tracks[*at]));
            parts.extend(found.map(|(it, at)| ReplayPart::of(&it.replay, at)));
        }
        self.is_probing |= !parts.is_empty();
        (!parts.is_empty()).then(|| ReplayRead::new(Purpose::Probe, false, Vec::new(), parts))
    }

    /// A replay, and the index of its cursor in a partition.
    fn find(&mut self, (number, partition): (u32, PartitionId)) -> Option<(&mut Running, usize)> {
        let running = self.all.get_mut(&number)?;
        let at = running.replay.cursor_of(partition)?;
        Some((running, at))
    }

    fn take_part(
        &mut self,
        part: ReplayPart,
        client: &ClientId,
        session: &Session,
        now: Now,
        deliveries: &mut Vec<Delivery>,
    ) {
        let (number, partition, parity) = (part.number, part.cursor.partition, self.step.parity);
        let is_resumed = self.step.is_resumed;
        let Some((
            Running {
                replay,
                tracks,
                cut,
                ..
            },
            at,
        )) = self.find((number, partition))
        else {
            return;
        };
        tracks[at].is_opening = false;
        let Some(page) = part.page else {
            return;
        };
        // One notice stands for all partitions at the start, and for consecutive pages of one partition.
        let is_noticed = tracks[at]
            .had_gap
            .unwrap_or_else(|| tracks.iter().any(|it| it.had_gap == Some(true)));
        (tracks[at].had_gap, tracks[at].has_queued) = (Some(page.notice.is_some()), false);
        let mut cursor = part.cursor.clone();
        // The terms may have narrowed during the read.
        cursor.terms = replay.cursors[at].terms.clone();
        (cursor.open, cursor.after) = (0, page.next);
        if cursor.after.is_none() {
            cursor.above = cursor.upto.unwrap_or(page.upto);
            cursor.upto = cursor.upto.filter(|_| cursor.is_last);
        }
        replay.cursors[at] = cursor.clone();
        let is_live = !replay.is_ended() && replay.cursors.iter().all(ReplayCursor::is_finished);
        if let Some(state) = session.subscription(&replay.filter)
            && let Some(grant) = Grant::of([*state])
        {
            let notice = page.notice.iter().filter(|_| !is_noticed);
            // QoS 0 messages are live from the cut on, and no session records those that it has sent.
            let mut is_replayed = |item: &LogMessage| {
                !is_resumed
                    && (item.position <= cursor.terms.live_above
                        || cut.as_mut().is_some_and(|it| it.replays(partition, item)))
            };
            // [MQTT-3.8.3-3]
            let items = page.items.iter().filter(|it| {
                cursor.terms.allow(it.position, it.published_ms)
                    && (it.qos > QoS::AtMostOnce || is_replayed(it))
                    && !(state.options.no_local && it.publisher == *client)
            });
            deliveries.extend(
                notice
                    .chain(items)
                    .chain(page.live_notice.iter().filter(|_| is_live))
                    .map(|item| {
                        let origin = Origin::Replayed(partition, item.position, parity);
                        grant
                            .clone()
                            .delivery(item, item.qos.min(grant.qos), origin, now)
                    }),
            );
        }
        self.turns.retain(|turn| *turn != (number, partition));
        self.enqueue(number, &cursor);
        self.step.began.push((number, part.cursor));
        self.step.advanced.push((number, cursor));
    }
}
