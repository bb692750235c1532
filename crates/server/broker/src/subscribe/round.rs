//! Joins consecutive SUBSCRIBE packets into a round, which is processed like one packet with all
//! their filters, and splits its result into the answers to the packets.

use std::collections::HashSet;

use magpie_codec::{ReasonCode, TopicFilter};
use magpie_session::{Answer, Subscription, Ticket};
use magpie_state::PartitionId;

use super::SubscribeContext;
use crate::unavailable;

/// SUBSCRIBE packets that share one write to the table, one read of retained messages and one
/// commit. The session's limit on pending bytes bounds them.
#[derive(Debug)]
pub(super) struct Round {
    packets: Vec<Packet>,
    /// The subscriptions of all packets, in order.
    pub(super) subscriptions: Vec<Subscription>,
    /// A replay with an invalid starting point fails its whole round, so its packet stays alone.
    has_replay: bool,
}

#[derive(Debug)]
struct Packet {
    ticket: Ticket,
    /// The number of its filters, including the denied ones.
    filters: usize,
    /// The indexes of the filters that the ACL denied, ascending. They have no subscription.
    denied: Vec<usize>,
}

impl Round {
    /// A round of one packet.
    pub(super) fn new(
        ticket: Ticket,
        subscriptions: Vec<Subscription>,
        denied: Vec<usize>,
    ) -> Self {
        Self {
            packets: vec![Packet {
                ticket,
                filters: subscriptions.len() + denied.len(),
                denied,
            }],
            has_replay: subscriptions.iter().any(|it| it.from.is_some()),
            subscriptions,
        }
    }

    /// Moves the packets of the `next` round into this one. Returns false if they must stay apart.
    pub(super) fn absorb(&mut self, next: &mut Self) -> bool {
        if self.has_replay || next.has_replay {
            return false;
        }
        self.packets.append(&mut next.packets);
        self.subscriptions.append(&mut next.subscriptions);
        true
    }

    /// Gives the subscriptions of these filters the code Quota Exceeded, unless they have failed already.
    pub(super) fn refuse(&self, filters: &HashSet<TopicFilter>, reasons: &mut [ReasonCode]) {
        for (subscription, reason) in self.subscriptions.iter().zip(reasons) {
            if !reason.is_error() && filters.contains(&subscription.filter) {
                *reason = ReasonCode::QuotaExceeded;
            }
        }
    }

    /// The answer to each packet, given the reason code of each subscription.
    pub(super) fn into_answers(
        self,
        reasons: Vec<ReasonCode>,
        context: SubscribeContext<'_>,
    ) -> Vec<(Ticket, Answer)> {
        magpie_failpoint::case!("SUBSCRIBE packets share a round", self.packets.len() > 1);
        let mut reasons = reasons.into_iter().zip(&self.subscriptions);
        let answer = |packet: Packet| {
            let mut denied = packet.denied.into_iter().peekable();
            let mut outage = None;
            let reason = |at| {
                if denied.next_if_eq(&at).is_some() {
                    return Some(ReasonCode::NotAuthorized);
                }
                let (reason, subscription) = reasons.next()?;
                if reason == ReasonCode::UnspecifiedError && outage.is_none() {
                    outage = outage_of(&subscription.filter, context);
                }
                Some(reason)
            };
            let reasons = (0..packet.filters).filter_map(reason).collect();
            (
                packet.ticket,
                unavailable::explain(Answer::Subscribed(reasons), outage),
            )
        };
        self.packets.into_iter().map(answer).collect()
    }
}

/// An unavailable partition that a subscription to `filter` needs.
fn outage_of(filter: &TopicFilter, context: SubscribeContext<'_>) -> Option<PartitionId> {
    let cluster = context.cluster;
    let of_session = context.persistent.map(|it| cluster.session_partition(it.0));
    let mut needed = of_session.into_iter().chain(cluster.partitions_of(filter));
    needed.find(|it| cluster.outages.contains(*it))
}
