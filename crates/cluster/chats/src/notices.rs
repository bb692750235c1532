//! Carries notices of markers, typing and memberships to all nodes, in batches.
//!
//! They are best effort. But each node numbers its calls, and reports the last number with its presence, so a node whose clients watch chats
//! notices a loss within seconds.

pub(crate) mod losses;
mod presence;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magpie_codec::{Text, TopicName};
use magpie_control::{ControlGroup, ControlPlane, Members};
use magpie_partitions::{ActivityKind, ChatActivity, Event, MarkerChange, Partitions, Timeout};
use magpie_state::{ClientId, Position};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::Status;

use crate::proto;
use losses::Losses;

/// Further markers are dropped while this many notices wait. The other kinds have lower limits, so that they displace no marker.
const MARKERS_MAX: usize = 65_536;
const MEMBERSHIPS_MAX: usize = 16_384;
const TYPING_MAX: usize = 4096;
const DELIVERED_MAX: usize = 2048;
/// The most notices in one call.
const CALL_NOTICES_MAX: usize = 1024;
/// A node that takes this much longer than its link needs misses the batch, and delays the next one no more.
const NOTIFY_WITHIN: Duration = Duration::from_millis(400);
/// The least interval between batches.
const NOTIFY_EVERY: Duration = Duration::from_millis(10);

/// Sends and receives the notices of chats.
pub struct ChatNotices {
    partitions: Partitions,
    control: ControlGroup,
    members: Members,
    events: mpsc::Sender<Event>,
    outgoing: Mutex<Outgoing>,
    losses: Mutex<Losses>,
}

#[derive(Default)]
struct Outgoing {
    waiting: Vec<proto::ChatNotice>,
    is_sending: bool,
    /// Whether a notice other than typing or `delivered` was dropped since the last batch.
    has_dropped: bool,
    /// The number of the last call that is finished or given up.
    sent: u64,
}

impl ChatNotices {
    pub(crate) fn new(
        partitions: &Partitions,
        plane: &ControlPlane,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            members: plane.members.clone(),
            events,
            outgoing: Mutex::default(),
            losses: Mutex::new(Losses::new()),
        }
    }

    /// Tells the chat's watchers that a user is typing.
    pub fn send_typing(self: &Arc<Self>, user: &Text, chat: &TopicName) {
        self.send(proto::ChatNotice {
            user: user.to_string(),
            chat: chat.to_string(),
            is_typing: true,
            ..Default::default()
        });
    }

    pub(crate) fn send(self: &Arc<Self>, notice: proto::ChatNotice) {
        let (limit, may_be_lost) = match &notice {
            it if it.delivered.is_some() => (DELIVERED_MAX, true),
            it if it.is_typing => (TYPING_MAX, true),
            it if it.is_of_membership => (MEMBERSHIPS_MAX, false),
            _ => (MARKERS_MAX, false),
        };
        let mut outgoing = self.outgoing.lock();
        if outgoing.waiting.len() < limit {
            outgoing.waiting.push(notice);
        } else {
            outgoing.has_dropped |= !may_be_lost;
        }
        if !std::mem::replace(&mut outgoing.is_sending, true) {
            magpie_task::spawn(Arc::clone(self).send_all());
        }
    }

    /// Passes the notices of one call to this node's broker.
    pub(crate) async fn serve_notices(
        &self,
        call: proto::ChatNotices,
    ) -> Result<proto::ChatNoticesReply, Status> {
        // A node that is starting has no connections.
        if self.partitions.is_formed() {
            self.receive(&call).await;
        }
        Ok(proto::ChatNoticesReply {})
    }

    async fn receive(&self, call: &proto::ChatNotices) {
        let mut changes = Vec::new();
        let mut activity = Vec::new();
        for (change, kind) in call.notices.iter().filter_map(decode) {
            activity.extend(kind.map(|kind| ChatActivity {
                user: change.user.clone(),
                chat: change.chat.clone(),
                kind,
            }));
            if change.read.is_some() || change.muted_until_ms.is_some() || change.is_updated {
                changes.push(change);
            }
        }
        if !changes.is_empty() {
            self.tell(Event::MarkersChanged(changes)).await;
        }
        if !activity.is_empty() {
            self.tell(Event::ChatActivity(activity)).await;
        }
        if call
            .number
            .is_some_and(|it| self.losses.lock().handle_number(it, 1))
        {
            self.tell(Event::ChatActivityLost).await;
        }
    }

    async fn tell(&self, event: Event) {
        // This fails only when the node stops.
        let _ = self.events.send(event).await;
    }

    fn number(&self, number: u64) -> proto::NoticeNumber {
        let local = self.partitions.local;
        proto::NoticeNumber {
            node: local.node.0,
            incarnation: local.incarnation.nonce,
            number,
        }
    }

    async fn send_all(self: Arc<Self>) {
        while let Some((calls, last)) = self.take_calls() {
            let to_node = async |node| {
                for call in &calls {
                    // The receiver notices the missing number.
                    let _ = self
                        .partitions
                        .calls
                        .node(node, call.clone(), Timeout::Never)
                        .await;
                }
            };
            let here = async {
                for call in &calls {
                    self.receive(call).await;
                }
            };
            let others = join_all(self.members.serving_others().into_iter().map(to_node));
            // The calls to one node follow each other.
            let latency = self.members.idle_commit_time() * calls.len() as u32;
            let _ = tokio::join!(
                tokio::time::timeout(NOTIFY_WITHIN + latency, async {
                    tokio::join!(here, others)
                }),
                tokio::time::sleep(NOTIFY_EVERY)
            );
            let mut outgoing = self.outgoing.lock();
            debug_assert!(
                outgoing.is_sending && outgoing.sent < last,
                "one task numbers the calls"
            );
            outgoing.sent = last;
        }
    }

    /// The next batch and its last number; `None` ends the sending task.
    fn take_calls(&self) -> Option<(Vec<proto::ChatNotices>, u64)> {
        let mut outgoing = self.outgoing.lock();
        let waiting = std::mem::take(&mut outgoing.waiting);
        outgoing.is_sending = !waiting.is_empty();
        let mut last = outgoing.sent + u64::from(std::mem::take(&mut outgoing.has_dropped));
        drop(outgoing);
        let calls = Vec::from_iter(waiting.chunks(CALL_NOTICES_MAX).map(|some| {
            last += 1;
            proto::ChatNotices {
                notices: some.to_vec(),
                number: Some(self.number(last)),
            }
        }));
        (!calls.is_empty()).then_some((calls, last))
    }
}

fn decode(notice: &proto::ChatNotice) -> Option<(MarkerChange, Option<ActivityKind>)> {
    let change = MarkerChange {
        user: notice.user.as_str().try_into().ok()?,
        chat: notice.chat.as_str().try_into().ok()?,
        by: ClientId(notice.by.as_str().try_into().ok()?),
        read: notice.read.map(Position),
        muted_until_ms: notice.muted_until_ms,
        is_updated: notice.is_updated,
    };
    let kind = (notice.receipt.map(|it| ActivityKind::Read(Position(it))))
        .or_else(|| Some(ActivityKind::Delivered(Position(notice.delivered?))))
        .or_else(|| notice.is_typing.then_some(ActivityKind::Typing))
        .or_else(|| notice.is_of_membership.then_some(ActivityKind::Membership));
    Some((change, kind))
}
