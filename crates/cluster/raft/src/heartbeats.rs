//! The heartbeats of all groups on a node: one timer starts them, and one request carries those for the same node (ADR 13).
//!
//! openraft still creates and handles each group's heartbeat, so leases and elections work as with its own timers. Between rounds, the
//! heartbeats for read indexes share a request too, if they are ready at the same moment.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magpie_rpc::{CallStreams, PeerChannel};
use magpie_state::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tonic::Status;

use super::proto::{
    AppendReply, AppendRequest, Heartbeat, HeartbeatResult, HeartbeatsRequest, LogId,
};

/// How long a round waits for its heartbeats. Later ones are sent alone.
const GATHER_WITHIN: Duration = Duration::from_millis(2);

type Reply = oneshot::Sender<Result<AppendReply, Status>>;

/// Gathers the heartbeats of a round.
#[derive(Default)]
pub(super) struct Heartbeats {
    state: Mutex<State>,
    is_complete: Notify,
    pub(super) streams: CallStreams<HeartbeatsRequest>,
}

#[derive(Default)]
struct State {
    /// The number of followers in all groups that this node leads.
    followers: usize,
    /// The heartbeats that the current round still waits for.
    missing: usize,
    /// By target node, and whether the groups are busy.
    batches: HashMap<(u64, bool), Batch>,
    /// The heartbeats between rounds, by target node.
    extra: HashMap<u64, Batch>,
}

struct Batch {
    node: u64,
    channel: PeerChannel,
    heartbeats: Vec<Heartbeat>,
    replies: Vec<Reply>,
}

/// One follower of one group that this node leads.
pub(super) struct Follower {
    all: Arc<Heartbeats>,
    group: u32,
    node: u64,
    /// The entries that the last two periodic heartbeats named, the newer first.
    named: Mutex<[Option<LogId>; 2]>,
}

impl Heartbeats {
    pub(super) fn follower(self: &Arc<Self>, group: u32, node: u64) -> Follower {
        self.state.lock().followers += 1;
        let all = Arc::clone(self);
        Follower {
            all,
            group,
            node,
            named: Mutex::default(),
        }
    }

    /// Sends the heartbeats that `start` causes, with at most two requests per node. `within` is its timeout.
    pub(super) async fn round(self: &Arc<Self>, within: Duration, start: impl FnOnce()) {
        self.streams.close_unused();
        let is_complete = self.is_complete.notified();
        let expected = {
            let mut state = self.state.lock();
            state.missing = state.followers;
            state.missing
        };
        start();
        if expected > 0 {
            let _ = tokio::time::timeout(GATHER_WITHIN, is_complete).await;
        }
        let mut state = self.state.lock();
        state.missing = 0;
        for (_, batch) in state.batches.drain() {
            magpie_task::spawn(batch.send(Arc::clone(self), within, true));
        }
    }

    async fn send_extra(self: Arc<Self>, node: u64, within: Duration) {
        // The groups that are ready get to add their heartbeats first.
        tokio::task::yield_now().await;
        let batch = self.state.lock().extra.remove(&node);
        if let Some(batch) = batch {
            batch.send(self, within, false).await;
        }
    }
}

impl Follower {
    /// Sends a heartbeat with others. `None` if it got no reply between rounds, so that the caller
    /// must send it alone. `within` is the timeout between rounds.
    pub(super) async fn send(
        &self,
        channel: &PeerChannel,
        request: &AppendRequest,
        within: Duration,
    ) -> Option<Result<AppendReply, Status>> {
        let replied = {
            let state = &mut *self.all.state.lock();
            let new = || Batch {
                node: self.node,
                channel: channel.clone(),
                heartbeats: Vec::new(),
                replies: Vec::new(),
            };
            let batch = if let Some(missing) = state.missing.checked_sub(1) {
                state.missing = missing;
                if missing == 0 {
                    self.all.is_complete.notify_waiters();
                }
                let key = (self.node, self.is_busy(request.prev));
                state.batches.entry(key).or_insert_with(new)
            } else {
                if !state.extra.contains_key(&self.node) {
                    magpie_task::spawn(Arc::clone(&self.all).send_extra(self.node, within));
                }
                state.extra.entry(self.node).or_insert_with(new)
            };
            let (reply, replied) = oneshot::channel();
            batch.replies.push(reply);
            batch.heartbeats.push(Heartbeat {
                group: self.group,
                request: Some(request.clone()),
            });
            replied
        };
        replied.await.ok()
    }

    /// Whether the log has grown in both of the last two intervals. Such groups may reply late, so they have a request of their own.
    fn is_busy(&self, now: Option<LogId>) -> bool {
        let mut named = self.named.lock();
        let [last, earlier] = *named;
        *named = [now, last];
        now != last && last != earlier
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.all.state.lock().followers -= 1;
    }
}

impl Batch {
    /// A follower gives a group less time in a batch than alone. So unless the batch `is_periodic`, a heartbeat that was left out is sent again.
    async fn send(self, all: Arc<Heartbeats>, within: Duration, is_periodic: bool) {
        debug_assert_eq!(
            self.heartbeats.len(),
            self.replies.len(),
            "results are matched by their order"
        );
        let heartbeats = self.heartbeats;
        let request = HeartbeatsRequest {
            heartbeats,
            votes_of: Vec::new(),
        };
        let call = all
            .streams
            .call(NodeId(self.node), request, || self.channel);
        let results = match tokio::time::timeout(within, call).await {
            Ok(Ok(reply)) => reply.results,
            Ok(Err(_)) | Err(_) => Vec::new(),
        };
        let mut results = results.into_iter();
        for reply in self.replies {
            let result = match results.next() {
                Some(HeartbeatResult { reply: None }) if !is_periodic => continue,
                result => result.and_then(|it| it.reply),
            };
            // The send fails if openraft has stopped waiting.
            let _ =
                reply.send(result.ok_or_else(|| Status::unavailable("the heartbeat has no reply")));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::FutureExt as _;
    use magpie_rpc::{Channels, Directory, Identity, Purpose, Secret};
    use magpie_state::Incarnation;

    use super::*;

    #[tokio::test]
    async fn busy_groups_share_a_request_apart_from_the_others() {
        let all = Arc::new(Heartbeats::default());
        let followers = [1, 2, 3].map(|group| all.follower(group, 7));
        let incarnation = Incarnation {
            counter: 1,
            nonce: 1,
        };
        let identity = Identity::new(NodeId(1), incarnation, Secret::new(b"secret"));
        let channels = Channels::new(identity, Directory::default());
        let channel = channels.to(NodeId(7), Purpose::Control);
        let requests_of_a_round = |indexes: [u64; 3]| {
            all.state.lock().missing = followers.len();
            for (follower, index) in followers.iter().zip(indexes) {
                let request = AppendRequest {
                    prev: Some(LogId { term: 1, index }),
                    ..AppendRequest::default()
                };
                let sent = follower.send(&channel, &request, Duration::MAX);
                assert!(sent.now_or_never().is_none());
            }
            let batches = std::mem::take(&mut all.state.lock().batches).into_values();
            let groups = batches.map(|it| Vec::from_iter(it.heartbeats.iter().map(|it| it.group)));
            BTreeSet::from_iter(groups)
        };
        requests_of_a_round([1, 1, 1]);
        requests_of_a_round([1, 1, 1]);
        assert_eq!(requests_of_a_round([1, 2, 2]), [vec![1, 2, 3]].into());
        assert_eq!(requests_of_a_round([1, 3, 3]), [vec![1], vec![2, 3]].into());
        assert_eq!(requests_of_a_round([1, 3, 4]), [vec![1, 2], vec![3]].into());
    }
}
