//! One read of retained messages: it chooses the pages to request, and the messages in them that the client receives.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;

use magpie_codec::{QoS, RetainHandling, TopicFilter, TopicName};
use magpie_failpoint::Size;
use magpie_session::{Delivery, SubscriptionState, Token};
use magpie_state::{ClientId, Cursor, LogMessage, PartitionId, Position, StoredSubscription};

use crate::grant::{Grant, Now, state_of};
use crate::origin::{Origin, Positions, raise_position};
use crate::subscriptions::has_lanes;

/// A read ends with the page that reaches this many messages ...
const MESSAGES_MAX: Size<usize> = Size::new(256, "retained page", 1);
/// ... or bytes of topics and payloads ...
const BYTES_MAX: usize = 256 << 10;
/// ... or after this many pages, because many filters may match nothing. It also ends with a page
/// that has a next one, so that SUBACK does not wait for a scan of all topics.
const PAGES_MAX: usize = 512;

/// Collects the next retained messages for some subscriptions. Its driver calls [`poll_page`](Self::poll_page) and
/// [`handle_page`](Self::handle_page) in turn, and may stop at any time.
#[derive(Debug, Default)]
pub struct RetainedRead {
    /// The unfinished scans.
    pub(crate) scans: VecDeque<Scan>,
    pub(crate) deliveries: Vec<Delivery>,
    /// The deliveries of the direct class that were published at about the time of the SUBSCRIBE, and so may also have arrived live.
    uncertain: Vec<Token>,
    /// See [`replaced`](Self::replaced).
    replaced: Positions,
    /// The filter of each message in `deliveries`, until the inbox takes them.
    found_by: Vec<TopicFilter>,
    /// See [`mark_pending`](Self::mark_pending).
    pub(crate) pending: Vec<TopicFilter>,
    bytes: usize,
    pages: usize,
}

/// The progress of reading one subscription's retained messages.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) filter: TopicFilter,
    state: SubscriptionState,
    /// The remaining partitions, the current one last. The lanes deliver the messages above these positions.
    upto: Positions,
    /// The last topic that was read in the current partition.
    after: Option<TopicName>,
    /// The messages that an earlier connection of a restored session has sent.
    sent: Option<Arc<HashSet<Origin>>>,
    /// An earlier connection made the subscription. It did not record which QoS 0 messages it sent, and they must arrive at most once.
    /// If it ended before it had sent any retained message, a newer one is still sent: that may have replaced the value that the client is owed.
    skips_qos_0: bool,
    /// See [`RetainedRead::require`].
    required: Arc<[(PartitionId, u64)]>,
}

/// The page that a [`RetainedRead`] needs next.
#[derive(Debug, Clone, Copy)]
pub struct PageQuery<'a> {
    /// The partition to read.
    pub partition: PartitionId,
    /// The filter that the topics must match.
    pub filter: &'a TopicFilter,
    /// The replica that answers must have applied this log index.
    pub at_least: u64,
    /// The page begins after this topic.
    pub after: Option<&'a TopicName>,
}

/// The scans of a [`RetainedRead`] that are left in one partition.
#[derive(Debug, Default)]
pub struct PartitionScans<'a> {
    /// The filter of each.
    pub filters: Vec<&'a TopicFilter>,
    /// The replica that tests the filters must have applied this log index.
    pub at_least: u64,
}

impl RetainedRead {
    pub(crate) fn of(scans: VecDeque<Scan>) -> Self {
        Self {
            scans,
            ..Self::default()
        }
    }

    /// Adds a scan of the messages that were retained when this subscription began.
    pub fn add(&mut self, subscription: &StoredSubscription) {
        self.scans.push_back(Scan::new(subscription));
    }

    /// The filters that are not read to the end.
    pub fn filters(&self) -> impl Iterator<Item = &TopicFilter> {
        self.scans.iter().map(|scan| &scan.filter)
    }

    /// Reads only replicas that have applied these log indexes. A retained message of QoS 0 is stored after its delivery, so it may lie
    /// after the beginning of a subscription that has to find it. `indexes` must be ordered by partition.
    pub fn require(&mut self, indexes: &[(PartitionId, u64)]) {
        let indexes: Arc<[_]> = indexes.into();
        for scan in &mut self.scans {
            scan.required = Arc::clone(&indexes);
        }
    }

    /// The scans that are left, so that each partition can test all its filters at once.
    pub fn by_partition(&self) -> BTreeMap<PartitionId, PartitionScans<'_>> {
        let mut all = BTreeMap::<_, PartitionScans<'_>>::new();
        for scan in &self.scans {
            for (partition, upto) in &scan.upto {
                let scans = all.entry(*partition).or_default();
                scans.filters.push(&scan.filter);
                scans.at_least = scans.at_least.max(scan.at_least(*partition, *upto));
            }
        }
        all
    }

    /// Skips the pages that would be empty, before the first is read. `has_none` has the results
    /// for the filters of [`by_partition`](Self::by_partition), as far as they are known.
    pub fn skip_empty(&mut self, has_none: impl IntoIterator<Item = (PartitionId, Vec<bool>)>) {
        let results = has_none.into_iter();
        let mut results: BTreeMap<_, _> = results.map(|(of, it)| (of, it.into_iter())).collect();
        self.scans.retain_mut(|scan| {
            scan.upto.retain(|(partition, _)| {
                results.get_mut(partition).and_then(Iterator::next) != Some(true)
            });
            !scan.upto.is_empty()
        });
    }

    /// The next page to read; `None` if this read is full or complete.
    pub fn poll_page(&mut self) -> Option<PageQuery<'_>> {
        while self.scans.pop_front_if(|it| it.upto.is_empty()).is_some() {}
        let is_full = self.deliveries.len() >= MESSAGES_MAX.get() || self.bytes >= BYTES_MAX;
        if is_full || self.pages >= PAGES_MAX {
            return None;
        }
        let scan = self.scans.front()?;
        let (partition, upto) = *scan.upto.last()?;
        Some(PageQuery {
            partition,
            filter: &scan.filter,
            at_least: scan.at_least(partition, upto),
            after: scan.after.as_ref(),
        })
    }

    /// Takes the requested page: its messages, each with whether it is of the direct class, and the topic after which the `next` page begins.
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
        self.pages = if next.is_some() {
            PAGES_MAX
        } else {
            self.pages + 1
        };
        let has_sent_any = scan.sent.as_ref().is_some_and(|it| !it.is_empty());
        for (item, is_direct) in items {
            let origin = Origin::Retained(partition, item.position);
            let is_newer = item.position > upto;
            if is_newer {
                raise_position(&mut self.replaced, (partition, item.position));
            }
            let comes_by_lane = is_newer && !is_direct;
            let was_sent = match item.qos {
                QoS::AtMostOnce => scan.skips_qos_0 && (has_sent_any || !is_newer),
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
            self.found_by.push(scan.filter.clone());
            let copy = grant.clone().delivery(&item, qos, origin, now);
            self.deliveries.push(copy);
        }
        if next.is_none() {
            scan.upto.pop();
        }
        scan.after = next;
    }

    /// In each partition, the newest message that it has found from after the SUBSCRIBE. The client
    /// may get such a value only as a live message.
    pub fn replaced(&self) -> &[(PartitionId, Position)] {
        &self.replaced
    }

    /// The size of the messages that it has found.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether it has found any message.
    pub const fn has_found(&self) -> bool {
        !self.deliveries.is_empty()
    }

    /// Whether there is nothing to deliver, to read, or to store afterwards.
    pub fn is_empty(&self) -> bool {
        !self.has_found() && self.scans.is_empty() && self.pending.is_empty()
    }

    /// Records in the subscriptions of a SUBSCRIBE, before they are stored, whether retained messages are pending for them. `still_pending` is the
    /// result of [`Inbox::pending_retained`](crate::Inbox::pending_retained).
    pub fn mark_pending(
        &mut self,
        subscriptions: &mut [StoredSubscription],
        still_pending: &HashSet<TopicFilter>,
    ) {
        let unread = self.scans.iter().map(|scan| &scan.filter);
        let found = self.found_by.iter().zip(&self.deliveries);
        let unacknowledged = found.filter(|(_, it)| it.qos > QoS::AtMostOnce);
        let open: HashSet<_> = unread
            .chain(unacknowledged.map(|(filter, _)| filter))
            .collect();
        for StoredSubscription {
            filter, options, ..
        } in subscriptions
        {
            let is_pending = has_lanes(filter, options.qos)
                && (open.contains(filter) || still_pending.contains(filter));
            options.retain_handling = RetainHandling::DoNotSend;
            if is_pending {
                options.retain_handling = RetainHandling::Send;
                self.pending.push(filter.clone());
            }
        }
    }

    /// Drops all that was read, or is still to be read, for subscriptions that are refused.
    pub fn cancel(&mut self, filters: &HashSet<TopicFilter>) {
        let mut found_by = self.found_by.iter();
        self.deliveries
            .retain(|_| found_by.next().is_some_and(|it| !filters.contains(it)));
        self.found_by.retain(|it| !filters.contains(it));
        self.pending.retain(|it| !filters.contains(it));
        self.scans.retain(|it| !filters.contains(&it.filter));
    }

    pub(crate) const fn may_repeat(&self) -> bool {
        !self.uncertain.is_empty()
    }

    /// Drops the uncertain deliveries that are also among the `live` ones. The Subscription Identifier must match too, because clients route by it.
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

    /// The log index that a replica must have applied to be read.
    fn at_least(&self, partition: PartitionId, upto: Position) -> u64 {
        let required = self.required.binary_search_by_key(&partition, |it| it.0);
        let required = required.map_or(0, |at| self.required[at].1);
        required.max(upto.index())
    }

    /// Restarts the scan of a stored subscription whose retained messages are pending.
    pub(crate) fn restore(
        subscription: &StoredSubscription,
        cursors: &[Cursor],
        sent: &Arc<HashSet<Origin>>,
    ) -> Self {
        let mut scan = Self::new(subscription);
        scan.sent = Some(Arc::clone(sent));
        scan.skips_qos_0 = subscription.options.retain_handling == RetainHandling::Send;
        // `since` is that of the first SUBSCRIBE. A later one also needs the messages retained in between, which the lane does not deliver again.
        for (partition, upto) in &mut scan.upto {
            let cursor = cursors.iter().find(|it| it.partition == *partition);
            *upto = cursor.map_or(*upto, |cursor| cursor.floor.max(*upto));
        }
        scan
    }
}
