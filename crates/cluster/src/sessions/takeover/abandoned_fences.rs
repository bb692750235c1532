//! Removes the fences whose node has stopped before it could have them lowered.
//!
//! They would stay until the previous node restarts, and make their partitions decode every batch.

use std::collections::HashSet;
use std::time::Duration;

use futures::StreamExt as _;
use magpie_state::PartitionId;

use super::Takeover;
use crate::partitions::replica_task::{Partition, rounds};

const ROUND_EVERY: Duration = Duration::from_secs(10);
/// The most fences in one round, and the most concurrent requests.
const FENCES_MAX: usize = 4096;
const CONCURRENT_MAX: usize = 16;

/// During one term, repeats the Supersede of each fence that has lasted for a round. A younger one is left to its takeover, which needs the
/// progress in the reply.
pub(super) async fn lead(takeover: Takeover, _: PartitionId, group: Partition) {
    let (mut next_round, mut earlier) = (rounds(ROUND_EVERY), HashSet::new());
    loop {
        next_round().await;
        let fences: HashSet<_> = group.with_state(|it| it.fences().take(FENCES_MAX).collect());
        let lasting: Vec<_> = fences.intersection(&earlier).cloned().collect();
        let requests = futures::stream::iter(lasting).map(|(client, epoch, holder)| {
            let takeover = takeover.clone();
            async move { takeover.send_supersede(&client, epoch, holder, true).await }
        });
        // The round ends at a node that does not confirm. If that node is dead, its fences end with its incarnation.
        let mut replies = requests.buffer_unordered(CONCURRENT_MAX);
        while replies.next().await.is_some_and(|it| it.is_gone) {}
        earlier = fences;
    }
}
