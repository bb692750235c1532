//! One read of retained messages: which pages to ask for, and which of their messages the client gets.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use magpie_codec::{QoS, RetainHandling, TopicFilter, TopicName};
use magpie_session::{Delivery, SubscriptionState, Token};
use magpie_state::{ClientId, Cursor, LogMessage, PartitionId, StoredSubscription};

use crate::grant::{Grant, Now, state_of};
use crate::origin::{Origin, Positions};
use crate::subscriptions::has_lanes;

/// A read ends with the page that reaches this many messages ...
const MESSAGES_MAX: usize = 256;
/// ... or bytes of topics and payloads ...
const BYTES_MAX: usize = 256 << 10;
/// ... or after so many pages: many filters may match nothing.
const PAGES_MAX: usize = 512;

/// Collects the next retained messages for some subscriptions. Its driver calls [`poll_page`](Self::poll_page) and
/// [`handle_page`](Self::handle_page) in turn, and may stop at any time.
#[derive(Debug, Default)]
pub struct RetainedRead {
    /// What is left to read.
    pub(crate) scans: VecDeque<Scan>,
    pub(crate) deliveries: Vec<Delivery>,
    /// Those of them that went the direct way at about the time of the subscription, which may have got them live.
    uncertain: Vec<Token>,
    /// See [`mark_pending`](Self::mark_pending).
    pub(crate) pending: Vec<TopicFilter>,
    bytes: usize,
    pages: usize,
}

/// How far the retained messages of one subscription are read.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) filter: TopicFilter,
    state: SubscriptionState,
    /// The partitions that are left, the present one last. What is above these positions comes by the lanes.
    upto: Positions,
    /// The last topic that was read in the present partition.
    after: Option<TopicName>,
    /// In a restored session: what an earlier connection has sent.
    sent: Option<Arc<HashSet<Origin>>>,
    /// An earlier connection has made the subscription. Nobody has noted which copies of QoS 0 it sent, and they come at most once.
    skips_qos_0: bool,
    /// See [`RetainedRead::require`].
    required: Arc<[(PartitionId, u64)]>,
}

/// The page that a [`RetainedRead`] needs next.
#[derive(Debug, Clone, Copy)]
pub struct PageQuery<'a> {
    /// Whose retained messages are wanted.
    pub partition: PartitionId,
    /// What their topics must match.
    pub filter: &'a TopicFilter,
    /// The replica that answers must have applied this log index.
    pub at_least: u64,
    /// The page begins behind this topic.
    pub after: Option<&'a TopicName>,
}

impl RetainedRead {
    pub(crate) fn of(scans: VecDeque<Scan>) -> Self {
        Self {
            scans,
            ..Self::default()
        }
    }

    /// Also reads what was retained when this subscription began.
    pub fn add(&mut self, subscription: &StoredSubscription) {
        self.scans.push_back(Scan::new(subscription));
    }

    /// The filters that are not read to the end.
    pub fn filters(&self) -> impl Iterator<Item = &TopicFilter> {
        self.scans.iter().map(|scan| &scan.filter)
    }

    /// Reads only replicas that have applied these log indexes. A retained message of QoS 0 is stored after its delivery, so it may lie
    /// after the beginning of a subscription that has to find it.
    pub fn require(&mut self, indexes: &[(PartitionId, u64)]) {
        let indexes: Arc<[_]> = indexes.into();
        for scan in &mut self.scans {
            scan.required = Arc::clone(&indexes);
        }
    }

    /// The next page to be read; `None` when this read has enough, or all.
    pub fn poll_page(&mut self) -> Option<PageQuery<'_>> {
        while self.scans.pop_front_if(|it| it.upto.is_empty()).is_some() {}
        let is_full = self.deliveries.len() >= MESSAGES_MAX || self.bytes >= BYTES_MAX;
        if is_full || self.pages >= PAGES_MAX {
            return None;
        }
        let scan = self.scans.front()?;
        let (partition, upto) = *scan.upto.last()?;
        let required = scan.required.iter().find(|(of, _)| *of == partition);
        Some(PageQuery {
            partition,
            filter: &scan.filter,
            at_least: required.map_or(0, |(_, index)| *index).max(upto.index()),
            after: scan.after.as_ref(),
        })
    }

    /// Takes the page that was asked for: messages, each with whether it went the direct way, and the topic behind which the `next` page begins.
    pub fn handle_page(
        &mut self,
        client: &ClientId,
        items: impl IntoIterator<Item = (LogMessage, bool)>,
        next: Option<TopicName>,
        now: Now,
    ) {
        let Some(scan) = self.scans.front_mut() else {
            return;
        };
        let (Some(&(partition, upto)), Some(grant)) = (scan.upto.last(), Grant::of([scan.state]))
        else {
            return;
        };
        self.pages += 1;
        for (item, is_direct) in items {
            let origin = Origin::Retained(partition, item.position);
            let is_newer = item.position > upto;
            let comes_by_lane = is_newer && !is_direct;
            let was_sent = match item.qos {
                QoS::AtMostOnce => scan.skips_qos_0,
                _ => scan.sent.as_ref().is_some_and(|it| it.contains(&origin)),
            };
            // [MQTT-3.8.3-3]
            let is_own = scan.state.options.no_local && item.publisher == *client;
            if comes_by_lane || was_sent || is_own {
                continue;
            }
            if is_newer {
                self.uncertain.push(origin.into());
            }
            self.bytes += item.message.bytes();
            let qos = item.qos.min(grant.qos);
            let copy = grant.clone().delivery(&item, qos, origin, now);
            self.deliveries.push(copy);
        }
        if next.is_none() {
            scan.upto.pop();
        }
        scan.after = next;
    }

    /// Whether it has found any message.
    #[must_use]
    pub const fn has_found(&self) -> bool {
        !self.deliveries.is_empty()
    }

    /// Whether there is nothing to deliver, to read, or to store afterwards.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.has_found() && self.scans.is_empty() && self.pending.is_empty()
    }

    /// Notes in the subscriptions of a SUBSCRIBE, before they are stored, whether they are owed copies. `still_pending`: what
    /// [`Inbox::pending_retained`](crate::Inbox::pending_retained) said.
    pub fn mark_pending(
        &mut self,
        subscriptions: &mut [StoredSubscription],
        still_pending: &HashSet<TopicFilter>,
    ) {
        let unread: HashSet<_> = self.scans.iter().map(|scan| &scan.filter).collect();
        for StoredSubscription {
            filter, options, ..
        } in subscriptions
        {
            let mut open = self.deliveries.iter().filter(|it| it.qos > QoS::AtMostOnce);
            let is_pending = has_lanes(filter, options.qos)
                && (unread.contains(filter)
                    || still_pending.contains(filter)
                    || open.any(|copy| filter.matches(&copy.message.topic)));
            options.retain_handling = RetainHandling::DoNotSend;
            if is_pending {
                options.retain_handling = RetainHandling::Send;
                self.pending.push(filter.clone());
            }
        }
    }

    pub(crate) const fn may_repeat(&self) -> bool {
        !self.uncertain.is_empty()
    }

    /// Leaves out the uncertain copies that are among the `live` deliveries. The Subscription Identifier must be there too: clients route by it.
    pub(crate) fn remove_live<'a>(&mut self, live: impl Iterator<Item = &'a Delivery>) {
        let live = live.filter(|it| Origin::from(it.token) == Origin::Nowhere);
        let live: HashSet<_> = live
            .flat_map(|it| {
                let ids = it.subscription_ids.iter().copied().map(Some);
                let ids = ids.chain([None]);
                ids.map(|id| (&it.message.topic, &it.message.payload, id))
            })
            .collect();
        self.deliveries.retain(|copy| {
            let (message, id) = (&copy.message, copy.subscription_ids.first().copied());
            !self.uncertain.contains(&copy.token)
                || !live.contains(&(&message.topic, &message.payload, id))
        });
    }
}

impl Scan {
    fn new(subscription: &StoredSubscription) -> Self {
        Self {
            filter: subscription.filter.clone(),
            state: state_of(subscription),
            upto: subscription.since.clone(),
            after: None,
            sent: None,
            skips_qos_0: false,
            required: Arc::default(),
        }
    }

    /// For a stored subscription that is owed copies.
    pub(crate) fn restore(
        subscription: &StoredSubscription,
        cursors: &[Cursor],
        sent: &Arc<HashSet<Origin>>,
    ) -> Self {
        let mut scan = Self::new(subscription);
        scan.sent = Some(Arc::clone(sent));
        scan.skips_qos_0 = subscription.options.retain_handling == RetainHandling::Send;
        // `since` is that of the first SUBSCRIBE. A later one also asks for what was retained in between, and the lane does not bring that again.
        for (partition, upto) in &mut scan.upto {
            let cursor = cursors.iter().find(|it| it.partition == *partition);
            *upto = cursor.map_or(*upto, |cursor| cursor.floor.max(*upto));
        }
        scan
    }
}
