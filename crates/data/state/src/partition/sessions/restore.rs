//! The sessions' part of a [restore](crate::partition::Restore), and of a [`Split`].

use magpie_codec::{QoS, Text, TopicFilter};

use super::Sessions;
use super::session::{Rare, Session, Subscription};
use crate::partition::Split;
use crate::{
    Inflight, NOWHERE, Position, REPLAYED, ReplayCursor, ShareSession, Stage, StoredSubscription,
};

impl Sessions {
    /// Forgets which messages were in flight, so that they are sent again. All connections must have ended.
    pub(in super::super) fn restore(&mut self, resume_sessions: bool) {
        for session in self.table.iter_mut() {
            // Every field is named, so that a new one needs a decision.
            let Session {
                is_restored,
                rare,
                subscriptions,
                attachment: _,
                client: _,
                incarnation: _,
                expiry_s: _,
                is_persistent: _,
                is_announced: _,
                ends_at: _,
                last_seen_ms: _,
                cursors: _,
                owner: _,
            } = session;
            // A client that has not connected since an earlier restore must still learn of that one.
            *is_restored |= !resume_sessions;
            if let Some(Rare {
                inflight,
                will: _,
                lost: _,
                loss: _,
                replays: _,
            }) = rare.as_deref()
            {
                let unreleased = match is_restored {
                    true => Vec::new(),
                    false => unreleased(inflight),
                };
                let lost = inflight
                    .iter()
                    .filter(|it| is_stranded(it, subscriptions))
                    .count();
                session.add_lost(lost as u64);
                if lost > 0 {
                    session.flag_loss();
                }
                session.set_inflight(unreleased);
            }
        }
        for number in std::mem::take(&mut self.inflight) {
            self.note_inflight(number);
        }
    }

    /// Makes the cursors and subscriptions of restored sessions refer to the new partitions.
    pub(in super::super) fn split(&mut self, split: &Split) {
        for session in self.table.iter_mut() {
            // Every field is named, so that a new one needs a decision.
            let Session {
                subscriptions,
                cursors,
                rare,
                // After the restore, these name no partition.
                attachment: _,
                client: _,
                incarnation: _,
                expiry_s: _,
                is_persistent: _,
                is_announced: _,
                is_restored: _,
                ends_at: _,
                last_seen_ms: _,
                owner: _,
            } = session;
            if let Some(rare) = rare {
                let Rare {
                    inflight,
                    will: _,
                    lost: _,
                    // An epoch is only compared with later ones, which are higher in every child.
                    loss: _,
                    replays,
                } = &mut **rare;
                for replay in &mut replays.all {
                    let inherited = replay.cursors.iter().flat_map(|cursor| {
                        let children = split.children(cursor.partition);
                        children.map(|partition| ReplayCursor {
                            partition,
                            ..cursor.clone()
                        })
                    });
                    replay.cursors = inherited
                        .filter(|it| split.matches(&replay.filter, it.partition))
                        .collect();
                    replay.cursors.sort_unstable_by_key(|it| it.partition);
                }
                debug_assert!(inflight.iter().all(|it| it.partition == NOWHERE));
            }
            for subscription in subscriptions.iter_mut() {
                let filter = subscription.topic_filter();
                let Subscription {
                    since,
                    earlier,
                    filter: _,
                    options: _,
                    id: _,
                    basis: _,
                } = subscription;
                for positions in earlier.ends_mut().chain([since]) {
                    *positions = split.positions(&filter, positions);
                }
            }
            *cursors = split.cursors(cursors);
            session.prune();
        }
    }

    /// The user and filter of each subscription that stands for a topic membership.
    pub(in super::super) fn memberships(&self) -> impl Iterator<Item = (Text, TopicFilter)> + '_ {
        self.table.iter().flat_map(|(_, session)| {
            let all = session.subscriptions.iter();
            let memberships = all.filter(|it| it.basis.is_membership());
            memberships.filter_map(|it| Some((session.owner()?, it.topic_filter())))
        })
    }

    /// All shared subscriptions, each with its session and the epoch of that session's first connection.
    pub(in super::super) fn shared(
        &self,
    ) -> impl Iterator<Item = (ShareSession, StoredSubscription)> + '_ {
        self.table.iter().flat_map(|(_, session)| {
            let shared = session.subscriptions.iter().filter(|it| it.is_shared());
            shared.map(|subscription| {
                let member = ShareSession {
                    client: session.client_id(),
                    session: session.incarnation,
                    epoch: session.incarnation,
                };
                (member, subscription.stored())
            })
        })
    }
}

/// Whether only its place in the inflight list keeps a message queued: a limit has dropped those around it, or its subscription has ended.
fn is_stranded(it: &Inflight, subscriptions: &[Subscription]) -> bool {
    let queuing = subscriptions.iter().filter(|of| of.holds_messages());
    let mut starts = queuing.filter_map(|of| of.since(it.partition));
    it.stage == Stage::Published
        && it.share.is_none()
        && it.partition.0 < REPLAYED
        && starts.all(|since| since >= it.position)
}

/// The Packet Identifiers that a client which resumes its session may still hold. Until it gets a PUBREL for one, it discards any message
/// with that identifier as a duplicate.
fn unreleased(inflight: &[Inflight]) -> Vec<Inflight> {
    let open = inflight
        .iter()
        .filter(|it| it.qos == QoS::ExactlyOnce && it.stage != Stage::Done);
    let without_message = |it: &Inflight| Inflight {
        partition: NOWHERE,
        position: Position(it.packet_id.number().into()),
        stage: Stage::Released,
        share: None,
        copy: 0,
        ..*it
    };
    open.map(without_message).collect()
}
