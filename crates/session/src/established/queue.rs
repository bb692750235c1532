//! The prefix `$queue/`, by which clients of EMQX join a share group.
//!
//! Topics may also begin with it, so the filter `$queue/F` stands for two ordinary subscriptions:
//! the literal one, and `$share/$queue/F`. The node knows only those, and the client gets one
//! Reason Code for both.

use magpie_codec::{ReasonCode, TopicFilter};

/// The positions at which a request has the share group of the preceding filter, ascending.
#[derive(Debug, Default)]
pub(super) struct QueueGroups(Vec<usize>);

impl QueueGroups {
    /// Returns the share group that `filter` also stands for, if any, and notes that the request
    /// has it at `position`.
    pub(super) fn add(&mut self, filter: &TopicFilter, position: usize) -> Option<TopicFilter> {
        let rest = filter.as_str().strip_prefix("$queue/")?;
        let group = TopicFilter::try_from(format!("$share/$queue/{rest}")).ok()?;
        self.0.push(position);
        Some(group)
    }

    /// Turns the Reason Codes of a SUBSCRIBE's subscriptions into those of its filters.
    pub(super) fn merge_subscribed(&self, reasons: Vec<ReasonCode>) -> Vec<ReasonCode> {
        self.merge(reasons, |literal, group| {
            // Any other failure must reach the client, or it would wait for messages in vain.
            let is_unavailable = |reason| {
                matches!(
                    reason,
                    ReasonCode::NotAuthorized
                        | ReasonCode::SharedSubscriptionsNotSupported
                        | ReasonCode::TopicFilterInvalid
                )
            };
            match (is_unavailable(literal), is_unavailable(group)) {
                (_, true) => literal,
                (true, false) => group,
                // An error is above every granted QoS.
                (false, false) => std::cmp::max_by_key(literal, group, |it| *it as u8),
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
