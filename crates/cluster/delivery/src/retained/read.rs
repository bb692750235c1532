//! Reads the retained messages of a partition in pages, as of at least a given log index.
//!
//! A SUBSCRIBE reads from the local replica if it has caught up, and otherwise from the leader. The reading node filters out expired
//! messages.

use std::time::Duration;

use bytes::BytesMut;
use magpie_codec::{TopicFilter, TopicName};
use magpie_failpoint::Size;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{
    LARGE_BYTES_MIN, LOCAL_WITHIN, LargeReads, partition_id, topic_filters,
};
use magpie_partitions::replica_task::Partition;
use magpie_partitions::{Error, Later, Partitions};
use magpie_rpc::CallError;
use magpie_state::partition::{PartitionState, Retained};
use magpie_state::{LogMessage, PartitionId, Position, Publish, Reach};
use magpie_task::Turns;
use tonic::Status;

use crate::proto;

/// Maximum number of messages in a page.
const PAGE_MESSAGES: Size<usize> = Size::new(256, "retained page", 1);
/// A page ends when it has examined this many topics, even if none of them has matched.
const EXAMINED_MAX: Size<usize> = Size::new(8192, "retained page", 2);
/// The further pages that a node reads between two rounds of the scheduler over the other tasks.
pub(super) const PAGES_PER_ROUND: usize = 4;
/// A page also ends with the message that reaches this size.
const PAGE_BYTES: usize = 1 << 20;
/// How long the leader gets to apply the index and respond.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);
/// Filters of more bytes than this are not sent to the leader to be tested.
const TESTED_BYTES_MAX: usize = 256 << 10;

/// See [`Retained::every_topic`](super::Retained::every_topic). No subscription reads with this
/// filter, because shared ones get no retained messages. An earlier release reads it as `#`.
pub(super) const EVERY_TOPIC: &str = "$share/$all/#";

/// A retained message.
pub struct RetainedItem {
    /// The message, with `retain` set.
    pub item: LogMessage,
    /// Whether it was delivered in the direct class, so that no tail offers it.
    pub is_direct: bool,
}

/// Retained messages, ordered by topic.
pub struct RetainedPage {
    /// One for each topic.
    pub items: Vec<RetainedItem>,
    /// Whether some were left out because they have expired.
    pub has_expired: bool,
    /// The `after` argument for the next page; `None` if this is the last. An empty page can have one.
    pub next: Option<TopicName>,
}

/// Reads a page from the replica on this node, or from the leader if that replica lags or there is none.
pub(crate) async fn read_page(
    partitions: &Partitions,
    turns: &Turns,
    partition: PartitionId,
    filter: &TopicFilter,
    at_least: u64,
    after: Option<&TopicName>,
) -> Result<RetainedPage, Error> {
    let Partitions {
        calls,
        groups,
        large,
        ..
    } = partitions;
    let ask = |defers_large| {
        let question = proto::RetainedRequest {
            partition: u32::from(partition.0),
            filter: filter.as_str().to_owned(),
            at_least,
            after: after.map(|topic| topic.as_str().to_owned()),
            defers_large,
            tested: Vec::new(),
        };
        calls.leader(partition, question, APPLIED_WITHIN)
    };
    let attempt = || async {
        if let Some(group) = applied(groups, partition, at_least, LOCAL_WITHIN).await {
            return Ok(read(&group, turns, filter, after).await);
        }
        let mut reply = ask(true).await?;
        let mut _turn = None;
        if reply.large_bytes > 0 {
            _turn = Some(large.turn(reply.large_bytes).await);
            reply = ask(false).await?;
        }
        Page::from_reply(partition, reply, large)
    };
    let late = Error::NotProposed("reading a partition's retained messages timed out");
    let page = calls.retry(partition, late, attempt).await?;
    groups.await_time().await;
    Ok(page.into_items(partition, groups.clock().later()))
}

/// See [`Retained::has_none`](super::Retained::has_none).
pub(crate) async fn has_none(
    partitions: &Partitions,
    partition: PartitionId,
    filters: &[&TopicFilter],
    at_least: u64,
) -> Vec<bool> {
    let local = partitions.groups.partition(partition);
    if let Some(group) = local.filter(|it| it.applied() >= at_least) {
        return test(&group, filters.iter().copied());
    }
    let texts = || filters.iter().map(|it| it.as_str());
    // The page of a single filter takes no longer than its test.
    if filters.len() < 2 || texts().map(str::len).sum::<usize>() > TESTED_BYTES_MAX {
        return Vec::new();
    }
    let request = proto::RetainedRequest {
        partition: u32::from(partition.0),
        at_least,
        tested: texts().map(str::to_owned).collect(),
        ..Default::default()
    };
    let reply = partitions
        .calls
        .leader(partition, request, APPLIED_WITHIN)
        .await;
    let results = reply.ok().map(|it| it.has_none);
    results
        .filter(|it| it.len() == filters.len())
        .unwrap_or_default()
}

fn test<'a>(group: &Partition, filters: impl Iterator<Item = &'a TopicFilter>) -> Vec<bool> {
    group.with_state(|state| filters.map(|it| state.retained().has_none(it)).collect())
}

/// Serves another node's request from the local replica.
pub(crate) async fn serve(
    groups: &Groups,
    turns: &Turns,
    request: proto::RetainedRequest,
) -> Result<proto::RetainedReply, Status> {
    let partition = partition_id(request.partition)?;
    let group = applied(groups, partition, request.at_least, APPLIED_WITHIN).await;
    let group = group.ok_or_else(|| Status::unavailable("the local replica is missing or lags"))?;
    if !request.tested.is_empty() {
        let filters = topic_filters(request.tested)?;
        return Ok(proto::RetainedReply {
            has_none: test(&group, filters.iter()),
            ..Default::default()
        });
    }
    let filter = TopicFilter::try_from(request.filter)
        .map_err(|_| Status::invalid_argument("not a topic filter"))?;
    let after = request.after.map(TopicName::try_from).transpose();
    let after = after.map_err(|_| Status::invalid_argument("not a topic name"))?;
    let page = read(&group, turns, &filter, after.as_ref()).await;
    Ok(page.into_reply(request.defers_large))
}

/// The local replica, once it has applied `at_least`; `None` if there is none, or it lags.
async fn applied(
    groups: &Groups,
    partition: PartitionId,
    at_least: u64,
    within: Duration,
) -> Option<Partition> {
    let group = groups.partition(partition)?;
    let applied = group.wait_applied(at_least);
    tokio::time::timeout(within, applied).await.ok()?.ok()?;
    Some(group)
}

/// Reads from a local replica. Long reads take turns, so that many of them delay no other client.
async fn read(
    group: &Partition,
    turns: &Turns,
    filter: &TopicFilter,
    after: Option<&TopicName>,
) -> Page {
    if after.is_some() {
        turns.wait(1).await;
    }
    let mut found = Vec::new();
    let examined = group.with_state(|state| scan(state, filter, after, &mut found));
    let mut page = Page::cut(found);
    page.next = page.next.or(examined);
    magpie_failpoint::case!(
        "an empty page of retained messages has a next one",
        page.messages.is_empty() && page.next.is_some()
    );
    page
}

/// Adds the next matching messages to a page. Returns the topic after which to continue, or `None`
/// if the page is full or no topic is left.
fn scan(
    state: &PartitionState,
    filter: &TopicFilter,
    after: Option<&TopicName>,
    found: &mut Vec<Retained>,
) -> Option<TopicName> {
    let is_every_topic = filter.as_str() == EVERY_TOPIC;
    for (examined, (topic, message)) in (1..).zip(state.retained().scan(filter, after)) {
        found.extend(message.or_else(|| {
            let exact = is_every_topic.then(|| TopicFilter::try_from(topic.as_str()))?;
            state.retained().scan(&exact.ok()?, None).next()?.1
        }));
        if found.len() == PAGE_MESSAGES.get() {
            break;
        }
        if examined == EXAMINED_MAX.get() {
            return Some(topic.clone());
        }
    }
    None
}

/// A page before expired messages are filtered out, so that its end depends only on the replicated state.
struct Page {
    messages: Vec<(Position, Publish)>,
    next: Option<TopicName>,
}

impl Page {
    fn cut(found: Vec<Retained>) -> Self {
        let is_full = found.len() == PAGE_MESSAGES.get();
        let mut page = Self {
            messages: Vec::with_capacity(found.len()),
            next: None,
        };
        let mut bytes = 0;
        let mut found = found.into_iter().peekable();
        while let Some(Retained {
            topic,
            position,
            publish,
        }) = found.next()
        {
            bytes += publish.message.bytes();
            page.messages.push((position, publish));
            if bytes >= PAGE_BYTES || (is_full && found.peek().is_none()) {
                page.next = Some(topic);
                break;
            }
        }
        page
    }

    fn into_items(self, partition: PartitionId, now: Later) -> RetainedPage {
        let found = self.messages.len();
        let messages = self.messages.into_iter();
        let alive = messages.filter(|(_, publish)| !now.has_passed(publish.expires_ms()));
        let items: Vec<RetainedItem> = alive
            .map(|(position, publish)| RetainedItem {
                is_direct: publish.reach == Reach::RetainedOnly,
                item: LogMessage::new(partition, position, publish),
            })
            .collect();
        RetainedPage {
            has_expired: items.len() < found,
            items,
            next: self.next,
        }
    }

    fn into_reply(self, defers_large: bool) -> proto::RetainedReply {
        let sizes = || self.messages.iter().map(|(_, it)| it.message.bytes());
        if defers_large && sizes().any(|it| it >= LARGE_BYTES_MIN.get()) {
            return proto::RetainedReply {
                large_bytes: u32::try_from(sizes().sum::<usize>()).unwrap_or(u32::MAX),
                ..Default::default()
            };
        }
        let mut records = BytesMut::new();
        let positions = self.messages.iter().map(|(position, publish)| {
            publish.encode(&mut records);
            position.0
        });
        proto::RetainedReply {
            positions: positions.collect(),
            records: records.freeze(),
            large_bytes: 0,
            has_none: Vec::new(),
            next: self.next.map(|topic| topic.as_str().to_owned()),
        }
    }

    fn from_reply(
        partition: PartitionId,
        reply: proto::RetainedReply,
        large: &LargeReads,
    ) -> Result<Self, CallError> {
        let next = reply.next.map(TopicName::try_from).transpose();
        Ok(Self {
            messages: large.decode(partition, &reply.positions, &reply.records)?,
            next: next.map_err(|_| CallError::Failed(Status::internal("not a topic name")))?,
        })
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::Arc;

    use magpie_codec::{Message, MessageProperties, QoS};
    use magpie_state::{ClientId, Epoch, Extensions};

    use super::*;

    fn retained(number: usize, payload_bytes: usize, expiry_s: Option<u32>) -> Retained {
        let topic = TopicName::try_from(format!("t/{number:04}")).unwrap();
        let properties = MessageProperties {
            expiry_interval_s: expiry_s,
            ..MessageProperties::default()
        };
        let publish = Publish {
            client: ClientId("c".try_into().unwrap()),
            epoch: Epoch(1),
            qos: QoS::AtLeastOnce,
            retain: true,
            published_ms: 1,
            dedup: None,
            key: None,
            owner: None,
            reach: Reach::Subscribers,
            message: Arc::new(Message {
                topic: topic.clone(),
                payload: vec![0; payload_bytes].into(),
                properties: Some(Box::new(properties)),
                stamp: None,
                sender: None,
            }),
            original: None,
            condition: None,
            is_exempt: false,
            extensions: Extensions::NONE,
        };
        Retained {
            topic,
            position: Position::at(number as u64, 0),
            publish,
        }
    }

    #[test]
    fn a_page_ends_by_count_or_bytes_and_says_where_it_goes_on() {
        let few = Page::cut((0..3).map(|number| retained(number, 1, None)).collect());
        assert_eq!((few.messages.len(), few.next), (3, None));
        let many = (0..PAGE_MESSAGES.get()).map(|number| retained(number, 1, None));
        let many = Page::cut(many.collect());
        assert_eq!(many.messages.len(), PAGE_MESSAGES.get());
        assert_eq!(many.next.unwrap().as_str(), "t/0255");
        let large = (0..9).map(|number| retained(number, 300_000, None));
        let large = Page::cut(large.collect());
        assert_eq!(large.messages.len(), 4);
        assert_eq!(large.next.unwrap().as_str(), "t/0003");
    }

    #[test]
    fn a_large_page_is_deferred_only_if_the_caller_understands_that() {
        let page = || Page::cut(vec![retained(1, 1, None), retained(2, 300_000, None)]);
        let deferred = page().into_reply(true);
        assert!(deferred.large_bytes > 300_000 && deferred.records.is_empty());
        let whole = page().into_reply(false);
        assert_eq!((whole.large_bytes, whole.positions.len()), (0, 2));
    }

    #[test]
    fn a_page_survives_the_way_between_nodes_and_leaves_out_what_has_expired() {
        let found = vec![
            retained(1, 1, None),
            retained(2, 1, Some(1)),
            retained(3, 1, Some(u32::MAX)),
        ];
        let reply = Page::cut(found).into_reply(true);
        let page = Page::from_reply(PartitionId(0), reply, &LargeReads::default()).unwrap();
        let page = page.into_items(PartitionId(0), magpie_partitions::Clock::default().later());
        let items = page.items.iter().map(|it| &it.item);
        let topics: Vec<_> = items.map(|item| item.message.topic.as_str()).collect();
        // The second was published in 1970.
        assert_eq!(topics[0], "t/0001");
        assert!(!topics.contains(&"t/0002"));
        assert!(page.items.iter().all(|it| it.item.retain));
        assert_eq!(page.items[0].item.position, Position::at(1, 0));
    }
}
