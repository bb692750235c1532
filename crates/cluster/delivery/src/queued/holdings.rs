//! Attributes a partition's kept messages to their holders, and chooses who loses at a size limit.
//!
//! A message is stored once, so dropping it takes it from every session. The messages that several
//! users need are therefore a holding of their own: a heavy user does not endanger the chats that it
//! shares with others. Nothing is counted on publish; holdings are measured when they are needed.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use magpie_codec::TopicName;
use magpie_failpoint::Size;
use magpie_partitions::index::{PartitionIndex, Span};
use magpie_partitions::replica_task::Partition;
use magpie_state::{PartitionId, Position};

use super::claims::Holder;
use super::undelivered::UndeliveredQuery;

/// The most topics in one query.
const TOPICS_MAX: Size<usize> = Size::new(1024, "trim", 5);
/// Clients lose before backends, but together keep 1/`CLIENTS_PART` of the limit. Otherwise one
/// abandoned backend would leave no capacity for any client.
const CLIENTS_PART: u64 = 4;

/// Kept messages, by the holders that need them.
#[derive(Default)]
pub(super) struct Holdings(BTreeMap<Vec<Holder>, Holding>);

#[derive(Default)]
struct Holding {
    bytes: u64,
    /// Each with its bytes.
    spans: Vec<(Span, u64)>,
}

impl Holdings {
    /// Measures the kept messages of `topics`. Returns `None` if a partition does not respond.
    pub(super) async fn measure(
        partition: PartitionId,
        group: &Partition,
        index: &PartitionIndex,
        query: &UndeliveredQuery<'_>,
        topics: &[TopicName],
    ) -> Option<Self> {
        let mut holdings = Self::default();
        for topics in topics.chunks(TOPICS_MAX.get()) {
            let claims = query.claims(partition, group, topics).await?;
            for (topic, claims) in topics.iter().zip(claims) {
                for (holders, span) in claims.spans(topic) {
                    let bytes = index.weigh_span(&span).await;
                    if bytes > 0 {
                        let holding = holdings.0.entry(holders).or_default();
                        holding.bytes += bytes;
                        holding.spans.push((span, bytes));
                    }
                    tokio::task::consume_budget().await;
                }
            }
        }
        Some(holdings)
    }

    /// The `count` users with the most bytes, heaviest first.
    pub(super) fn heaviest(&self, count: usize) -> Vec<(String, u64)> {
        let mut users = BTreeMap::<&str, u64>::new();
        for (holders, holding) in &self.0 {
            // The share groups and the anonymous clients have the same name.
            for same in holders.chunk_by(|a, b| a.user == b.user) {
                *users.entry(&same[0].user).or_default() += holding.bytes;
            }
        }
        let mut users = Vec::from_iter(users);
        users.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let heaviest = users.into_iter().take(count);
        heaviest
            .map(|(user, bytes)| (user.to_owned(), bytes))
            .collect()
    }

    /// Selects messages of at least `excess` bytes to drop, in ascending order.
    pub(super) async fn select(
        self,
        index: &PartitionIndex,
        excess: u64,
        limit: u64,
    ) -> Vec<Position> {
        let mut clients = Vec::new();
        let mut backends = Vec::new();
        for (holders, holding) in self.0 {
            if holders.iter().any(|it| it.is_backend) {
                backends.push(holding);
            } else {
                clients.push(holding);
            }
            tokio::task::consume_budget().await;
        }
        let client_bytes: u64 = clients.iter().map(|it| it.bytes).sum();
        let of_clients = excess.min(client_bytes.saturating_sub(limit / CLIENTS_PART));
        let mut positions = take_from_heaviest(index, clients, of_clients).await;
        positions.extend(take_from_heaviest(index, backends, excess - of_clients).await);
        positions.sort_unstable();
        positions
    }
}

/// Cuts the heaviest holdings down to one size. Each loses the oldest messages of its heaviest
/// topics, so a flood in one chat spares the holder's other chats.
async fn take_from_heaviest(
    index: &PartitionIndex,
    mut holdings: Vec<Holding>,
    mut excess: u64,
) -> Vec<Position> {
    let mut positions = Vec::new();
    let holding_max = fair_size(holdings.iter().map(|it| it.bytes), excess);
    holdings.retain(|it| it.bytes > holding_max);
    // Only whole messages are dropped, so the lighter ones may be spared.
    holdings.sort_by_key(|it| Reverse(it.bytes));
    for Holding { bytes, mut spans } in holdings {
        let surplus = excess.min(bytes - holding_max);
        let span_max = fair_size(spans.iter().map(|(_, bytes)| *bytes), surplus);
        spans.retain(|(_, bytes)| *bytes > span_max);
        let spans = Vec::from_iter(spans.into_iter().map(|(span, _)| span));
        let taken = index.visit_oldest(&spans, surplus, |it| positions.push(it));
        excess = excess.saturating_sub(taken.await);
        tokio::task::consume_budget().await;
    }
    positions
}

/// The largest size such that cutting all larger `sizes` down to it frees `excess`.
fn fair_size(sizes: impl Iterator<Item = u64>, excess: u64) -> u64 {
    let mut sizes = Vec::from_iter(sizes);
    sizes.sort_unstable();
    let mut total = 0;
    let cuts = sizes.iter().rev().zip(1..).map(|(size, count): (_, u64)| {
        total += size;
        u64::saturating_sub(total, excess) / count
    });
    cuts.max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fair_size_frees_the_excess_and_no_larger_one_does() {
        let sizes = [7_u64, 100, 1, 40, 40];
        let freed = |max| sizes.iter().map(|it| it.saturating_sub(max)).sum::<u64>();
        assert_eq!(fair_size(sizes.into_iter(), 0), 100);
        for excess in 1..=freed(0) {
            let max = fair_size(sizes.into_iter(), excess);
            assert!(freed(max) >= excess && freed(max + 1) < excess, "{excess}");
        }
    }
}
