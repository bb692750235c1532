//! Which messages of a partition's log wait for sessions, found by topic, and their records.
//!
//! There is one index per replica. It is built by reading the log in the background, the same way after a start and while the node runs, and
//! brought up to what is applied when somebody fetches: applying costs nothing for it. What was trimmed and kept stays in it.

mod admission;
mod backlog;
mod cache;
mod ceiling;
mod changed_chats;
mod columns;
mod erased;
mod follow;
mod kept_topics;
mod matcher;
mod queue_size;
mod records;
mod repair;
mod spans;
mod topic_index;
mod topics;

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use magpie_codec::{TopicFilter, TopicName};
use magpie_failpoint::Size;
use magpie_raft::{RaftGroup, RawAccess};
use magpie_state::Position;
use magpie_state::partition::{PartitionState, Sender};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::Config;
use crate::shared_records::SharedRecords;
use admission::Admission;
pub use admission::{MESSAGE_BYTES, topic_memory};
pub use backlog::Matches;
use cache::Cache;
pub use erased::ErasedKept;
use follow::Followed;
use matcher::Matcher;
pub use queue_size::{Cut, QueueSize};
pub use records::Records;
pub use repair::LocalCopy;
pub use spans::Span;
pub use topic_index::KeptTopics;
pub use topic_index::{Waiting, WaitingFor};
use topics::{Age, Publisher};

/// Records of one answer to a question for positions, in bytes.
const AT_BYTES: usize = 1 << 20;
/// Messages that a search goes past before it lets others in.
const PLACES: Size<u32> = Size::new(1 << 16, "queue page", 8);
/// A replica that has not applied what is asked for by then does not answer.
const APPLIED_WITHIN: Duration = Duration::from_millis(500);

/// The index of one replica.
pub struct PartitionIndex {
    group: RaftGroup<PartitionState>,
    /// The index lists erased messages until they are deleted. Only [`read`](Self::read) returns records to clients, and it filters
    /// them.
    access: RawAccess,
    followed: Mutex<Followed>,
    /// Held by whoever brings it up to date.
    following: tokio::sync::Mutex<()>,
    cache: Arc<Cache>,
    shared: Arc<SharedRecords>,
    /// A read with large records holds the lock that the largest selects. The other readers of that
    /// record wait, and then share it.
    reading: [tokio::sync::Mutex<()>; 16],
    /// The positions and lengths of needed messages of which the checkpoint has no trace.
    missing: Mutex<BTreeMap<Position, u32>>,
    /// Present while the index [is tight](Self::is_tight). It is locked before `followed`.
    admission: Mutex<Option<Admission>>,
    tight: watch::Sender<bool>,
    measured: Mutex<Option<u64>>,
    /// It has a random key, so that no user can choose a name that counts as another's.
    names: foldhash::fast::RandomState,
}

/// Messages that were asked for.
#[derive(Debug)]
pub struct Fetched {
    /// The messages that were found, in log order.
    pub records: Records,
    /// All that was asked for up to here is among them.
    pub upto: Position,
    /// How many that were asked for a limit removed, as far as is known.
    pub lost: u64,
    /// Those that no session needs are among them, too: nothing was trimmed.
    pub is_whole: bool,
}

/// How big an index is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IndexSize {
    /// Messages above the trimmed index.
    pub young: u64,
    /// Bytes of the records of those.
    pub young_bytes: u64,
    /// Messages that were kept when the log was trimmed.
    pub kept: u64,
    /// Bytes of the records of those.
    pub kept_bytes: u64,
    /// How many distinct topics have messages in it.
    pub topics: u64,
    /// Bytes of memory, about.
    pub memory: u64,
    /// No kept message is above this position.
    pub newest_kept: Position,
    /// No message is above this position.
    pub newest: Position,
}

impl PartitionIndex {
    /// The index of a replica, which is built in the background until the replica stops.
    pub fn start(
        group: RaftGroup<PartitionState>,
        access: RawAccess,
        config: &Config,
    ) -> Arc<Self> {
        let index = Arc::new(Self::new(group, access, config));
        magpie_task::spawn(Arc::clone(&index).follow_on());
        index
    }

    /// Lets a test read the raw log.
    #[cfg(debug_assertions)]
    pub fn access(&self) -> RawAccess {
        self.access
    }

    fn new(group: RaftGroup<PartitionState>, access: RawAccess, config: &Config) -> Self {
        Self {
            group,
            access,
            followed: Mutex::default(),
            following: tokio::sync::Mutex::default(),
            cache: Arc::new(Cache::new(config)),
            shared: Arc::default(),
            reading: Default::default(),
            missing: Mutex::default(),
            admission: Mutex::default(),
            tight: watch::Sender::default(),
            measured: Mutex::default(),
            names: foldhash::fast::RandomState::default(),
        }
    }

    fn publisher_of(&self, sender: &Sender) -> Publisher {
        Publisher(self.names.hash_one(sender))
    }

    /// The waiting messages above `after` that any of the filters matches, in order: about `bytes_max` bytes of them, at least one if there
    /// is one.
    pub async fn fetch(
        &self,
        filters: &[TopicFilter],
        after: Position,
        bytes_max: usize,
    ) -> io::Result<Fetched> {
        let filters = Matcher::of(filters);
        loop {
            let installs = self.group.installs();
            let fetched = self.fetch_once(&filters, after, bytes_max).await;
            if self.group.installs() == installs {
                return fetched;
            }
            // What was found may be gone from where it was.
        }
    }

    async fn fetch_once(
        &self,
        filters: &Matcher<'_>,
        after: Position,
        bytes_max: usize,
    ) -> io::Result<Fetched> {
        let mut from = after;
        let mut is_whole = true;
        loop {
            let find = |followed: &Followed| {
                is_whole &= followed.index.is_whole_above(from);
                let search = followed
                    .index
                    .search(filters, from, bytes_max, PLACES.get());
                let lost = followed.index.lost(filters, after);
                let about = (search.found.len(), search.upto, lost, followed.end());
                (search.found, about)
            };
            let (records, mut erased, (found, upto, lost, end)) = self.read(find).await?;
            erased.retain(|it| records.positions.binary_search(it).is_err());
            // What is trimmed meanwhile, and needed by nobody, is left out.
            is_whole &= records.positions.len() + erased.len() == found;
            match upto {
                Some(upto) if erased.len() == found => from = upto,
                upto => {
                    return Ok(Fetched {
                        records,
                        upto: upto.unwrap_or(end),
                        lost,
                        is_whole,
                    });
                }
            }
            // A long search lets others in between.
            tokio::task::yield_now().await;
        }
    }

    /// Those of the messages at these positions (ascending) that wait, from the first on: as many as fit into an answer.
    pub async fn fetch_at(&self, positions: &[Position]) -> io::Result<Fetched> {
        let last = positions.last().map_or(0, |last| last.index());
        // A replica that lags has them soon; one that is far behind should not be waited for.
        let applied = tokio::time::timeout(APPLIED_WITHIN, self.group.wait_applied(last)).await;
        applied
            .map_err(io::Error::other)?
            .map_err(io::Error::other)?;
        loop {
            let installs = self.group.installs();
            let fetched = self.fetch_at_once(positions).await;
            if self.group.installs() == installs {
                return fetched;
            }
        }
    }

    async fn fetch_at_once(&self, positions: &[Position]) -> io::Result<Fetched> {
        let find = |followed: &Followed| {
            let mut found = followed.index.at(positions);
            let mut bytes = 0;
            let fits = found.iter().take_while(|found| {
                bytes += found.bytes as usize;
                bytes <= AT_BYTES
            });
            let fits = fits.count().max(1);
            let upto = if fits < found.len() {
                found[fits - 1].position
            } else {
                positions.last().copied().unwrap_or_default()
            };
            found.truncate(fits);
            (found, upto)
        };
        let (records, _, upto) = self.read(find).await?;
        Ok(Fetched {
            records,
            upto,
            lost: 0,
            is_whole: false,
        })
    }

    /// Young messages from the oldest on, up to log index `upto`; see [`Waiting`].
    pub async fn oldest_young(
        &self,
        upto: u64,
        count_max: usize,
        topics_max: usize,
    ) -> io::Result<Waiting> {
        self.follow(self.group.applied()).await?;
        let followed = self.followed.lock();
        Ok(followed.index.oldest_young(upto, count_max, topics_max))
    }

    /// Kept messages above `after`.
    pub async fn kept_after(
        &self,
        after: Position,
        count_max: usize,
        topics_max: usize,
        bytes_max: u64,
    ) -> io::Result<Waiting> {
        self.follow(self.group.applied()).await?;
        let followed = self.followed.lock();
        let index = &followed.index;
        Ok(index.kept_after(after, count_max, topics_max, bytes_max))
    }

    /// Lists at most `count_max` topics with kept messages, after the topic `after`.
    pub async fn kept_topics(
        &self,
        after: Option<&TopicName>,
        count_max: usize,
    ) -> io::Result<KeptTopics> {
        self.follow(self.group.applied()).await?;
        Ok(self.followed.lock().index.kept_topics(after, count_max))
    }

    /// The oldest `count_max` kept messages above `after` of these topics, each up to the topic's own position.
    pub async fn kept_up_to(
        &self,
        topics: &[(&TopicName, Position)],
        after: Position,
        count_max: usize,
    ) -> io::Result<Vec<Position>> {
        self.follow(self.group.applied()).await?;
        Ok(self
            .followed
            .lock()
            .index
            .kept_up_to(topics, after, count_max))
    }

    /// Messages up to here were published by then, milliseconds since 1970.
    pub fn published_by(&self, ms: u64) -> Position {
        self.followed.lock().index.published_by(ms)
    }

    /// How big it is, as far as it is built.
    pub fn size(&self) -> IndexSize {
        let followed = self.followed.lock();
        let index = &followed.index;
        IndexSize {
            young: u64::from(index.young_count()),
            young_bytes: index.young_bytes(),
            kept: u64::from(index.kept_count()),
            kept_bytes: index.kept_bytes(),
            topics: index.topic_count() as u64,
            memory: index.memory() as u64,
            newest_kept: index.newest(Age::Kept),
            newest: index.newest(Age::Kept).max(index.newest(Age::Young)),
        }
    }
}

#[cfg(test)]
mod tests;
