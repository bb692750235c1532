//! The flag that makes CONNACK and the `connected` event report lost queued messages. Since data
//! format 9; see ADR 9.
//!
//! ```text
//!             a loss                  attach                  Confirm
//!   (none) ──────────► unreported ─────────────► reported ──────────────► (none)
//!                          ▲                        │
//!                          └───── a further loss ───┘
//! ```

use super::super::Changed;
use super::super::events::EventKind;
use super::session::{Session, Subscription};
use super::{Sessions, cursors, key};
use crate::{Epoch, LossRecord, LostTopic, PartitionId, Position};

/// Stands for the first connection that reports a loss, until there is one.
const UNREPORTED: Epoch = Epoch(u64::MAX);

pub(in super::super) fn change(
    sessions: &mut Sessions,
    record: &LossRecord,
    changed: &mut Changed,
) {
    match record {
        LossRecord::Topics { partition, topics } => {
            for lost in topics {
                for number in unflagged_that_need(sessions, *partition, lost) {
                    flag(sessions, number, changed);
                }
            }
        }
        LossRecord::Partition { partition, upto } => {
            flag_readers(sessions, *partition, *upto, |_, _| Position::START, changed);
        }
        LossRecord::Session { client, session } => {
            if let Some(number) = sessions.table.find(&client.0)
                && sessions.table.at(number).incarnation == *session
            {
                flag(sessions, number, changed);
            }
        }
        LossRecord::Resuming { client, epoch } => {
            if let Ok(number) = sessions.table.find_attached(client, *epoch) {
                sessions.table.at_mut(number).set_loss(Some(*epoch));
                changed.insert(key(&client.0));
                // The event of the attach may have been published without the loss.
                sessions
                    .effects
                    .record_event(sessions.table.at(number), EventKind::Connected);
            }
        }
        LossRecord::Confirm {
            client,
            epoch,
            needs_event,
        } => {
            if let Some(number) = sessions.table.find(&client.0)
                && sessions
                    .table
                    .at(number)
                    .loss()
                    .is_some_and(|it| it <= *epoch)
                && (sessions.effects.emits_events || !needs_event)
            {
                sessions.table.at_mut(number).set_loss(None);
                changed.insert(key(&client.0));
            }
        }
    }
}

/// Flags the sessions that may need a message of `partition` up to `upto`, for a restore that
/// does not know the topics of the messages that it lacks.
pub(in super::super) fn flag_unrestored(
    sessions: &mut Sessions,
    partition: PartitionId,
    upto: Position,
) {
    let floor =
        |sessions: &Sessions, session: &Session| sessions.cohorts.floor_of(session, partition);
    flag_readers(sessions, partition, upto, floor, &mut Changed::default());
}

/// Visits all sessions, so it is only for a restore and for an outage that fills a whole log.
fn flag_readers(
    sessions: &mut Sessions,
    partition: PartitionId,
    upto: Position,
    floor: impl Fn(&Sessions, &Session) -> Position,
    changed: &mut Changed,
) {
    let readers = sessions.table.iter().filter(|(_, session)| {
        let may_need = |it: &Subscription| {
            let since = it.since(partition).filter(|_| it.holds_messages());
            // A session does not know how far its share groups are.
            it.is_shared() || since.is_some_and(|it| it.max(floor(sessions, session)) < upto)
        };
        session.loss() != Some(UNREPORTED) && session.subscriptions.iter().any(may_need)
    });
    for number in Vec::from_iter(readers.map(|(number, _)| number)) {
        flag(sessions, number, changed);
    }
}

/// The sessions for which any of the messages is queued, or in flight.
fn unflagged_that_need(sessions: &Sessions, partition: PartitionId, lost: &LostTopic) -> Vec<u32> {
    let mut found = Vec::new();
    sessions
        .interest
        .for_each_match(&lost.topic, |filter, number| {
            let session = sessions.table.at(number);
            if session.loss() == Some(UNREPORTED)
                || sessions.cohorts.floor_of(session, partition) >= lost.last
            {
                return;
            }
            let since = session.subscription(filter);
            let since = since.and_then(|it| it.since(partition));
            let is_done =
                lost.first == lost.last && cursors::is_done(&session.cursors, partition, lost.last);
            // The limit on a session's queue moves its subscriptions past the messages in flight.
            let has_inflight = || {
                let mut inflight = session.inflight().iter();
                inflight.any(|it| {
                    it.partition == partition && (lost.first..=lost.last).contains(&it.position)
                })
            };
            if !is_done && (since.unwrap_or_default() < lost.last || has_inflight()) {
                found.push(number);
            }
        });
    found
}

fn flag(sessions: &mut Sessions, number: u32, changed: &mut Changed) {
    let session = sessions.table.at_mut(number);
    session.flag_loss();
    changed.insert(key(&session.client));
}

impl Session {
    /// Records a loss that no connection has reported.
    pub(super) fn flag_loss(&mut self) {
        self.set_loss(Some(UNREPORTED));
    }

    /// Records that the connection with `epoch` reports the loss, if there is one.
    pub(super) fn report_loss(&mut self, epoch: Epoch) {
        self.set_loss(self.loss().map(|first| first.min(epoch)));
    }
}
