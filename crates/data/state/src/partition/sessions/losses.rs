//! Drops and counts the queued messages that sessions lose to limits.

use std::collections::HashMap;

use bytes::{BufMut, Bytes};

use super::super::Changed;
use super::{Sessions, cursors, key};
use crate::wire::{Decoded, Wire, read, read_u8};
use crate::{ClientId, Cursor, Epoch, LostTopic, PartitionId, Position, Version};

/// The queued messages that one session loses to its size limit. Other sessions still receive them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// The session's incarnation.
    pub session: Epoch,
    /// The connection that was attached when the queue was measured. If that has changed, the loss is ignored and the queue is measured
    /// again.
    pub epoch: Option<Epoch>,
    /// The queued messages up to and including these positions are dropped, except those in flight.
    pub upto: Vec<(PartitionId, Position)>,
    /// The number of those messages when the queue was measured; 0 if none of them would have been
    /// delivered.
    pub messages: u64,
}

/// A topic's loss is counted per session only if at most this many subscriptions match. All replicas must use the same value.
const COUNTED_MAX: usize = 10_000;

impl Wire for Loss {
    fn put(&self, out: &mut impl BufMut) {
        self.client.put(out);
        self.session.put(out);
        self.epoch.is_some().put(out);
        self.epoch.unwrap_or_default().put(out);
        self.upto.put(out);
        self.messages.put(out);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        Ok(Self {
            client: read(buf, what)?,
            session: read(buf, what)?,
            epoch: {
                let is_attached = read_u8(buf, what)? != 0;
                is_attached.then_some(read(buf, what)?)
            },
            upto: read(buf, what)?,
            messages: read(buf, what)?,
        })
    }
}

impl Sessions {
    /// Counts the messages that a limit evicted from `partition`, for each session that had any of them queued. The count is exact if the
    /// session had not begun to read them; otherwise it includes all those of the topic. See also [`COUNTED_MAX`].
    pub(in super::super) fn lost_elsewhere(
        &mut self,
        partition: PartitionId,
        topics: &[LostTopic],
        changed: &mut Changed,
    ) {
        for lost in topics {
            let mut matching = 0;
            self.interest
                .for_each_match(&lost.topic, |_, _| matching += 1);
            if matching > COUNTED_MAX {
                continue;
            }
            let mut waiting = HashMap::new();
            self.interest.for_each_match(&lost.topic, |filter, number| {
                let session = self.table.at(number);
                let since = session
                    .subscription(filter)
                    .and_then(|subscription| subscription.since(partition))
                    .unwrap_or_default();
                let above = since.max(self.cohorts.floor_of(session, partition));
                let known = waiting.entry(number).or_insert(above);
                *known = above.min(*known);
            });
            for (number, above) in waiting {
                if above < lost.last {
                    let session = self.table.at_mut(number);
                    session.add_lost(lost.messages);
                    changed.insert(key(&session.client));
                }
            }
        }
    }

    /// Counts messages that a connection has dropped.
    pub(in super::super) fn count_lost(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        messages: u64,
        changed: &mut Changed,
    ) {
        if let Ok(number) = self.table.find_attached(client, epoch) {
            self.table.at_mut(number).add_lost(messages);
            changed.insert(key(&client.0));
        }
    }

    /// Drops a session's oldest queued messages. A cursor that has advanced further meanwhile is not moved back.
    pub(in super::super) fn lose(&mut self, loss: &Loss, changed: &mut Changed) {
        let Some(number) = self.table.find(&loss.client.0) else {
            return;
        };
        let session = self.table.at_mut(number);
        let epoch = session.attached().map(|(epoch, _)| epoch);
        if session.incarnation != loss.session || epoch != loss.epoch {
            return;
        }
        changed.insert(key(&session.client));
        let now = self.cohorts.cursors_of(self.table.at(number));
        let session = self.table.at_mut(number);
        let mut own = session.cursors.to_vec();
        for (partition, upto) in &loss.upto {
            // A delivery in flight continues with its Packet Identifier. So the floor stays below it, and the subscriptions start after it.
            for subscription in session.subscriptions.iter_mut() {
                if subscription.holds_messages() {
                    subscription.start_after(*partition, *upto);
                }
            }
            let here = session.inflight().iter();
            let here = here.filter(|it| it.partition == *partition && it.position <= *upto);
            let here = here.filter(|it| !cursors::is_done(&now, it.partition, it.position));
            let first = here.map(|it| it.position).min();
            let floor = first.map_or(*upto, |first| Position(first.0.saturating_sub(1)));
            let cursor = Cursor {
                partition: *partition,
                floor,
                done: Vec::new(),
            };
            cursors::merge(&mut own, &[cursor]);
        }
        session.cursors = own.into();
        session.add_lost(loss.messages);
        if loss.messages > 0 && self.version >= Version::LOSS_FLAGS {
            session.flag_loss();
        }
    }
}
