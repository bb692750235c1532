//! A change of a membership with its condition and its data.

use super::{MembershipChange, MembershipOptions, TextChange};
use crate::wire::layout;

/// All that a backend can request for one membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipRequest {
    /// The membership and its options. A removal ignores the other fields.
    pub change: MembershipChange,
    /// The request changes nothing unless this holds.
    pub condition: MembershipCondition,
    /// The change of [`data`](super::MembershipTexts::data).
    pub data: TextChange,
}

/// The condition of a [`MembershipRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipCondition {
    /// It always holds.
    Always,
    /// The user is no member.
    Absent,
    /// The user is a member, and the membership keeps some of its options.
    Present(KeptOptions),
}

/// The [options](MembershipOptions) that a request has omitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeptOptions {
    /// Whether to keep the QoS.
    pub qos: bool,
    /// Whether to keep the permission to publish.
    pub may_publish: bool,
    /// Whether to keep the visible history.
    pub history: bool,
    /// Whether to keep the option `receipts`.
    pub receipts: bool,
}

impl MembershipRequest {
    /// Whether the request has more than its `change`, and so needs data format 8.
    pub fn is_extended(&self) -> bool {
        self.condition != MembershipCondition::Always || self.data != TextChange::Keep
    }

    /// Evaluates the condition for a membership with the `current` options. If it fails, the result
    /// requests the current state. That is confirmed like any other change, because the request may
    /// be the retry of one that is not in effect yet.
    pub(crate) fn resolve(
        self,
        current: Option<MembershipOptions>,
    ) -> (MembershipChange, TextChange) {
        let Some(wanted) = self.change.options else {
            return (self.change, TextChange::Keep);
        };
        let (options, data) = match (self.condition, current) {
            (MembershipCondition::Always, _) | (MembershipCondition::Absent, None) => {
                (Some(wanted), self.data)
            }
            (MembershipCondition::Present(kept), Some(current)) => {
                (Some(kept.merge(current, wanted)), self.data)
            }
            _ => {
                magpie_failpoint::case!("the condition of a membership change fails");
                (current, TextChange::Keep)
            }
        };
        let change = MembershipChange {
            options,
            ..self.change
        };
        (change, data)
    }
}

impl From<MembershipChange> for MembershipRequest {
    fn from(change: MembershipChange) -> Self {
        Self {
            change,
            condition: MembershipCondition::Always,
            data: TextChange::Keep,
        }
    }
}

impl KeptOptions {
    fn merge(self, current: MembershipOptions, wanted: MembershipOptions) -> MembershipOptions {
        let source = |is_kept| if is_kept { current } else { wanted };
        MembershipOptions {
            qos: source(self.qos).qos,
            may_publish: source(self.may_publish).may_publish,
            history: source(self.history).history,
            receipts: source(self.receipts).receipts,
        }
    }
}

layout! { struct MembershipRequest { change, condition, data } }
layout! { struct KeptOptions { qos, may_publish, history, receipts } }
layout! {
    enum MembershipCondition {
        0 => Always since MEMBERSHIP_TEXTS,
        1 => Absent since MEMBERSHIP_TEXTS,
        2 => Present(kept) since MEMBERSHIP_TEXTS,
    }
}
