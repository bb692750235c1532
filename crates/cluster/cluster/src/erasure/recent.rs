//! The recent erasures of all partitions, against which this node checks each delivery.
//!
//! Replicas filter what they read. But a message may already be in a mailbox, in a read that is under way, or in a tail that lags. This
//! check covers those without a visit to each connection, and works on nodes that have no replica.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magpie_codec::Message;
use magpie_state::{
    ErasedBy, Erasure, Erasures, NAME_DIGEST_CHARS, PARTITIONS_MAX, PartitionId, Position,
    name_digest,
};
use parking_lot::RwLock;
use tokio::time::Instant;

/// An erasure is remembered for one or two generations. A generation ends at this age, or at this [size](Erasure::bytes).
const GENERATION: Duration = Duration::from_secs(3600);
const GENERATION_BYTES: usize = 16 << 20;
/// A user's deletes beyond this size in one generation are kept apart from those of other users.
const USER_BYTES: usize = GENERATION_BYTES / 16;

/// One for each node.
pub(crate) struct RecentErasures {
    /// For each partition, the position of its newest erasure. A later message needs no lookup, and so no lock.
    newest: Box<[AtomicU64]>,
    /// One for each [`Source`] and one for heavy users, so that none displaces those of another.
    generations: RwLock<[Generations; 4]>,
}

/// How a node learns of an erasure.
#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    /// The node that was asked to erase waits for all others.
    Request,
    /// A tail has passed a backend's delete.
    Backend,
    /// A tail has passed the delete of a client with this user name.
    Client(&'a str),
}

struct Generations {
    /// The current one comes first.
    erasures: [HashMap<PartitionId, Erasures>; 2],
    /// The size and the start of the current one.
    bytes: usize,
    since: Instant,
    /// The size of the current one, by the digest of the user.
    user_bytes: HashMap<[u8; NAME_DIGEST_CHARS], usize>,
}

impl Default for RecentErasures {
    fn default() -> Self {
        Self {
            newest: (0..PARTITIONS_MAX).map(|_| AtomicU64::new(0)).collect(),
            generations: RwLock::new(std::array::from_fn(|_| Generations {
                erasures: Default::default(),
                bytes: 0,
                user_bytes: HashMap::new(),
                since: Instant::now(),
            })),
        }
    }
}

impl RecentErasures {
    pub(crate) fn insert(
        &self,
        source: Source<'_>,
        partition: PartitionId,
        at: Position,
        erasure: &Erasure,
    ) {
        let Some(newest) = self.newest.get(usize::from(partition.0)) else {
            return;
        };
        self.expire();
        let [requests, backends, clients, heavy_users] = &mut *self.generations.write();
        let generations = match source {
            Source::Request => requests,
            Source::Backend => backends,
            Source::Client(user) => {
                let bytes = clients
                    .user_bytes
                    .entry(name_digest(user.as_bytes()))
                    .or_default();
                *bytes += erasure.bytes();
                if *bytes <= USER_BYTES {
                    clients
                } else {
                    heavy_users
                }
            }
        };
        generations.bytes += erasure.bytes();
        generations.erasures[0]
            .entry(partition)
            .or_default()
            .insert(at, erasure);
        newest.fetch_max(at.0, Ordering::Release);
    }

    #[inline]
    pub(crate) fn reason(
        &self,
        partition: PartitionId,
        position: Position,
        message: &Message,
    ) -> Option<ErasedBy> {
        let newest = self.newest.get(usize::from(partition.0))?;
        if position.0 >= newest.load(Ordering::Acquire) {
            return None;
        }
        self.look_up(partition, position, message)
    }

    /// Whether the source of a copy is erased. `partition` is that of the source.
    pub(crate) fn hides_source(
        &self,
        partition: PartitionId,
        source: magpie_state::Source<'_>,
    ) -> bool {
        let generations = self.generations.read();
        let all = generations.iter().flat_map(|it| &it.erasures);
        all.filter_map(|it| it.get(&partition))
            .any(|it| it.hides_source(source))
    }

    fn look_up(
        &self,
        partition: PartitionId,
        position: Position,
        message: &Message,
    ) -> Option<ErasedBy> {
        let generations = self.generations.read();
        let known = generations
            .iter()
            .flat_map(|it| &it.erasures)
            .filter_map(|it| it.get(&partition));
        known
            .filter_map(|it| it.reason_of_message(message, position))
            .max()
    }

    /// Drops the older generation if the current one has ended.
    pub(crate) fn expire(&self) {
        for generations in &mut *self.generations.write() {
            if generations.bytes >= GENERATION_BYTES || generations.since.elapsed() >= GENERATION {
                generations.erasures[1] = std::mem::take(&mut generations.erasures[0]);
                (generations.bytes, generations.since) = (0, Instant::now());
                generations.user_bytes = HashMap::new();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use magpie_codec::TopicName;

    use super::*;

    #[test]
    fn one_users_deletes_displace_only_her_own() {
        let recent = RecentErasures::default();
        let topic = TopicName::try_from("t".repeat(60_000).as_str()).expect("a topic");
        let others = [Source::Request, Source::Backend, Source::Client("ben")];
        let flood = std::iter::repeat_n(Source::Client("ann"), 500);
        for (position, source) in (0..).zip(others.into_iter().chain(flood)) {
            let erasure = Erasure::Message(topic.clone(), Position(position));
            recent.insert(source, PartitionId(0), Position(1000), &erasure);
        }
        let message = Message::new(topic, Bytes::new());
        let is_known = |at| {
            recent
                .reason(PartitionId(0), Position(at), &message)
                .is_some()
        };
        assert_eq!(
            [0, 1, 2, 100, 502].map(is_known),
            [true, true, true, false, true]
        );
    }
}
