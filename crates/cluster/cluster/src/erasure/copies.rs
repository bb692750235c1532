//! Finds what is left of a message that history does not have under its id, and erases scheduled messages.
//!
//! A scheduled message has two ids: one while it waits, and one after its publication, which records the first.

use bytes::BytesMut;
use futures::future::BoxFuture;
use magpie_archive::HistorySelection;
use magpie_codec::{Text, TopicFilter, TopicName};
use magpie_partitions::Exception;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{no_replica, partition_id, replica, unavailable};
use magpie_state::{LogMessage, Position, Publish, ScheduleRecord};
use tonic::Status;

use super::Eraser;
use crate::{Error, proto};

/// The most edits that each source contributes.
const EDITS_MAX: u32 = 8;
/// The size of one read of the topic's queued messages.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// The unexpired copies of a message.
#[derive(Debug, Default)]
pub struct Copies {
    /// The message. If it was scheduled and has been published since, it has its new position.
    pub original: Option<LogMessage>,
    /// Whether it is scheduled, and not published yet.
    pub is_waiting: bool,
    /// Some of its edits.
    pub edits: Vec<LogMessage>,
}

impl Eraser {
    /// Searches the schedule, the retained message, the queues and the later history of a topic.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the partition or its history does not respond.
    pub fn copies<'a>(
        &'a self,
        topic: &'a TopicName,
        position: Position,
    ) -> BoxFuture<'a, Result<Copies, Error>> {
        Box::pin(async move {
            let partition = self.partitions.of_topic(topic);
            let request = proto::CopiesRequest {
                partition: partition.0.into(),
                topic: topic.to_string(),
                position: position.0,
            };
            // The schedule comes first, because a message moves from there into history.
            let late = "the topic's partition does not respond";
            let mut reply = self
                .partitions
                .calls
                .until_leader(partition, request, late)
                .await?;
            let mut all = Vec::new();
            for at in reply.positions {
                let publish = Publish::decode(&mut reply.records);
                let publish = publish
                    .map_err(|_| Error::NotProposed("another node sent an unreadable message"))?;
                all.push(LogMessage::new(partition, Position(at), publish));
            }
            let is_original =
                |it: &LogMessage| it.position == position || it.message.edits().is_none();
            // The remains of an erased edit are no copy of any text.
            all.retain(|it| is_original(it) || !it.message.is_blank());
            if !all.iter().any(is_original) {
                all.extend(self.versions_in_history(topic, position, position).await?);
            }
            let (mut originals, edits): (Vec<_>, _) = all.into_iter().partition(is_original);
            Ok(Copies {
                original: originals.pop(),
                is_waiting: reply.is_waiting,
                edits,
            })
        })
    }

    /// The first edits of a message that are `above` a position, or that scheduled message after its publication. Any number of other messages may precede them.
    pub(super) async fn versions_in_history(
        &self,
        topic: &TopicName,
        position: Position,
        above: Position,
    ) -> Result<Vec<LogMessage>, Error> {
        let mut versions = [HistorySelection {
            above,
            edits_of: Some(position),
            ..HistorySelection::for_erasure(topic, EDITS_MAX)
        }];
        loop {
            let pages = self
                .history
                .read(self.partitions.of_topic(topic), &versions);
            let page = pages.await?.pop().unwrap_or_default();
            if !page.messages.is_empty() || page.next.is_none() {
                magpie_failpoint::case!(
                    "a version is found beyond the first page",
                    !page.messages.is_empty() && versions[0].after.is_some()
                );
                return Ok(page.messages);
            }
            versions[0].after = page.next;
        }
    }

    /// Erases the scheduled message of a position, within the limit on the deletes of `user`. Returns whether it was still waiting.
    ///
    /// # Errors
    /// [`Error::Full`]; [`Error::NotProposed`]; [`Error::Unknown`], after which it may be erased.
    pub fn erase_scheduled(
        &self,
        topic: &TopicName,
        position: Position,
        user: Option<Text>,
    ) -> BoxFuture<'_, Result<bool, Error>> {
        let stream = self.partitions.stream(self.partitions.of_topic(topic));
        let record = ScheduleRecord::Erase {
            topic: topic.clone(),
            position,
            user,
            at_ms: self.partitions.clock.later_ms(),
        };
        Box::pin(async move {
            let done = stream.commit(&[record.into()]).await?;
            match done
                .or(
                    "the topic's partition has no leader",
                    "the topic's partition did not answer",
                )?
                .place(0)
            {
                Ok(_) => Ok(true),
                Err(Exception::Refused) => Ok(false),
                Err(_) => Err(Error::Full("too many erasures are pending")),
            }
        })
    }

    /// For an operator's erasure of either id of a scheduled message: erases it under the first, and returns the position that is left to
    /// erase. It returns the position of any other message unchanged.
    pub(super) async fn resolve_scheduled(
        &self,
        topic: &TopicName,
        position: Position,
    ) -> Result<Position, Error> {
        let stored = HistorySelection {
            above: Position(position.0.saturating_sub(1)),
            upto: position,
            ..HistorySelection::for_erasure(topic, 1)
        };
        let mut pages = self
            .history
            .read(self.partitions.of_topic(topic), &[stored])
            .await?;
        let mut original = pages.pop().and_then(|mut it| it.messages.pop());
        if original.is_none() {
            let mut copies = self.copies(topic, position).await?;
            if copies.is_waiting && !self.erase_scheduled(topic, position, None).await? {
                copies = self.copies(topic, position).await?;
            }
            original = copies.original;
        }
        if let Some(first) = original.as_ref().and_then(|it| it.message.scheduled()) {
            self.erase_scheduled(topic, Position(first), None).await?;
        }
        Ok(original.map_or(position, |it| it.position))
    }
}

/// The caller bounds the wait.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::CopiesRequest,
) -> Result<proto::CopiesReply, Status> {
    let partition = partition_id(request.partition)?;
    let position = Position(request.position);
    let topic =
        TopicName::try_from(request.topic).map_err(|_| Status::invalid_argument("not a topic"))?;
    let group = replica(groups, partition)?;
    let filter = TopicFilter::from(topic.clone());
    group.catch_up().await.map_err(unavailable)?;
    let waiting = group.with_state(|state| state.schedule().get(position).cloned());
    if let Some(waiting) = waiting.filter(|it| it.parts().topic == topic.as_str().as_bytes()) {
        return Ok(proto::CopiesReply {
            records: waiting.record,
            positions: vec![position.0],
            is_waiting: true,
        });
    }
    let retained = group.with_state(|state| state.retained().matching(&filter, None, 1));
    let mut all = Vec::from_iter(retained.into_iter().map(|it| (it.position, it.publish)));
    let now = groups.clock().earlier().for_erasure();
    let is_copy = |(at, it): &(Position, Publish)| {
        let is_version = it.message.edits().or_else(|| it.message.scheduled()) == Some(position.0);
        (*at == position || is_version) && !now.has_passed(it.expires_ms())
    };
    all.retain(is_copy);
    let index = groups.index(partition).ok_or_else(no_replica)?;
    let filters = [filter];
    let mut after = Position(position.0.saturating_sub(1));
    // Any number of other messages may precede an edit, or the publication of a scheduled message.
    for page in 0.. {
        let fetched = index.fetch(&filters, after, QUEUED_BYTES_MAX).await;
        let fetched = fetched.map_err(unavailable)?;
        let queued = fetched.records;
        let is_last = queued.positions.is_empty();
        for message in queued.publishes() {
            all.extend(Some(message.map_err(unavailable)?).filter(is_copy));
        }
        if is_last || !all.is_empty() {
            magpie_failpoint::case!(
                "a queued copy is found beyond the first page",
                !is_last && page > 0
            );
            break;
        }
        after = fetched.upto;
    }
    all.truncate(EDITS_MAX as usize);
    let mut records = BytesMut::new();
    all.iter().for_each(|(_, it)| it.encode(&mut records));
    Ok(proto::CopiesReply {
        records: records.freeze(),
        positions: all.iter().map(|(at, _)| at.0).collect(),
        is_waiting: false,
    })
}
