//! For whom a message has begun to wait: told once, until the client has everything again, or another connection of it is gone.

use magpie_codec::TopicName;

use super::super::Changed;
use super::session::Attachment;
use super::{Effect, Sessions, cursors, key};
use crate::{PartitionId, Position, Stage};

/// A message that may wait for somebody.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Awaited {
    /// Matched against the subscriptions of the Sessions.
    pub topic: TopicName,
    /// Where it is, in the partition of the topic.
    pub position: Position,
}

impl Sessions {
    /// Those that have a message to get and were not told of. With a connection, only when the message is `late`, since the client may be about to
    /// acknowledge it, and only one that its node has reported to be behind: else there may just be no report.
    pub(in super::super) fn unannounced(
        &self,
        partition: PartitionId,
        awaited: &Awaited,
        late: bool,
    ) -> Vec<u32> {
        let position = awaited.position;
        let mut found = Vec::new();
        self.interest
            .for_each_match(&awaited.topic, |filter, number| {
                let session = self.table.at(number);
                let is_about_to = |it: &Attachment| !late || it.is_joined;
                if session.is_announced || session.attachment.as_deref().is_some_and(is_about_to) {
                    return;
                }
                let subscription = session.subscription(filter);
                let since = subscription.and_then(|it| it.since(partition));
                let waits = since.is_some_and(|since| position > since)
                    && position > self.floor(session, partition)
                    && !cursors::is_done(&session.cursors, partition, position);
                if waits {
                    found.push(number);
                }
            });
        found
    }

    /// A connection is gone: the next message that waits for its client is told of again, and so is what the client was sent and has not
    /// acknowledged. `may_have_nothing`: the connection's node is lost, or its CONNECT was not accepted. A client that was woken is then woken again.
    pub(in super::super) fn wait_anew(&mut self, number: u32, may_have_nothing: bool) {
        let makes_events = self.makes_events;
        let session = self.table.at_mut(number);
        let mut inflight = session.inflight().iter();
        let waits = inflight.any(|it| it.stage == Stage::Published && it.share.is_none());
        let waits = waits || may_have_nothing && session.is_announced;
        session.is_announced = makes_events && waits && session.expiry_s > 0;
        if session.is_announced {
            let (client, user) = (session.client_id(), session.owner());
            self.cause(Effect::Waits { client, user });
        }
    }

    /// Notes for whom messages wait, to be told.
    pub(in super::super) fn announce(
        &mut self,
        partition: PartitionId,
        messages: &[Awaited],
        late: bool,
        changed: &mut Changed,
    ) {
        for awaited in messages {
            for number in self.unannounced(partition, awaited, late) {
                let session = self.table.at_mut(number);
                if std::mem::replace(&mut session.is_announced, true) {
                    // By two filters.
                    continue;
                }
                changed.insert(key(&session.client));
                let (client, user) = (session.client_id(), session.owner());
                self.cause(Effect::Waits { client, user });
            }
        }
    }
}
