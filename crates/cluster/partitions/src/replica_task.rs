//! Support for the background tasks of a partition replica, most of which act only on the leader.
//!
//! Such a task has no shutdown logic: it is dropped when its term ends, or the replica or the node stops, and the next leader continues
//! from the replicated state.

use std::mem::replace;
use std::time::Duration;

use futures::future::BoxFuture;
use magpie_raft::{Leadership, RaftGroup};
use magpie_state::PartitionId;
use magpie_state::partition::{PartitionCommand, PartitionState};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;

/// The replica of a partition on this node.
pub type Partition = RaftGroup<PartitionState>;

/// The timeout of a proposal. It may still commit afterwards, so the next round must read the state again.
const PROPOSE_WITHIN: Duration = Duration::from_secs(5);

/// Runs `duty` until it completes, or the replica or the node stops.
pub async fn until_stopped(
    stop: CancellationToken,
    group: Partition,
    duty: impl Future<Output = ()>,
) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = group.stopped() => {}
        () = duty => {}
    }
}

/// Runs a new `task` in each term of this node. Every change ends a term, even if this node leads again by the time that it is seen.
pub(crate) async fn in_each_term(
    mut leadership: watch::Receiver<Leadership>,
    task: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
) {
    loop {
        let is_here = leadership.borrow_and_update().is_here;
        tokio::select! {
            // A task is not polled again once its term has ended.
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            () = async { task().await }, if is_here => return,
        }
    }
}

/// Like repeated calls of [`magpie_task::tick`], but a new leader's first round does not wait for half a period.
pub fn rounds(period: Duration) -> impl FnMut() -> Sleep {
    let mut pause = Duration::ZERO;
    move || magpie_task::tick_after(Instant::now() + replace(&mut pause, period / 2), period)
}

/// Completes `work` even if the term ends meanwhile. A proposal may commit after that, and the next leader would not count or log it.
pub async fn uncancelled<T: Send + 'static>(
    work: impl Future<Output = Option<T>> + Send + 'static,
) -> Option<T> {
    magpie_task::spawn(work).await.ok()?
}

/// Proposes a command and returns its index once it is applied locally. Returns `None` if it may not have committed.
pub async fn propose(group: &Partition, command: &PartitionCommand) -> Option<u64> {
    propose_encoded(group, command.encode()).await
}

/// As [`propose`], for an encoded command.
pub async fn propose_encoded(group: &Partition, command: bytes::Bytes) -> Option<u64> {
    let proposal = tokio::time::timeout(PROPOSE_WITHIN, group.propose(command));
    proposal.await.ok()?.ok().map(|(index, _)| index)
}

/// Resolves when the batches that are in a replica's outbox now have reached their targets.
pub async fn outbox_drained(group: &Partition) {
    outbox_drained_to(group, |_| true).await;
}

/// As [`outbox_drained`], for the targets that are awaited.
pub async fn outbox_drained_to(group: &Partition, is_awaited: impl Fn(PartitionId) -> bool) {
    for (target, seq) in group.with_state(|state| state.outbox().ends()) {
        while is_awaited(target) && group.with_state(|it| it.outbox().contains(target, seq)) {
            magpie_task::Backoff::Prompt.pause().await;
        }
    }
}
