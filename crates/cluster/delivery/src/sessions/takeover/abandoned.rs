//! Finishes the takeovers whose node has stopped halfway.
//!
//! The superseded connection would stay open. Its fences would stay until its node restarts, and make their partitions decode every batch.

use std::collections::HashSet;
use std::time::Duration;

use futures::StreamExt as _;
use magpie_partitions::replica_task::{Partition, rounds};
use magpie_state::partition::PartitionState;
use magpie_state::{ClientId, Epoch, NodeIncarnation, PartitionId};

use super::Takeover;

const ROUND_EVERY: Duration = Duration::from_secs(10);
/// The most requests in one round, and the most concurrent ones. The rest follow in later rounds.
const ROUND_MAX: usize = 4096;
const CONCURRENT_MAX: usize = 16;

/// The arguments of a Supersede: the client, the epoch below which its connections end, their holder, and whether they are fenced.
type Unfinished = (ClientId, Epoch, NodeIncarnation, bool);

/// During one term, repeats each Supersede that has been unfinished for a round. A younger one is left to its takeover, which needs the
/// progress in the reply.
pub(super) async fn lead(takeover: Takeover, _: PartitionId, group: Partition) {
    let (mut next_round, mut earlier) = (rounds(ROUND_EVERY), HashSet::new());
    loop {
        next_round().await;
        let current = group.with_state(unfinished);
        let lasting: Vec<_> = current.intersection(&earlier).cloned().collect();
        let requests = futures::stream::iter(lasting).map(|(client, epoch, holder, fenced)| {
            magpie_failpoint::case!("a leader finishes an abandoned fence", fenced);
            let takeover = takeover.clone();
            async move {
                takeover
                    .send_supersede(&client, epoch, holder, fenced)
                    .await
            }
        });
        // The round ends at a node that does not confirm. If that node is dead, all of this ends with its incarnation.
        let mut replies = requests.buffer_unordered(CONCURRENT_MAX);
        while replies.next().await.is_some_and(|it| it.is_gone) {}
        earlier = current;
    }
}

fn unfinished(state: &PartitionState) -> HashSet<Unfinished> {
    let fences = state.fences();
    let fences = fences.map(|(client, epoch, holder)| (client, epoch, holder, true));
    let open = state.predecessors();
    let open = open.map(|(client, it)| (client.clone(), Epoch(it.epoch.0 + 1), it.holder, false));
    fences.chain(open).take(ROUND_MAX).collect()
}
