//! Announces the erasure of a user in the topics that its request does not know: the chats that the
//! user has left, and those in which the user had no membership.
//!
//! Finding them can read most of history, so one search serves all erasures that wait for it. They
//! wait in the replicated state, and every replica keeps their
//! [traces](magpie_archive::replica::traces). A new leader thus begins the search again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magpie_archive::HistorySelection;
use magpie_archive::replica::Archive;
use magpie_archive::replica::traces::{TraceSearch, Traces};
use magpie_codec::{Text, TopicName};
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::{PartitionCommand, PartitionState};
use magpie_state::{Erasure, PartitionId, Position, Publish};
use magpie_task::Backoff;

use super::Eraser;
use crate::Error;

/// The request gets this long for its own notices, which the search then does not repeat.
const REQUEST_WITHIN: Duration = Duration::from_secs(2);
/// This many messages behind an erasure are checked for its notice. A duplicate does no harm.
const CHECKED_MAX: u32 = 100;
/// The most notices that a search remembers.
const REMEMBERED_MAX: usize = 16_384;

/// The announcement of some erasures in one partition.
struct Announcement<'a> {
    eraser: &'a Eraser,
    partition: PartitionId,
    /// By the position of their erasure.
    users: BTreeMap<Position, Text>,
    /// One for each rule that is not done.
    searches: Vec<TraceSearch>,
    /// The topics that have the notice of an erasure.
    done: BTreeSet<(TopicName, Position)>,
}

impl Eraser {
    /// Announces the partition's erased users during one term.
    pub(super) async fn announce_in_former_chats(self, partition: PartitionId, group: Partition) {
        loop {
            group
                .until(|it| it.pending_erasures().unannounced().next().is_some())
                .await;
            let mut announcement = group.with_state(|it| Announcement::new(&self, partition, it));
            let mut has_failed = false;
            while !announcement.searches.is_empty() {
                tokio::time::sleep(REQUEST_WITHIN).await;
                if let Err(error) = announcement.resume().await
                    && !std::mem::replace(&mut has_failed, true)
                {
                    magpie_failpoint::case!("the search for former chats waits");
                    tracing::warn!(%partition, error, "cannot announce erased users in their former chats yet; their erasures stay pending, and the leader retries");
                }
            }
            let upto = announcement
                .users
                .into_keys()
                .next_back()
                .unwrap_or_default();
            while propose(&group, &PartitionCommand::AnnounceErasures { upto })
                .await
                .is_none()
            {
                Backoff::Prompt.pause().await;
            }
        }
    }
}

impl<'a> Announcement<'a> {
    fn new(eraser: &'a Eraser, partition: PartitionId, state: &PartitionState) -> Self {
        let waiting = || state.pending_erasures().unannounced();
        let names = waiting().map(|(at, user)| (Bytes::copy_from_slice(user.as_bytes()), at));
        let names = Arc::new(names.collect());
        let rules = || state.history().rules().map(|(rule, _)| rule);
        // A rule without notices may keep the messages of an announced topic for longer.
        let searches = rules()
            .filter(|rule| {
                rules().any(|it| it.announces_erasures && it.filter.overlaps(&rule.filter))
            })
            .map(|rule| TraceSearch::new(rule.id, Arc::clone(&names)));
        Self {
            eraser,
            partition,
            users: waiting().map(|(at, user)| (at, user.clone())).collect(),
            searches: searches.collect(),
            done: BTreeSet::new(),
        }
    }

    /// Continues the searches, at the pace of the pass over old history.
    async fn resume(&mut self) -> Result<(), String> {
        let eraser = self.eraser;
        let _turn = eraser.searches.acquire().await;
        let archive = Archive::of(&eraser.partitions.groups, self.partition);
        let archive = archive.ok_or("the replica has not caught up")?;
        let bytes_per_s = eraser.pass_bytes_per_s();
        while let Some(search) = self.searches.first() {
            let step = search.step(&archive).await;
            let Some((traces, rest)) = step.map_err(|it| it.to_string())? else {
                self.searches.remove(0);
                continue;
            };
            let pause = Duration::from_secs_f64(traces.bytes as f64 / bytes_per_s);
            self.publish(traces).await.map_err(|it| it.to_string())?;
            self.searches[0] = rest;
            eraser.pause_pass(&archive, pause).await;
        }
        Ok(())
    }

    async fn publish(&mut self, traces: Traces) -> Result<(), Error> {
        let Self {
            eraser, partition, ..
        } = *self;
        let mut topics = BTreeSet::from_iter(traces.topics);
        topics.retain(|it| !self.done.contains(it) && eraser.history.announces_erasures(&it.0));
        let mut notices = Vec::new();
        for (topic, at) in &topics {
            notices.extend(self.missing_notice(topic, *at).await?);
        }
        magpie_failpoint::case!(
            "an erasure is announced in a former chat",
            !notices.is_empty()
        );
        eraser.publish_notices(partition, notices).await?;
        if self.done.len() >= REMEMBERED_MAX {
            self.done.clear();
        }
        self.done.extend(topics);
        Ok(())
    }

    /// The notice of an erasure, unless its request or an earlier leader has published it.
    async fn missing_notice(
        &self,
        topic: &TopicName,
        at: Position,
    ) -> Result<Option<Publish>, Error> {
        let following = [HistorySelection {
            above: at,
            ..HistorySelection::for_erasure(topic, CHECKED_MAX)
        }];
        let pages = self.eraser.history.read(self.partition, &following).await?;
        let mut published = pages.iter().flat_map(|it| &it.messages);
        let erasure = Erasure::Sender(self.users[&at].clone());
        let notice = self.eraser.notice(&erasure, topic, (self.partition, at));
        Ok(
            notice
                .filter(|new| published.all(|it| it.message.properties != new.message.properties)),
        )
    }
}
