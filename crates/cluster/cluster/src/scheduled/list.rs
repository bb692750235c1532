//! Lists the scheduled messages of all partitions by their due times.

use bytes::BytesMut;
use futures::future::try_join_all;
use magpie_codec::{Text, TopicName};
use magpie_failpoint::Size;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{Calls, partition_id, replica, unavailable};
use magpie_state::{LogMessage, PartitionId, Position, Publish};
use tonic::Status;

use crate::{Error, proto};

/// A partition's reply ends with the message that reaches this size, or after this many messages that do not match.
const REPLY_BYTES: usize = 256 << 10;
const VISITS_MAX: Size<usize> = Size::new(16_384, "queue page", 64);

/// The place of a scheduled message in the list: its due time in Unix milliseconds, its position and its partition.
pub type ScheduledAt = (u64, Position, PartitionId);

/// Selects scheduled messages.
#[derive(Debug, Clone, Default)]
pub struct ScheduledQuery {
    /// Only those of this topic.
    pub topic: Option<TopicName>,
    /// Only those of this user.
    pub sender: Option<Text>,
    /// The [`next`](ScheduledPage::next) of the previous page.
    pub after: ScheduledAt,
    /// The most messages; at least 1.
    pub limit: usize,
}

/// Scheduled messages, the earliest first. It may be short although more follow.
#[derive(Debug)]
pub struct ScheduledPage {
    /// The time of each message is that of its scheduling.
    pub messages: Vec<(ScheduledAt, LogMessage)>,
    /// `None` on the last page.
    pub next: Option<ScheduledAt>,
}

const NO_LEADER: &str = "a partition has no leader; repeat the request";

/// Reads from the partitions' leaders, linearizably.
pub(crate) async fn read(
    calls: &Calls,
    partitions: Vec<PartitionId>,
    query: &ScheduledQuery,
) -> Result<ScheduledPage, Error> {
    let (after_ms, after, of) = query.after;
    let read = async |partition: PartitionId| {
        let request = proto::ScheduledRequest {
            partition: partition.0.into(),
            topic: query.topic.as_ref().map(ToString::to_string),
            sender: query.sender.as_ref().map(ToString::to_string),
            // Different partitions can have the same time and position.
            after: Some(proto::ScheduledPlace {
                due_ms: after_ms,
                position: after.0.saturating_sub((partition > of).into()),
            }),
            limit: query.limit as u32,
            only_counts: false,
        };
        Ok::<_, Error>((
            partition,
            calls.until_leader(partition, request, NO_LEADER).await?,
        ))
    };
    let mut messages = Vec::new();
    let mut ends = Vec::new();
    for (partition, mut reply) in
        try_join_all(Vec::from_iter(partitions.into_iter().map(read))).await?
    {
        let place = |it: proto::ScheduledPlace| (it.due_ms, Position(it.position), partition);
        ends.extend(reply.next.map(place));
        for at in reply.places.into_iter().map(place) {
            let publish = Publish::decode(&mut reply.records).map_err(|_| {
                Error::NotProposed("a replica returned messages that cannot be read")
            })?;
            messages.push((at, LogMessage::new(partition, at.1, publish)));
        }
    }
    messages.sort_unstable_by_key(|it| it.0);
    ends.extend(
        messages
            .get(query.limit)
            .map(|_| messages[query.limit - 1].0),
    );
    // Beyond the end of one partition's reply, the others' messages may not be the next ones.
    let next = ends.into_iter().min();
    messages.retain(|it| next.is_none_or(|end| it.0 <= end));
    Ok(ScheduledPage { messages, next })
}

/// Counts the messages of a user at the partitions' leaders, linearizably.
pub(crate) async fn count(
    calls: &Calls,
    partitions: Vec<PartitionId>,
    user: &str,
) -> Result<u64, Error> {
    let count = |partition: PartitionId| {
        let request = proto::ScheduledRequest {
            partition: partition.0.into(),
            sender: Some(user.to_owned()),
            limit: u32::MAX,
            only_counts: true,
            ..Default::default()
        };
        calls.until_leader(partition, request, NO_LEADER)
    };
    let replies = try_join_all(Vec::from_iter(partitions.into_iter().map(count))).await?;
    Ok(replies.iter().map(|it| it.count).sum())
}

/// The caller bounds the wait.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::ScheduledRequest,
) -> Result<proto::ScheduledReply, Status> {
    let group = replica(groups, partition_id(request.partition)?)?;
    group.catch_up().await.map_err(unavailable)?;
    if request.only_counts {
        return Ok(proto::ScheduledReply {
            count: group.with_state(|state| state.schedule().count_of(request.sender())),
            ..Default::default()
        });
    }
    let mut places = Vec::new();
    let mut records = BytesMut::new();
    let mut last = request.after.unwrap_or_default();
    let is_wanted = |wanted: &Option<String>, name: &[u8]| {
        wanted.as_ref().is_none_or(|it| it.as_bytes() == name)
    };
    let next = group.with_state(|state| {
        for (visits, (at, it)) in state
            .schedule()
            .after((last.due_ms, Position(last.position)))
            .enumerate()
        {
            let parts = it.parts();
            let matches =
                is_wanted(&request.topic, parts.topic) && is_wanted(&request.sender, parts.sender);
            if visits >= VISITS_MAX.get()
                || (matches
                    && (places.len() >= request.limit as usize || records.len() >= REPLY_BYTES))
            {
                return Some(last);
            }
            last = proto::ScheduledPlace {
                due_ms: it.due_ms,
                position: at.0,
            };
            if matches {
                places.push(last);
                records.extend_from_slice(&it.record);
            }
        }
        None
    });
    Ok(proto::ScheduledReply {
        places,
        records: records.freeze(),
        next,
        count: 0,
    })
}
