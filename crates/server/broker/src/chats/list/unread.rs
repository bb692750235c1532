//! The sums of the unread counts of many users, for the badges of push notifications.
//!
//! They equal the sums over the users' lists, but take one selection per chat and return no
//! message. All users share the read indexes and the reads. Users take turns, so a user with many
//! chats cannot use up the bounds of a request before the others are counted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures::future::try_join_all;
use magpie_cluster::{HISTORY_SELECTIONS_MAX, HistorySelection, HistoryWindow, WantedTexts};
use magpie_codec::{Text, TopicFilter, TopicName};
use magpie_failpoint::Size;
use magpie_state::{PartitionId, TopicMembership, partition_of};
use serde::Serialize;
use tokio::time::Instant;

use super::messages::{is_final_count, unread_selection};
use super::permit::{subject_of, undenied_windows};
use super::{Permit, SEARCHES_MAX, by_partition, count_rows, selects};
use crate::chats::Chats;
use crate::delivery::history::request::COUNT_DEFAULT;
use crate::delivery::history::{Failure, count_request, unavailable};

/// The most users in one round, and the most memberships that it reads of all of them together.
const ROUND_USERS_MAX: usize = 64;
const ROUND_MEMBERSHIPS_MAX: Size<usize> = Size::new(8192, "history page", 2);
/// A request begins no further round after this many memberships, or after this time.
const MEMBERSHIPS_MAX: usize = 200_000;
const COUNT_FOR: Duration = Duration::from_secs(8);

/// The unread messages in all chats of one user.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Unread {
    /// The unread messages in the chats that are not muted.
    pub unread: u32,
    /// The number of those chats that have any.
    pub chats: u32,
    /// The unread mentions, also in muted chats.
    pub mentions: u32,
    /// Whether these numbers are only lower bounds.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
}

/// The state of one request.
struct Counting<'a> {
    chats: &'a Chats,
    filter: Option<TopicFilter>,
    sums: BTreeMap<Text, Unread>,
    /// The users with memberships that are not read yet, each with the last filter that is.
    open: VecDeque<(Text, String)>,
    indexes: BTreeMap<PartitionId, u64>,
}

/// A chat whose unread messages are to be counted.
struct Counted {
    membership: TopicMembership,
    topic: TopicName,
    partition: PartitionId,
    windows: Vec<HistoryWindow>,
    count: Count,
}

#[derive(Default)]
struct Count {
    unread: u32,
    mentions: u32,
    more: bool,
}

impl Chats {
    /// Sums the unread counts that [`list`](Self::list) would return for each of these users.
    ///
    /// # Errors
    /// Chats are not enabled, or a partition is unavailable.
    pub async fn unread(
        &self,
        users: BTreeSet<Text>,
        filter: Option<TopicFilter>,
    ) -> Result<BTreeMap<Text, Unread>, Failure> {
        let counting = Counting {
            chats: self,
            filter,
            open: users.iter().map(|it| (it.clone(), String::new())).collect(),
            sums: users
                .into_iter()
                .map(|it| (it, Unread::default()))
                .collect(),
            indexes: BTreeMap::new(),
        };
        let sums = counting.run().await;
        count_request("http", &sums);
        sums
    }

    /// The chats among these memberships whose users may read some history.
    fn readable(&self, memberships: Vec<TopicMembership>) -> Vec<Counted> {
        let policy = self.policy();
        let mut subject = subject_of(&policy, &Text::default());
        let chats = memberships.into_iter().filter_map(|membership| {
            if subject.username.as_ref() != Some(&membership.user) {
                subject = subject_of(&policy, &membership.user);
            }
            let topic = TopicName::try_from(membership.filter.as_str()).ok()?;
            let windows = undenied_windows(&policy, &subject, &membership)?;
            (!windows.is_empty()).then(|| Counted {
                partition: self.cluster.partition_of(&topic),
                membership,
                topic,
                windows,
                count: Count::default(),
            })
        });
        chats.collect()
    }

    /// Counts in chats of one partition.
    async fn count_in(
        &self,
        (partition, index): (PartitionId, u64),
        chats: Vec<&mut Counted>,
    ) -> Result<(), Failure> {
        let mut chats = chats.into_iter().filter_map(|chat| {
            let membership = &chat.membership;
            let all = self.selection(&chat.topic, membership, chat.windows.clone())?;
            let unread = (&membership.user, membership.read());
            Some((unread_selection(all, unread, COUNT_DEFAULT), chat))
        });
        let mut searches = SEARCHES_MAX;
        loop {
            let (selections, some): (Vec<HistorySelection>, Vec<_>) =
                chats.by_ref().take(HISTORY_SELECTIONS_MAX).unzip();
            if some.is_empty() {
                return Ok(());
            }
            let reading = self.history.read_upto(partition, index, &selections);
            for (chat, page) in some.into_iter().zip(reading.await?) {
                chat.count = Count {
                    unread: page.count,
                    mentions: page.mentions,
                    more: page.next.is_some() || page.is_awaited,
                };
                if !is_final_count(&page, COUNT_DEFAULT) && searches > 0 {
                    searches -= 1;
                    self.recount(index, chat, &mut searches).await?;
                }
            }
        }
    }

    /// Repeats a count that quiet messages have cut short, from the newest message as a list does.
    async fn recount(
        &self,
        index: u64,
        chat: &mut Counted,
        searches: &mut usize,
    ) -> Result<(), Failure> {
        magpie_failpoint::case!("quiet messages cut the count of a badge short");
        let permit = Permit {
            windows: std::mem::take(&mut chat.windows),
            is_silenced: false,
        };
        let mut row = self.row(chat.topic.clone(), &chat.membership, permit, String::new());
        row.index = index;
        self.find_newest(chat.partition, std::slice::from_mut(&mut row), searches)
            .await?;
        if row.newest > row.read {
            let user = &chat.membership.user;
            self.count_unread(chat.partition, vec![&mut row], user, COUNT_DEFAULT)
                .await?;
        }
        chat.count = Count {
            unread: row.chat.unread,
            mentions: row.chat.mentions,
            more: row.chat.more || row.chat.incomplete,
        };
        Ok(())
    }
}

impl Counting<'_> {
    async fn run(mut self) -> Result<BTreeMap<Text, Unread>, Failure> {
        self.chats.require_chats()?;
        let began = Instant::now();
        let mut read = 0;
        while !self.open.is_empty() && read < MEMBERSHIPS_MAX && began.elapsed() < COUNT_FOR {
            let mut memberships = self.next_memberships().await?;
            read += memberships.len();
            memberships.retain(|it| selects(self.filter.as_ref(), it.filter.as_str()));
            self.count(memberships).await?;
        }
        for (user, _) in self.open {
            self.sums.entry(user).or_default().more = true;
        }
        Ok(self.sums)
    }

    /// Reads the memberships of one round. A user who has further ones goes to the end of the queue.
    async fn next_memberships(&mut self) -> Result<Vec<TopicMembership>, Failure> {
        let cluster = &self.chats.cluster;
        let users = Vec::from_iter(self.open.drain(..self.open.len().min(ROUND_USERS_MAX)));
        let limit = ROUND_MEMBERSHIPS_MAX.get().div_ceil(users.len());
        let home = |user: &Text| partition_of(user, cluster.partitions());
        self.add_indexes(users.iter().map(|it| home(&it.0)).collect())
            .await?;
        let reads = users.iter().map(|(user, after)| {
            let index = Some(self.indexes[&home(user)]);
            let all = &cluster.memberships;
            all.of_user_at(user, after, limit as u32 + 1, index, WantedTexts::None)
        });
        let pages = try_join_all(Vec::from_iter(reads)).await;
        let mut all = Vec::new();
        for ((user, _), (_, mut page)) in users.into_iter().zip(pages.map_err(unavailable)?) {
            if page.len() > limit {
                page.truncate(limit);
                let last = page[limit - 1].filter.to_string();
                self.open.push_back((user, last));
            }
            all.append(&mut page);
        }
        Ok(all)
    }

    /// Adds the counts of these memberships, which are grouped by user, to the sums.
    async fn count(&mut self, memberships: Vec<TopicMembership>) -> Result<(), Failure> {
        let chats = self.chats;
        let mut counted = chats.readable(memberships);
        count_rows(counted.len());
        self.add_indexes(counted.iter().map(|it| it.partition).collect())
            .await?;
        let reads = by_partition(counted.iter_mut(), |it| it.partition)
            .map(|(partition, some)| chats.count_in((partition, self.indexes[&partition]), some));
        try_join_all(Vec::from_iter(reads)).await?;
        let now_ms = chats.cluster.clock.now_ms();
        for Counted {
            membership, count, ..
        } in counted
        {
            let sum = self.sums.entry(membership.user).or_default();
            if membership.marker.muted_until_ms <= now_ms {
                sum.unread += count.unread;
                sum.chats += u32::from(count.unread > 0);
            }
            sum.mentions += count.mentions;
            sum.more |= count.more;
        }
        Ok(())
    }

    /// Takes a read index of each of these partitions that has none yet.
    async fn add_indexes(&mut self, mut partitions: BTreeSet<PartitionId>) -> Result<(), Failure> {
        partitions.retain(|it| !self.indexes.contains_key(it));
        let indexes = self.chats.indexes(partitions).await?;
        self.indexes.extend(indexes);
        Ok(())
    }
}
