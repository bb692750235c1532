//! Applies the records by which connections attach to their sessions, report that they are alive,
//! detach, and are fenced.

use crate::partition::limits::memory::Headroom;
use crate::partition::sessions::{AttachError, Ending, NewConnection};
use crate::partition::{Attached, Outcome, PartitionState, Rejection};
use crate::{Epoch, NodeIncarnation, Position, Record, Version};

pub(super) fn apply(
    state: &mut PartitionState,
    position: Position,
    stream: NodeIncarnation,
    record: Record,
    headroom: Headroom,
    outcome: &mut Outcome,
) {
    let index = position.index();
    let ordinal = position.ordinal();
    let reports_positions = state.reports_positions();
    let changed = &mut state.changed;
    match record {
        Record::Attach {
            client,
            session_expiry_s,
            clean_start,
            will,
            owner,
            replaces_foreign,
            replaces,
        } => {
            if let Some(expected) = replaces
                && state
                    .sessions
                    .attachment(&client)
                    .is_some_and(|(epoch, _)| epoch != expected)
            {
                return outcome.conflicting.push(ordinal);
            }
            let new = NewConnection {
                client: &client,
                epoch: Epoch::at(index, ordinal),
                holder: stream,
                clean_start,
                session_expiry_s,
                will: will.as_deref(),
                owner: owner.as_deref(),
                replaces_foreign,
                will_owner: owner.as_ref().filter(|_| reports_positions),
            };
            attach(state, &new, ordinal, headroom, outcome);
        }
        Record::Detach {
            client,
            epoch,
            close_kind,
            session_expiry_s,
            last,
        } => {
            let ending = Ending {
                close_kind,
                session_expiry_s,
            };
            state
                .sessions
                .detach(&client, epoch, &ending, last.as_deref(), changed);
            state.predecessors.remove(&client, epoch, changed);
            state.connections.detach(&client, epoch, changed);
        }
        Record::SetExpiry {
            client,
            epoch,
            session_expiry_s,
        } => state
            .sessions
            .set_expiry(&client, epoch, session_expiry_s, changed),
        Record::ClientSeen { client, at_ms } => {
            state.sessions.seen(stream, &client, at_ms, changed)
        }
        Record::NodeAlive { at_ms } => state.sessions.cohorts.set_alive_ms(stream, at_ms, changed),
        Record::MarkDeleted { client } => {
            let attach = Epoch::at(index, ordinal.saturating_sub(1));
            if state.sessions.deleted(&client, attach) {
                state.connections.session_deleted(&client, attach, changed);
            }
        }
        Record::Fence {
            client,
            epoch,
            against,
        } => {
            if !state.streams.is_ended(against) {
                state.fences.raise(&client, epoch, against, changed);
            }
        }
        Record::Unfence { client, epoch } => state.fences.lower(&client, epoch, stream, changed),
        Record::FenceStream { stream } if stream.is_outbox() => {}
        Record::FenceStream { stream } => state.streams.end(stream, changed),
        _ => unreachable!("`apply_record` passes only the records of this subject"),
    }
}

fn attach(
    state: &mut PartitionState,
    new: &NewConnection<'_>,
    ordinal: u32,
    headroom: Headroom,
    outcome: &mut Outcome,
) {
    let changed = &mut state.changed;
    let attaching = match state.sessions.attach(new, &state.limits, headroom, changed) {
        Ok(attaching) => attaching,
        // The missing entry in `attached` lets the sender distinguish a full partition from a
        // takeover.
        Err(AttachError::Full) => return outcome.refused.push(ordinal),
        Err(AttachError::MemoryFull) => {
            return outcome.rejected.push((ordinal, Rejection::MemoryFull));
        }
        Err(AttachError::Foreign) => return outcome.foreign.push(ordinal),
    };
    let earlier = state.predecessors.of(new.client);
    let holder = attaching.superseded.map(|old| old.holder);
    magpie_failpoint::case!(
        "a connect follows an unfinished takeover",
        earlier.iter().any(|it| Some(it.holder) != holder)
    );
    outcome.attached.push(Attached {
        ordinal,
        epoch: new.epoch,
        session_present: attaching.session_present,
        superseded: attaching.superseded,
        supersedes_clean: attaching.superseded.is_some()
            && !attaching.was_persistent
            && state.version >= Version::CLEAN_TAKEOVERS,
        earlier,
        owned: attaching.owned,
    });
    if let Some(old) = attaching.superseded
        && state.version >= Version::PREDECESSORS
    {
        state.predecessors.insert(new.client, old, changed);
    }
}
