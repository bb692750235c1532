//! Applies the records by which the members of share groups join, pause, leave, and complete their
//! messages.

use crate::partition::limits::memory::Headroom;
use crate::partition::share_groups::{Joining, TooLarge};
use crate::partition::{Outcome, PartitionState, Rejection, ShareMemberId};
use crate::{NodeIncarnation, Position, Record};

pub(super) fn apply(
    state: &mut PartitionState,
    position: Position,
    stream: NodeIncarnation,
    record: Record,
    headroom: Headroom,
    outcome: &mut Outcome,
) {
    state.share_groups.steps += 1;
    let index = position.index();
    let ordinal = position.ordinal();
    let changed = &mut state.changed;
    match record {
        Record::JoinShare {
            filter,
            member,
            qos,
            session,
            in_order,
        } => {
            let at = ShareMemberId { stream, member };
            let joining = Joining {
                at,
                qos,
                session,
                in_order,
            };
            let weights = &state.limits.weights;
            if headroom.admits(state.share_groups.growth(&filter, &joining, weights)) {
                state.share_groups.join(position, &filter, joining, changed);
            } else {
                outcome.rejected.push((ordinal, Rejection::MemoryFull));
            }
        }
        Record::LeaveShare {
            filter,
            member,
            session,
            sent,
        } => {
            let at = ShareMemberId { stream, member };
            state
                .share_groups
                .leave(&filter, at, session.as_ref(), sent.as_deref(), changed);
        }
        Record::DetachShare { member, sent } => {
            let at = ShareMemberId { stream, member };
            state.share_groups.part(at, sent.as_deref(), changed);
        }
        Record::PauseShare { member, sent } => {
            let at = ShareMemberId { stream, member };
            state.share_groups.pause(at, &sent, changed);
        }
        Record::ResumeShare { member } => {
            let at = ShareMemberId { stream, member };
            state.share_groups.set_paused(at, false, changed);
        }
        Record::ShareDone { done } => {
            for (join_id, positions) in done {
                state.share_groups.done(join_id, &positions, changed);
            }
        }
        Record::ShareTooLarge {
            member,
            join_id,
            position,
            packet_bytes_max,
        } => {
            let at = ShareMemberId { stream, member };
            let too_large = TooLarge {
                at,
                join_id,
                position,
                packet_bytes_max,
            };
            if state.share_groups.reassign(index, &too_large, changed) {
                state.share_groups.done(join_id, &[position], changed);
                outcome.refused.push(ordinal);
            }
        }
        Record::ShareFailed(failure) => {
            let memory = state.limits.memory;
            if state
                .share_groups
                .fail(index, stream, &failure, memory, changed)
            {
                outcome.refused.push(ordinal);
            }
        }
        _ => unreachable!("`apply_record` passes only the records of this subject"),
    }
}
