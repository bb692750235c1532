//! Subscriptions that the node creates and removes on a client's behalf.

use magpie_codec::{QoS, RetainHandling, SubscriptionOptions, TopicFilter};

/// A change to one subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionChange {
    /// The Topic Filter. It can be shared only if the subscription is removed.
    pub filter: TopicFilter,
    /// The desired options, or `None` to remove the subscription.
    pub wanted: Option<WantedOptions>,
}

/// The desired options of a subscription. An option that is `None` stays unchanged; a new subscription defaults to QoS 1 and no other option.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WantedOptions {
    /// The maximum QoS.
    pub qos: Option<QoS>,
    /// No Local.
    pub no_local: Option<bool>,
    /// Retain As Published.
    pub retain_as_published: Option<bool>,
}

impl WantedOptions {
    /// Applies the desired options to those of the existing subscription, if any. Retained messages are sent only if the subscription is new.
    pub fn options(&self, present: Option<SubscriptionOptions>) -> SubscriptionOptions {
        let present = present.unwrap_or_else(|| SubscriptionOptions {
            qos: QoS::AtLeastOnce,
            ..SubscriptionOptions::default()
        });
        SubscriptionOptions {
            qos: self.qos.unwrap_or(present.qos),
            no_local: self.no_local.unwrap_or(present.no_local),
            retain_as_published: self
                .retain_as_published
                .unwrap_or(present.retain_as_published),
            retain_handling: RetainHandling::SendIfNew,
            in_order: present.in_order,
        }
    }

    /// Whether a subscription with these options already has the desired ones.
    pub fn is_met_by(&self, present: SubscriptionOptions) -> bool {
        self.options(Some(present))
            == SubscriptionOptions {
                retain_handling: RetainHandling::SendIfNew,
                ..present
            }
    }
}
