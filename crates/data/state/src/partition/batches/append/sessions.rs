//! Applies the records that change the contents of a session: its subscriptions, its deliveries and
//! its losses.

use crate::partition::limits::memory::Headroom;
use crate::partition::sessions::{SubscribeError, Superseded, loss_flags};
use crate::partition::{Outcome, PartitionState, Rejection};
use crate::{NodeIncarnation, Position, Record};

pub(super) fn apply(
    state: &mut PartitionState,
    position: Position,
    stream: NodeIncarnation,
    record: Record,
    headroom: Headroom,
    outcome: &mut Outcome,
) {
    let ordinal = position.ordinal();
    let changed = &mut state.changed;
    match record {
        Record::Subscribe {
            client,
            epoch,
            subscriptions,
        } => {
            let done = state
                .sessions
                .subscribe(&client, epoch, &subscriptions, headroom, changed);
            outcome.note_subscribed(ordinal, done);
        }
        Record::Unsubscribe {
            client,
            epoch,
            filters,
            inflight,
        } => {
            let done = state
                .sessions
                .unsubscribe(&client, epoch, &filters, &inflight, changed);
            outcome.refused.extend(done.err().map(|Superseded| ordinal));
        }
        Record::SubscribeOffline {
            client,
            session,
            subscriptions,
            ended,
        } => {
            let sessions = &mut state.sessions;
            let done = sessions.subscribe_offline(
                &client,
                session,
                &subscriptions,
                &ended,
                headroom,
                changed,
            );
            outcome.note_subscribed(ordinal, done);
        }
        Record::Bind {
            client,
            epoch,
            bindings,
        } => {
            let done = state.sessions.bind(&client, epoch, &bindings, changed);
            outcome.refused.extend(done.err().map(|Superseded| ordinal));
        }
        Record::Received {
            client,
            epoch,
            packet_ids,
        } => {
            let done = state
                .sessions
                .received(&client, epoch, &packet_ids, changed);
            outcome.refused.extend(done.err().map(|Superseded| ordinal));
        }
        Record::Progress {
            floors,
            laggards,
            joined,
        } => state
            .sessions
            .progress(stream, &floors, &laggards, &joined, changed),
        Record::SettleShare {
            client,
            epoch,
            deliveries,
        } => state.sessions.settle(&client, epoch, &deliveries, changed),
        Record::Replay(record) => {
            let is_refused = state.sessions.change_replays(*record, changed).is_err();
            outcome.refused.extend(is_refused.then_some(ordinal));
        }
        Record::ReportLost { partition, topics } => {
            if stream.is_outbox() {
                state.sessions.lost_elsewhere(partition, &topics, changed);
            }
        }
        Record::Loss(record) => loss_flags::change(&mut state.sessions, &record, changed),
        Record::CountLost {
            client,
            epoch,
            messages,
        } => state.sessions.count_lost(&client, epoch, messages, changed),
        _ => unreachable!("`apply_record` passes only the records of this subject"),
    }
}

impl Outcome {
    fn note_subscribed(&mut self, ordinal: u32, result: Result<(), SubscribeError>) {
        match result {
            Ok(()) => {}
            Err(SubscribeError::Superseded) => self.refused.push(ordinal),
            Err(SubscribeError::MemoryFull) => self.rejected.push((ordinal, Rejection::MemoryFull)),
        }
    }
}
