//! Lists the subscriptions on this node that match a topic, for operators.

use std::collections::BinaryHeap;

use magpie_codec::{QoS, Text, TopicName};

use crate::delivery::subscribers::{Subscribers, full_filter};

/// A matching subscription. The order is by client, then by filter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReceiverInfo {
    /// The client and the filter.
    pub place: ReceiverPlace,
    /// The subscription's maximum QoS.
    pub qos: QoS,
}

/// Identifies a subscription, and serves as the pagination cursor.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReceiverPlace {
    /// Client Identifier.
    pub client: Text,
    /// The filter, including any `$share/NAME/` prefix. Only one member of a share group gets each message.
    pub filter: String,
}

/// A page of matching subscriptions.
#[derive(Debug, Clone, Default)]
pub struct ReceiverPage {
    /// Sorted, so that pages of several nodes can be merged.
    pub receivers: Vec<ReceiverInfo>,
    /// More subscriptions follow this page.
    pub has_more: bool,
}

/// Visits all matches in one pass, because the table could change between steps. Do not call it on a worker thread.
pub(crate) fn find(
    subscribers: &Subscribers,
    topic: &TopicName,
    after: Option<&ReceiverPlace>,
    limit: usize,
) -> ReceiverPage {
    let mut page = PageBuilder::new(limit.max(1));
    subscribers.for_each_match(topic, |handle, filter, share_name, qos| {
        let Some(client) = handle.client().filter(|_| !handle.mailbox.is_evicted()) else {
            return;
        };
        if page.may_include(after, &client.0) {
            let place = ReceiverPlace {
                client: client.0.clone(),
                filter: full_filter(filter, share_name),
            };
            if after.is_none_or(|after| place > *after) {
                page.add(ReceiverInfo { place, qos });
            }
        }
    });
    page.into_page()
}

/// Keeps the `limit` smallest of the subscriptions that it is given.
struct PageBuilder {
    limit: usize,
    /// A max-heap, so the last entry of the page is on top.
    found: BinaryHeap<ReceiverInfo>,
    has_more: bool,
}

impl PageBuilder {
    fn new(limit: usize) -> Self {
        Self {
            limit,
            found: BinaryHeap::new(),
            has_more: false,
        }
    }

    /// Whether a subscription of this client can be on the page. This cheap check rules out most clients of a popular topic.
    fn may_include(&mut self, after: Option<&ReceiverPlace>, client: &Text) -> bool {
        if after.is_some_and(|after| *client < after.client) {
            return false;
        }
        let last = self.found.peek().filter(|_| self.found.len() >= self.limit);
        let is_beyond = last.is_some_and(|last| *client > last.place.client);
        self.has_more |= is_beyond;
        !is_beyond
    }

    fn add(&mut self, receiver: ReceiverInfo) {
        self.found.push(receiver);
        if self.found.len() > self.limit {
            self.found.pop();
            self.has_more = true;
        }
    }

    fn into_page(self) -> ReceiverPage {
        ReceiverPage {
            receivers: self.found.into_sorted_vec(),
            has_more: self.has_more,
        }
    }
}
