//! The sending end of a peer link: a bounded queue of encoded messages, and the task that sends them in frames.
//!
//! A message stays queued until the peer acknowledges it, and is resent after a reconnect. Its content is opaque here.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use magpie_codec::QoS;
use magpie_partitions::{DirectOutcome, HybridClock};
use magpie_rpc::Channels;
use magpie_state::NodeId;
use magpie_task::Backoff;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::frame::NUMBER_MAX;
use super::{Pending, spawn_link_task};
use crate::proto;

const LOG: &str = "magpie_cluster::direct::link::sender";

/// Maximum size of a frame, unless it holds a single larger message.
const FRAME_BYTES: usize = 64 << 10;
/// Maximum number of messages in a frame.
const FRAME_MESSAGES: usize = 1024;
/// Number of frames buffered ahead of the gRPC stream.
const FRAMES_AHEAD: usize = 4;
/// Bookkeeping overhead that each message adds to the queue's size.
const MESSAGE_OVERHEAD_BYTES: usize = 128;
/// A longer queue asks for prompt acknowledgements.
const DELAYED_BYTES_MAX: usize = 16 << 10;
/// Timeout for opening the call, after which it is retried.
const OPEN_WITHIN: Duration = Duration::from_secs(2);
/// Interval between deadline checks.
const DEADLINES_EVERY: Duration = Duration::from_millis(200);

/// Encoded messages that are queued together, in order.
#[derive(Default)]
pub(super) struct Burst {
    pub(super) messages: Vec<(QoS, Bytes)>,
    pub(super) has_retained: bool,
}

/// The outgoing queue for one node. Cheap to clone.
#[derive(Clone)]
pub(super) struct LinkQueue {
    inner: Arc<PeerLink>,
}

struct PeerLink {
    node: NodeId,
    channels: Channels,
    hybrid_clock: HybridClock,
    bytes_max: usize,
    deadline: Duration,
    queue: Mutex<Queue>,
    more: Notify,
    /// Total number of acknowledged messages, updated under the queue's lock. Unlike [`Queue::first`], it never jumps.
    acknowledged: watch::Sender<u64>,
    stop: CancellationToken,
}

#[derive(Default)]
struct Queue {
    /// Unacknowledged messages, oldest first; the oldest has sequence number `first`.
    messages: VecDeque<Queued>,
    first: u64,
    /// Whether the peer has reported its sequence number.
    has_resumed: bool,
    /// The number of acknowledged messages at which no retained message is left in the queue.
    retained_until: u64,
    /// The number of messages that are awaited.
    awaited: usize,
    /// The last message that was sent in a frame whose acknowledgement may be delayed.
    delayed_upto: u64,
    bytes: usize,
    closed: bool,
}

struct Queued {
    bytes: Bytes,
    at: Instant,
    pending: Option<Arc<Pending>>,
    /// Whether a publisher or a flush of retained messages may wait for its acknowledgement.
    is_awaited: bool,
}

impl LinkQueue {
    pub(super) fn start(
        node: NodeId,
        channels: Channels,
        hybrid_clock: HybridClock,
        bytes_max: usize,
        deadline: Duration,
        stop: CancellationToken,
    ) -> Self {
        let queue = Mutex::new(Queue {
            first: 1,
            ..Queue::default()
        });
        let inner = PeerLink {
            node,
            channels,
            hybrid_clock,
            bytes_max,
            deadline,
            queue,
            more: Notify::new(),
            acknowledged: watch::Sender::new(0),
            stop,
        };
        let link = Self {
            inner: Arc::new(inner),
        };
        spawn_link_task(node, link.clone().run());
        link
    }

    /// Queues the messages that fit, and returns the QoS of each dropped one.
    pub(super) fn push(&self, burst: Burst, pending: Option<&Arc<Pending>>) -> Vec<QoS> {
        let mut dropped = Vec::new();
        let mut queue = self.inner.queue.lock();
        let at = Instant::now();
        let is_awaited = pending.is_some() || burst.has_retained;
        for (qos, bytes) in burst.messages {
            let weight = weight(&bytes);
            if queue.closed || queue.bytes + weight > self.inner.bytes_max {
                dropped.push(qos);
                continue;
            }
            queue.bytes += weight;
            queue.awaited += usize::from(is_awaited);
            let pending = pending.cloned();
            queue.messages.push_back(Queued {
                bytes,
                at,
                pending,
                is_awaited,
            });
        }
        if burst.has_retained {
            queue.retained_until = *self.inner.acknowledged.borrow() + queue.messages.len() as u64;
        }
        drop(queue);
        self.inner.more.notify_one();
        dropped
    }

    /// Resolves when the retained messages that are queued now are acknowledged, or the link is closed.
    pub(super) async fn flush_retained(&self) {
        let until = self.inner.queue.lock().retained_until;
        let mut acknowledged = self.inner.acknowledged.subscribe();
        let flushed = acknowledged.wait_for(|acknowledged| *acknowledged >= until);
        self.inner.stop.run_until_cancelled(flushed).await;
    }

    pub(super) fn depth(&self) -> usize {
        self.inner.queue.lock().messages.len()
    }

    /// Closes the link, and completes unacknowledged messages with `outcome`.
    pub(super) fn close(&self, outcome: DirectOutcome) {
        let left = {
            let mut queue = self.inner.queue.lock();
            queue.closed = true;
            std::mem::take(&mut queue.messages)
        };
        // Only now, because the link's task would close it with another outcome.
        self.inner.stop.cancel();
        left.into_iter()
            .filter_map(|queued| queued.pending)
            .for_each(|pending| pending.settle(outcome));
    }

    async fn run(self) {
        let stop = self.inner.stop.clone();
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                () = self.wait_for_messages() => {}
            }
            let driven = tokio::select! {
                () = stop.cancelled() => break,
                driven = self.drive() => driven,
            };
            if driven.is_none() {
                self.expire_deadlines();
                Backoff::Prompt.pause().await;
            }
        }
        self.close(DirectOutcome::Unknown);
    }

    async fn wait_for_messages(&self) {
        loop {
            let more = self.inner.more.notified();
            if !self.inner.queue.lock().messages.is_empty() {
                return;
            }
            more.await;
        }
    }

    /// Opens the link and sends until it breaks.
    async fn drive(&self) -> Option<()> {
        let channel = self.inner.channels.forwarding(self.inner.node);
        let (frames, sent_frames) = mpsc::channel(FRAMES_AHEAD);
        let hello = self.inner.queue.lock().hello();
        frames.send(hello).await.ok()?;
        let opening =
            magpie_rpc::open(channel, ReceiverStream::new(sent_frames), Some(OPEN_WITHIN));
        let mut acks = opening.await.ok()?;
        // The first acknowledgement says where to resume.
        let resume = tokio::time::timeout(OPEN_WITHIN, acks.message())
            .await
            .ok()?
            .ok()??;
        self.inner.queue.lock().resume_after(resume.upto)?;
        self.acknowledge(resume.upto);
        tracing::debug!(target: LOG, upto = resume.upto, "outgoing link opened");
        let mut next = 0;
        let mut deadlines = magpie_task::ticks(DEADLINES_EVERY);
        loop {
            let more = self.inner.more.notified();
            let has_unsent = self.inner.queue.lock().unsent(next).len() > 0;
            tokio::select! {
                biased;
                ack = acks.message() => self.acknowledge(ack.ok()??.upto),
                permit = frames.reserve(), if has_unsent => {
                    let mut frame = self.inner.queue.lock().frame(next);
                    frame.retained_stamp = self.inner.hybrid_clock.latest();
                    next = frame.first + u64::from(frame.count);
                    permit.ok()?.send(frame);
                }
                () = more, if !has_unsent => {}
                _ = deadlines.tick() => self.expire_deadlines(),
            }
        }
    }

    fn acknowledge(&self, upto: u64) {
        let mut settled = Vec::new();
        let mut queue = self.inner.queue.lock();
        let first = queue.first;
        while queue.first <= upto {
            let Some(queued) = queue.messages.pop_front() else {
                break;
            };
            queue.bytes -= weight(&queued.bytes);
            queue.awaited -= usize::from(queued.is_awaited);
            queue.first += 1;
            settled.extend(queued.pending);
        }
        debug_assert!(
            queue.closed || !queue.messages.is_empty() || (queue.bytes == 0 && queue.awaited == 0),
            "the totals are those of the queued messages"
        );
        (self.inner.acknowledged).send_modify(|acknowledged| *acknowledged += queue.first - first);
        drop(queue);
        settled
            .into_iter()
            .for_each(|pending| pending.settle(DirectOutcome::Received));
    }

    /// Completes messages that are past their deadline as unknown. They stay queued, because sequence numbers must have no gaps.
    fn expire_deadlines(&self) {
        let late: Vec<_> = {
            let mut queue = self.inner.queue.lock();
            let deadline = self.inner.deadline;
            let late = queue
                .messages
                .iter_mut()
                .take_while(|queued| queued.at.elapsed() > deadline);
            late.filter_map(|queued| queued.pending.take()).collect()
        };
        late.into_iter()
            .for_each(|pending| pending.settle(DirectOutcome::Unknown));
    }
}

impl Queue {
    /// Announces the oldest unacknowledged number: the peer may have restarted, and must not expect earlier ones.
    fn hello(&self) -> proto::LinkFrame {
        proto::LinkFrame {
            first: self.first,
            delayed_upto: self.delayed_upto,
            ..Default::default()
        }
    }

    /// On the first connection, continues numbering after the peer's `upto`: this link may replace an earlier one to the same peer.
    /// `None` if the number is invalid.
    fn resume_after(&mut self, upto: u64) -> Option<()> {
        if upto > NUMBER_MAX {
            return None;
        }
        if !std::mem::replace(&mut self.has_resumed, true) {
            self.first = upto + 1;
        }
        Some(())
    }

    /// The unacknowledged messages from number `next` on.
    fn unsent(&self, next: u64) -> impl ExactSizeIterator<Item = &Bytes> {
        let from = usize::try_from(next.saturating_sub(self.first))
            .unwrap_or(usize::MAX)
            .min(self.messages.len());
        self.messages.range(from..).map(|queued| &queued.bytes)
    }

    /// Builds a frame from as many [unsent](Self::unsent) messages as fit.
    fn frame(&mut self, next: u64) -> proto::LinkFrame {
        let mut count = 0;
        let mut bytes = 0;
        for message in self.unsent(next).take(FRAME_MESSAGES) {
            if count > 0 && bytes + message.len() > FRAME_BYTES {
                break;
            }
            bytes += message.len();
            count += 1;
        }
        let mut messages = BytesMut::with_capacity(bytes);
        for message in self.unsent(next).take(count as usize) {
            messages.extend_from_slice(message);
        }
        debug_assert!(
            count <= 1 || bytes <= FRAME_BYTES,
            "only a single message exceeds a frame"
        );
        let first = next.max(self.first);
        let may_delay_ack = self.awaited == 0 && self.bytes < DELAYED_BYTES_MAX;
        if may_delay_ack {
            self.delayed_upto = first + u64::from(count) - 1;
        }
        proto::LinkFrame {
            first,
            count,
            messages: messages.freeze(),
            may_delay_ack,
            ..Default::default()
        }
    }
}

fn weight(bytes: &Bytes) -> usize {
    bytes.len() + MESSAGE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;
    use magpie_state::PartitionId;

    use super::*;
    use crate::kit::silent_leader::SilentLeader;

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_queued_as_far_as_there_is_room_and_cut_into_frames() {
        let peer = SilentLeader::of(PartitionId(0));
        let room = 2 * FRAME_BYTES;
        let stop = CancellationToken::new();
        let link = LinkQueue::start(
            NodeId(2),
            peer.partitions.channels,
            HybridClock::default(),
            room,
            Duration::MAX,
            stop,
        );
        let large = Bytes::from(vec![b'x'; FRAME_BYTES + 1]);
        let messages = vec![
            (QoS::AtLeastOnce, "a".into()),
            (QoS::AtLeastOnce, "b".into()),
            (QoS::AtLeastOnce, large.clone()),
            (QoS::ExactlyOnce, large.clone()),
            (QoS::AtLeastOnce, "c".into()),
        ];
        let burst = Burst {
            messages,
            has_retained: false,
        };
        assert_eq!(link.push(burst, None), [QoS::ExactlyOnce]);
        let frame = |next| {
            let frame = link.inner.queue.lock().frame(next);
            (frame.first, frame.count, frame.messages)
        };
        assert_eq!(frame(0), (1, 2, "ab".into()));
        assert_eq!(frame(3), (3, 1, large));
        assert_eq!(frame(4), (4, 1, "c".into()));
        link.acknowledge(1);
        assert_eq!(frame(0), (2, 1, "b".into()), "after the link broke");
    }

    #[tokio::test(start_paused = true)]
    async fn a_flush_waits_for_the_retained_messages_before_it_and_for_no_others() {
        let peer = SilentLeader::of(PartitionId(0));
        let stop = CancellationToken::new();
        let link = LinkQueue::start(
            NodeId(2),
            peer.partitions.channels,
            HybridClock::default(),
            usize::MAX,
            Duration::MAX,
            stop,
        );
        let push = |has_retained| {
            let messages = vec![(QoS::AtMostOnce, "a".into())];
            let burst = Burst {
                messages,
                has_retained,
            };
            link.push(burst, None);
        };
        push(false);
        assert!(link.flush_retained().now_or_never().is_some());

        push(true);
        push(false);
        let mut flushing = pin!(link.flush_retained());
        assert!(flushing.as_mut().now_or_never().is_none());
        push(true);
        // The numbers go on from those of an earlier link.
        link.inner.queue.lock().resume_after(100);
        link.acknowledge(101);
        assert!(flushing.as_mut().now_or_never().is_none());
        link.acknowledge(102);
        assert!(flushing.now_or_never().is_some());

        let mut flushing = pin!(link.flush_retained());
        assert!(flushing.as_mut().now_or_never().is_none());
        link.close(DirectOutcome::Received);
        assert!(flushing.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_acknowledgement_may_be_delayed_only_while_nothing_depends_on_it() {
        let peer = SilentLeader::of(PartitionId(0));
        let stop = CancellationToken::new();
        let link = LinkQueue::start(
            NodeId(2),
            peer.partitions.channels,
            HybridClock::default(),
            usize::MAX,
            Duration::MAX,
            stop,
        );
        let may_delay_after = |bytes: usize, has_retained| {
            let messages = vec![(QoS::AtMostOnce, vec![0; bytes].into())];
            link.push(
                Burst {
                    messages,
                    has_retained,
                },
                None,
            );
            link.inner.queue.lock().frame(0).may_delay_ack
        };
        assert!(may_delay_after(1, false));
        assert!(!may_delay_after(1, true));
        assert!(!may_delay_after(1, false), "behind the retained message");
        assert_eq!(link.inner.queue.lock().hello().delayed_upto, 1);
        link.acknowledge(2);
        assert!(may_delay_after(1, false));
        assert!(!may_delay_after(DELAYED_BYTES_MAX, false));
    }

    /// Else the other side would take all that comes for repeats: as when a node restarts, is told the numbers by the link to its former life, and
    /// that link is then ended with that life.
    #[test]
    fn a_new_link_goes_on_where_the_one_before_it_was() {
        let mut queue = Queue {
            first: 1,
            ..Queue::default()
        };
        queue.messages.push_back(Queued {
            bytes: Bytes::from_static(b"message"),
            at: Instant::now(),
            pending: None,
            is_awaited: false,
        });
        assert_eq!(queue.resume_after(u64::MAX), None);
        queue.resume_after(1_000_000);
        let frame = queue.frame(0);
        assert_eq!((frame.first, frame.count), (1_000_001, 1));
        // The link breaks, and the message was not taken.
        queue.resume_after(1_000_000);
        assert_eq!(queue.frame(0), frame);
        assert_eq!(queue.frame(frame.first + 1).count, 0);
    }
}
