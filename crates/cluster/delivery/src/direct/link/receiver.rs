//! The receiving end of peer links.
//!
//! It deduplicates direct-class messages by sequence number, passes them to the broker, and acknowledges them once they are in the
//! mailboxes; those that nothing waits for, at the next tick. It does not know the subscribers.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::{Event, Partitions};
use magpie_rpc::{Incoming, Peer};
use magpie_state::{Incarnation, NodeId};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

use super::{frame, spawn_link_task};
use crate::proto;

const LOG: &str = "magpie_cluster::services::links";

/// Capacity of the queue of outgoing acknowledgements.
const ACKS: usize = 16;
/// The longest delay of an acknowledgement that nothing waits for.
const ACK_WITHIN: Duration = Duration::from_millis(200);

/// Receives the messages that other nodes forward to this node's clients.
#[derive(Clone)]
pub(crate) struct LinkReceiver {
    partitions: Partitions,
    /// The broker's queues for direct messages, which are assigned to the nodes in turn.
    queues: Arc<[mpsc::Sender<Event>]>,
    sources: Arc<parking_lot::Mutex<HashMap<NodeId, Arc<Source>>>>,
}

/// Another node, across all its links and incarnations.
struct Source {
    node: NodeId,
    /// This never changes, so the messages of a new link cannot overtake those of a broken one.
    queue: mpsc::Sender<Event>,
    /// The lock is held while a frame is delivered, because a node may have two links at once,
    /// one of which has not yet noticed that it is broken.
    taken: Mutex<Received>,
}

/// The last sequence number received from a node's latest incarnation.
#[derive(Default)]
struct Received {
    incarnation: Incarnation,
    upto: u64,
}

impl Received {
    /// Checks that a frame of `incarnation` continues the sequence. If not, the link is closed, and the sender asks again where to resume.
    fn admits(&mut self, incarnation: Incarnation, frame: &proto::LinkFrame) -> bool {
        if frame.first.max(frame.delayed_upto) > frame::NUMBER_MAX
            || self.incarnation.counter > incarnation.counter
        {
            return false;
        }
        if self.incarnation != incarnation {
            // On the first frame from an incarnation, start at the sender's current number: this node may have restarted.
            let upto = frame.first.saturating_sub(1).max(frame.delayed_upto);
            *self = Self { incarnation, upto };
        }
        frame.count == 0 || frame.first <= self.upto + 1
    }
}

impl LinkReceiver {
    pub(crate) fn new(partitions: &Partitions, queues: Vec<mpsc::Sender<Event>>) -> Self {
        Self {
            partitions: partitions.clone(),
            queues: queues.into(),
            sources: Arc::default(),
        }
    }

    pub(crate) async fn serve(
        &self,
        request: Request<Incoming<proto::LinkFrame>>,
    ) -> Result<ReceiverStream<Result<proto::LinkAck, Status>>, Status> {
        let peer = Peer::of(&request)?;
        let (acks, acked) = mpsc::channel(ACKS);
        let receiving = self.clone().take_frames(peer, request.into_inner(), acks);
        spawn_link_task(peer.node, receiving);
        Ok(ReceiverStream::new(acked))
    }
    async fn take_frames(
        self,
        peer: Peer,
        mut frames: Incoming<proto::LinkFrame>,
        acks: mpsc::Sender<Result<proto::LinkAck, Status>>,
    ) -> Option<()> {
        tracing::debug!(target: LOG, "incoming link opened");
        let source = self.source(peer.node);
        let mut delayed = None;
        let mut delays = magpie_task::ticks(ACK_WITHIN);
        let mut stopped = pin!(self.partitions.stop.cancelled());
        loop {
            let frame = tokio::select! {
                () = &mut stopped => return None,
                frame = frames.message() => frame.ok()??,
                _ = delays.tick(), if delayed.is_some() => {
                    acks.send(Ok(delayed.take()?)).await.ok()?;
                    continue;
                }
            };
            let mut taken = source.taken.lock().await;
            if !taken.admits(peer.incarnation, &frame) {
                return None;
            }
            if frame.count > 0 {
                debug_assert!(
                    frame.first <= taken.upto + 1,
                    "no direct message is skipped"
                );
                // This precedes the delivery, so that every answer gets a later stamp.
                self.partitions.hybrid_clock.observe(frame.retained_stamp);
                self.deliver(&source, &frame, taken.upto).await?;
                taken.upto = taken.upto.max(frame.first + u64::from(frame.count) - 1);
            }
            let ack = proto::LinkAck { upto: taken.upto };
            drop(taken);
            delayed = frame.may_delay_ack.then_some(ack);
            if delayed.is_none() {
                acks.send(Ok(ack)).await.ok()?;
            }
        }
    }

    fn source(&self, node: NodeId) -> Arc<Source> {
        let mut sources = self.sources.lock();
        let queue = self.queues[sources.len() % self.queues.len()].clone();
        let taken = Mutex::default();
        let new = || Arc::new(Source { node, queue, taken });
        Arc::clone(sources.entry(node).or_insert_with(new))
    }

    /// Passes the messages of a frame that are above `upto` to the broker. If they are awaited, waits until they are in the mailboxes.
    async fn deliver(&self, source: &Source, frame: &proto::LinkFrame, upto: u64) -> Option<()> {
        let mut rest = frame.messages.clone();
        let mut messages = Vec::with_capacity((frame.count as usize).min(frame.messages.len()));
        for number in frame.first..frame.first + u64::from(frame.count) {
            let Some(message) = frame::decode(&mut rest, self.partitions.local.node) else {
                tracing::error!(
                    target: LOG,
                    peer = %source.node,
                    "cannot decode a message from another node, which may run a newer release"
                );
                return None;
            };
            if number > upto {
                messages.push(message);
            }
        }
        if messages.is_empty() {
            return Some(());
        }
        let (taken, done) = oneshot::channel();
        source
            .queue
            .send(Event::Direct { messages, taken })
            .await
            .ok()?;
        // The broker handles a queue in order, so a later frame that is awaited waits for this one too.
        (frame.may_delay_ack || done.await.is_ok()).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SENDER: Incarnation = Incarnation {
        counter: 2,
        nonce: 7,
    };

    fn frame(first: u64, count: u32, delayed_upto: u64) -> proto::LinkFrame {
        proto::LinkFrame {
            first,
            count,
            delayed_upto,
            ..Default::default()
        }
    }

    #[test]
    fn a_restarted_receiver_skips_the_messages_that_it_may_have_delivered() {
        let mut received = Received::default();
        assert!(received.admits(SENDER, &frame(5, 0, 9)));
        assert_eq!(received.upto, 9);
        // Without a restart, it knows what it has delivered.
        assert!(received.admits(SENDER, &frame(10, 0, 20)));
        assert_eq!(received.upto, 9);
    }

    #[test]
    fn gaps_older_incarnations_and_numbers_that_would_overflow_are_refused() {
        let mut received = Received::default();
        assert!(!received.admits(SENDER, &frame(u64::MAX, 2, 0)));
        assert!(!received.admits(SENDER, &frame(1, 0, u64::MAX)));
        assert!(received.admits(SENDER, &frame(10, 1, 0)));
        assert!(!received.admits(SENDER, &frame(11, 1, 0)));
        let older = Incarnation {
            counter: 1,
            ..SENDER
        };
        assert!(!received.admits(older, &frame(10, 1, 0)));
    }
}
