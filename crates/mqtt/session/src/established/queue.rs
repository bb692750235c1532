//! The prefix `$queue/`, by which clients of EMQX join a share group.
//!
//! Topics may also begin with it, so the filter `$queue/F` stands for two ordinary subscriptions:
//! the literal one, and `$share/$queue/F`. The node knows only those, and the client gets one
//! Reason Code for both. The filter needs its share group, but not its literal subscription.

use magpie_codec::{ReasonCode, SubscriptionOptions, TopicFilter};

use super::Established;
use crate::{Note, Subscription};

/// The share group that `filter` also stands for, if it has the prefix `$queue/`.
pub fn queue_group(filter: &TopicFilter) -> Option<TopicFilter> {
    let rest = filter.as_str().strip_prefix("$queue/")?;
    TopicFilter::try_from(format!("$share/$queue/{rest}")).ok()
}

/// Whether two consecutive subscriptions are those of one `$queue/` filter.
pub fn is_queue_pair(literal: &Subscription, group: &Subscription) -> bool {
    queue_group(&literal.filter).is_some_and(|it| it == group.filter)
}

/// Whether this Reason Code of the literal subscription refuses the whole filter. A client can do
/// without one that it may never have, but after any other failure it would wait in vain.
pub fn refuses_queue(reason: ReasonCode) -> bool {
    let is_unavailable = matches!(
        reason,
        ReasonCode::NotAuthorized | ReasonCode::TopicFilterInvalid
    );
    reason.is_error() && !is_unavailable
}

impl Established {
    /// Why a `$queue/` filter with these options joins no share group, if it does not.
    pub(super) fn keeps_queue_literal(&self, options: SubscriptionOptions) -> Option<Note> {
        // A share group cannot leave out the client's own messages.
        (options.no_local || self.terms.is_bridge).then_some(Note::QueueWithNoLocal)
    }

    /// Validates the two subscriptions of a `$queue/` filter, and records them as requested.
    ///
    /// # Errors
    /// The Reason Code that refuses the whole filter. Neither subscription is recorded then.
    pub(super) fn ask_for_queue(
        &mut self,
        (filter, group): (&TopicFilter, &TopicFilter),
        options: SubscriptionOptions,
        id: Option<u32>,
    ) -> Result<[Result<Subscription, ReasonCode>; 2], ReasonCode> {
        let earlier = self.asked.get(filter).copied();
        let literal = match self.ask_for(filter.clone(), options, id) {
            Err(reason) if refuses_queue(reason) => return Err(reason),
            literal => literal,
        };
        let group = Self::split_from(group);
        match group.and_then(|(group, _)| self.ask_for(group, options, id)) {
            Err(reason) => {
                if literal.is_ok() {
                    self.withdraw_asked(filter, earlier);
                }
                Err(reason)
            }
            group => Ok([literal, group]),
        }
    }
}

/// The positions at which a request has the share group of the preceding filter, ascending.
#[derive(Debug, Default)]
pub(super) struct QueueGroups(Vec<usize>);

impl QueueGroups {
    /// Notes that the request has a share group at `position`.
    pub(super) fn add(&mut self, position: usize) {
        self.0.push(position);
    }

    /// Turns the Reason Codes of a SUBSCRIBE's subscriptions into those of its filters.
    pub(super) fn merge_subscribed(&self, reasons: Vec<ReasonCode>) -> Vec<ReasonCode> {
        self.merge(reasons, |literal, group| {
            if group.is_error() || literal.is_error() && !refuses_queue(literal) {
                group
            } else {
                // An error is above every granted QoS.
                std::cmp::max_by_key(literal, group, |it| *it as u8)
            }
        })
    }

    /// Turns the Reason Codes of an UNSUBSCRIBE's subscriptions into those of its filters.
    pub(super) fn merge_unsubscribed(&self, reasons: Vec<ReasonCode>) -> Vec<ReasonCode> {
        self.merge(reasons, |literal, group| {
            if group.is_error() || literal == ReasonCode::NoSubscriptionExisted {
                group
            } else {
                literal
            }
        })
    }

    fn merge(
        &self,
        reasons: Vec<ReasonCode>,
        of_both: impl Fn(ReasonCode, ReasonCode) -> ReasonCode,
    ) -> Vec<ReasonCode> {
        if self.0.is_empty() {
            return reasons;
        }
        let mut merged = Vec::with_capacity(reasons.len());
        for (position, reason) in reasons.into_iter().enumerate() {
            match merged.last_mut() {
                Some(literal) if self.0.binary_search(&position).is_ok() => {
                    *literal = of_both(*literal, reason);
                }
                _ => merged.push(reason),
            }
        }
        merged
    }
}
