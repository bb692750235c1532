//! Detects lost notices, and finds the chats that they were about.
//!
//! A notice follows a commit of the node that sends it. So the partitions' logs tell which chats a
//! loss concerns, even if that node has died.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use magpie_codec::TopicName;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{no_replica, partition_id, replica, unavailable};
use magpie_state::{FilterHash, NodeId, PartitionId};
use tokio::time::Instant;
use tonic::Status;

use super::ChatNotices;
use crate::proto::{self, NoticeNumber};

/// The timeout of one partition's search.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Tracks the numbers of all nodes' calls.
pub(super) struct Losses {
    /// The newest call that is known of each node that has replied to the last poll, or called since.
    received: BTreeMap<NodeId, NoticeNumber>,
    /// The start of the last poll, which has revealed all earlier losses of the nodes that replied.
    polled_at: Instant,
    /// The serving nodes that did not reply, each with the start of the poll before its silence.
    silent: BTreeMap<NodeId, Instant>,
    /// The nodes whose notices from some time on have to be made up for.
    lost: BTreeMap<NodeId, Instant>,
}

impl Losses {
    pub(super) fn new() -> Self {
        Self {
            received: BTreeMap::new(),
            polled_at: Instant::now(),
            silent: BTreeMap::new(),
            lost: BTreeMap::new(),
        }
    }

    /// Records a node's number. Returns whether more than the `expected` calls follow the last one.
    pub(super) fn handle_number(&mut self, new: NoticeNumber, expected: u64) -> bool {
        let node = NodeId(new.node);
        let known = self.received.entry(node);
        let known = known.or_insert(NoticeNumber { number: 0, ..new });
        let has_restarted = known.incarnation != new.incarnation;
        let has_missed = has_restarted || new.number.saturating_sub(known.number) > expected;
        if has_restarted || new.number > known.number {
            *known = new;
        }
        if has_missed {
            self.lose(node);
        }
        has_missed
    }

    /// Records a poll of the `serving` nodes. Returns whether any loss has to be made up for.
    pub(super) fn handle_poll(
        &mut self,
        began: Instant,
        serving: &[NodeId],
        replies: &[NoticeNumber],
    ) -> bool {
        for reply in replies {
            self.handle_number(*reply, 0);
        }
        let known = self.received.keys().chain(self.silent.keys());
        for node in BTreeSet::from_iter(known.chain(serving).copied()) {
            let has_replied = replies.iter().any(|it| it.node == node.0);
            let is_silent = !has_replied && serving.contains(&node);
            // A node that has failed may have committed without sending its notices, and one that
            // is only unreachable continues to do so until its silence ends.
            let has_left = !has_replied && self.received.remove(&node).is_some();
            if has_left || is_silent != self.silent.contains_key(&node) {
                self.lose(node);
            }
            if is_silent {
                self.silent.entry(node).or_insert(self.polled_at);
            } else {
                self.silent.remove(&node);
            }
        }
        self.polled_at = began;
        !self.lost.is_empty()
    }

    fn lose(&mut self, node: NodeId) {
        let since = self.silent.get(&node).unwrap_or(&self.polled_at);
        self.lost.entry(node).or_insert(*since);
    }
}

impl ChatNotices {
    /// Returns those of the `watched` chats whose notices may have been lost since the last call.
    /// These are all of them if a partition cannot tell.
    pub fn take_missed(
        &self,
        watched: impl FnOnce() -> Vec<TopicName>,
    ) -> BoxFuture<'_, Vec<TopicName>> {
        // In this order, a chat that is not listed has its first read after these losses.
        let lost = std::mem::take(&mut self.losses.lock().lost);
        let mut watched = watched();
        Box::pin(async move {
            if lost.is_empty() || watched.is_empty() {
                return Vec::new();
            }
            let searches = self.partitions.all().map(|it| self.search(it, &lost));
            let found = join_all(Vec::from_iter(searches)).await;
            if let Some(found) = Option::<Vec<_>>::from_iter(found) {
                let hashes = BTreeSet::from_iter(found.into_iter().flatten());
                watched.retain(|it| hashes.contains(&FilterHash::of(it.as_str()).0));
                magpie_failpoint::case!(
                    "the log names a chat with lost notices",
                    !watched.is_empty()
                );
            }
            watched
        })
    }

    async fn search(
        &self,
        partition: PartitionId,
        lost: &BTreeMap<NodeId, Instant>,
    ) -> Option<Vec<u32>> {
        let at_least = self.partitions.read_index(partition).await.ok()?;
        // Between a log entry and its notice, the sender awaits the commit and a read.
        let delay_max = 2 * self.partitions.config.publish_deadline;
        let within = lost.values().min()?.elapsed() + delay_max + ANSWER_WITHIN;
        let request = proto::ChangedChatsRequest {
            partition: u32::from(partition.0),
            at_least,
            nodes: lost.keys().map(|it| it.0).collect(),
            within_ms: u64::try_from(within.as_millis()).ok()?,
        };
        let calls = &self.partitions.calls;
        let reply = match self.partitions.groups.current(partition) {
            Some(_) => {
                calls
                    .node(self.partitions.local.node, request, ANSWER_WITHIN)
                    .await
            }
            None => calls.leader(partition, request, ANSWER_WITHIN).await,
        };
        Some(reply.ok()?.hashes)
    }
}

/// The caller bounds the wait.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::ChangedChatsRequest,
) -> Result<proto::ChangedChatsReply, Status> {
    let partition = partition_id(request.partition)?;
    let group = replica(groups, partition)?;
    let applied = group.wait_applied(request.at_least).await;
    applied.map_err(unavailable)?;
    let index = groups.any_index(partition).ok_or_else(no_replica)?;
    let nodes = Vec::from_iter(request.nodes.into_iter().map(NodeId));
    let within = Duration::from_millis(request.within_ms);
    let hashes = index.changed_chats(&nodes, within).await;
    let hashes = hashes.ok_or_else(|| unavailable("the log cannot be searched that far back"))?;
    Ok(proto::ChangedChatsReply {
        hashes: hashes.into_iter().collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_reaches_back_to_the_last_reply_of_its_node() {
        let node = NodeId(7);
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut losses = Losses::new();
        // Whether the node serves, its incarnation and number, and the poll at which a loss begins.
        let polls = [
            (true, Some((1, 0)), None),
            (true, Some((1, 1)), Some(0)),
            (true, None, Some(1)),
            (true, None, None),
            (false, None, Some(1)),
            (false, None, None),
            (true, Some((2, 0)), None),
            (true, Some((3, 0)), Some(6)),
            (false, None, Some(7)),
        ];
        for (second, (is_serving, reply, since)) in (0..).zip(polls) {
            let reply = reply.map(|(incarnation, number)| NoticeNumber {
                node: node.0,
                incarnation,
                number,
            });
            let serving = is_serving.then_some(node);
            losses.handle_poll(at(second), serving.as_slice(), reply.as_slice());
            assert_eq!(losses.lost.remove(&node), since.map(at), "poll {second}");
        }
    }
}
