//! Turns the partitions of a lost cluster into those of a new one. ADR 21 has the reasons.
//!
//! The states may be of different ages, and some may be empty. Everything that refers to the old nodes or to a client's connection ends;
//! everything else is kept, with its positions.
//!
//! `split` then divides the restored states among more partitions.

pub(super) mod split;

use std::collections::HashSet;

use super::PartitionState;
use super::batches::streams;
use super::chats::memberships::rebuild_directories;
use super::messages::received;
use super::messages::retained_order::Clearings;
use super::takeovers::{fences, predecessors};
use crate::{
    MembershipChange, NodeIncarnation, PartitionId, Position, Version, partition_of, partitions_of,
};

/// The parameters of a restore.
#[derive(Debug, Clone, Copy)]
pub struct Restore {
    /// The index after which the new logs begin. It must be above every index that the old cluster has reached: a new message below a
    /// restored cursor would count as delivered.
    pub index: u64,
    /// Whether a session's first CONNECT after the restore is answered with Session Present 1.
    pub resume_sessions: bool,
}

impl Restore {
    /// Transforms the states of all partitions, in the order of their ids. Store the result by its [rows](crate::StateMachine::rows).
    ///
    /// # Panics
    /// If there are more states than a cluster can have partitions.
    pub fn apply(self, states: &mut [PartitionState]) {
        let partitions = u16::try_from(states.len()).expect("at most 1024 partitions");
        let ids = || (0..partitions).map(PartitionId);
        for id in ids() {
            end_former_memberships(states, id, partitions);
        }
        rebuild_directories(states);
        let taken_by: Vec<_> = states
            .iter_mut()
            .map(|state| std::mem::take(&mut state.streams))
            .collect();
        for (id, state) in ids().zip(&mut *states) {
            state.outbox.renumber(|target| {
                let streams = taken_by.get(usize::from(target.0));
                streams.map_or(0, |streams| streams.last(NodeIncarnation::outbox(id)))
            });
            state.restore(id, partitions, self);
        }
        self.match_share_groups(states, partitions);
        match_topic_memberships(states, partitions);
        for state in states {
            state.changed = HashSet::default();
        }
    }

    /// Flags the sessions that may need messages of `partition` which no source has. `upto` is the
    /// position of the newest such message. Call it before [`apply`](Self::apply).
    pub fn flag_losses(states: &mut [PartitionState], partition: PartitionId, upto: Position) {
        for state in states {
            super::sessions::loss_flags::flag_unrestored(&mut state.sessions, partition, upto);
        }
    }

    /// Makes each stored shared subscription a member of its group in every partition, although those may be older or newer than the session.
    fn match_share_groups(self, states: &mut [PartitionState], partitions: u16) {
        let subscriptions: Vec<_> = states.iter().flat_map(|it| it.sessions.shared()).collect();
        // A member is identified by the position of its join. These positions lie between the old log and the new one.
        let mut place = Position::end_of(self.index);
        for (session, subscription) in subscriptions {
            for partition in partitions_of(&subscription.filter, partitions) {
                let state = &mut states[usize::from(partition.0)];
                (state.share_groups).restore_member(
                    place,
                    &session,
                    &subscription,
                    &mut state.changed,
                );
            }
            place.0 -= 1;
        }
    }
}

/// Applies the leaves that the sessions of partition `id` have missed. Otherwise push events would name former members until they connect.
///
/// If the user's partition is the older one, the subscription stays, so that repeating the join saves its queued messages.
fn end_former_memberships(states: &mut [PartitionState], id: PartitionId, partitions: u16) {
    let state = &states[usize::from(id.0)];
    let ended = state.sessions.memberships().filter(|(user, filter)| {
        let source = partition_of(user, partitions);
        let of_user = &states[usize::from(source.0)];
        // It has sent something that is missing here, or has received something that was not sent yet, such as the end of the session.
        let is_newer = of_user.outbox.last(id)
            > state.streams.last(NodeIncarnation::outbox(source))
            || of_user.streams.last(NodeIncarnation::outbox(id)) > state.outbox.last(source);
        is_newer && of_user.memberships().get(user, filter.as_str()).is_none()
    });
    let ended: Vec<_> = ended.collect();
    let state = &mut states[usize::from(id.0)];
    for (user, filter) in ended {
        let leave = MembershipChange {
            user,
            filter,
            options: None,
        };
        (state.sessions).membership_changed(&leave, &[], Position::START, &mut state.changed);
    }
}

/// Subscribes each session to its user's topic memberships, which may be newer than the session.
fn match_topic_memberships(states: &mut [PartitionState], partitions: u16) {
    for at in 0..states.len() {
        for owner in states[at].sessions().persistent_owners(0, usize::MAX).0 {
            let of_user = &states[usize::from(partition_of(&owner, partitions).0)];
            let (memberships, state) = (
                of_user.memberships().of_user(&owner, "", usize::MAX),
                &mut states[at],
            );
            for membership in &memberships {
                (state.sessions).restore_membership(membership, &mut state.changed);
            }
        }
    }
}

impl PartitionState {
    fn restore(
        &mut self,
        id: PartitionId,
        partitions: u16,
        Restore {
            index,
            resume_sessions,
        }: Restore,
    ) {
        self.raise(Version::NEWEST);
        self.outbox.configure(id, partitions, &mut self.changed);
        self.send_effects(index);
        self.prepare_sessions();
        self.share_groups.restore(&mut self.changed);
        // The connections end as if their nodes had failed, so their wills become due.
        while let Some(stream) = self.holders().into_iter().min() {
            self.end_stream(stream);
            self.send_effects(index);
            self.prepare_sessions();
        }
        // Every field is named, so that a new one needs a decision.
        let Self {
            streams,
            sessions,
            received,
            fences,
            predecessors,
            clearings,
            erasures,
            digest,
            history,
            sinks,
            // These were transformed above.
            connections: _,
            share_groups: _,
            outbox: _,
            version: _,
            changed: _,
            // These are kept. Messages that were not trimmed yet are rows now, as after a snapshot, and the next trim settles them.
            kept: _,
            keys: _,
            history_quota: _,
            topic_memberships: _,
            push_cursors: _,
            copy_topics: _,
            events: _,
            skipped: _,
            retained: _,
            scheduled: _,
            expiries: _,
            erasure_record: _,
            limits: _,
        } = self;
        *streams = streams::Streams::default();
        sessions.restore(resume_sessions);
        // A stale Packet Identifier would make a client's new message look like a duplicate.
        *received = received::Received::default();
        *fences = fences::Fences::default();
        *predecessors = predecessors::Predecessors::default();
        *clearings = Clearings::default();
        erasures.restore();
        history.restore();
        sinks.restore();
        *digest = None;
    }
}
