//! Peer links, which carry direct-class messages to other nodes. A link knows nothing of topics or routes.
//!
//! There is one link per pair of nodes and direction. Messages are numbered; the receiver accepts each number once and in order, and
//! acknowledges it. Unacknowledged messages are resent when a broken link reconnects, so no QoS 1 or 2 message is lost or duplicated while
//! both nodes are up. `sender` is the sending end, `receiver` the receiving end.

mod frame;
pub(crate) mod receiver;
pub(crate) mod retained_flush;
mod sender;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use magpie_codec::QoS;
use magpie_partitions::{Direct, DirectOutcome, HybridClock};
use magpie_rpc::Channels;
use magpie_state::NodeId;
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, debug_span};

use sender::{Burst, LinkQueue};

const LOG: &str = "magpie_cluster::direct::link";

/// The nodes that receive a message, each with whether its non-shared subscribers do (false: only members of share groups).
pub(crate) type Targets = SmallVec<[(NodeId, bool); 4]>;

/// Called once, when every target has acknowledged the messages or failed to do so within the deadline.
pub(crate) type OnTaken = Box<dyn FnOnce(DirectOutcome) + Send>;

/// The links of this node to all others. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Links {
    inner: Arc<LinkPool>,
}

struct LinkPool {
    channels: Channels,
    hybrid_clock: HybridClock,
    /// Limit on the queued and unacknowledged bytes of one link.
    queue_bytes: usize,
    deadline: Duration,
    links: Mutex<HashMap<NodeId, LinkQueue>>,
    /// Read-locked while retained messages are being queued on the links. A flush waits for the lock, because one node may deliver them
    /// before they are queued for the next.
    queuing_retained: RwLock<()>,
    stop: CancellationToken,
}

/// The outcome of one [`Links::send`], shared by the links that carry its messages.
pub(super) struct Pending {
    left: AtomicUsize,
    unknown: AtomicBool,
    done: Mutex<Option<OnTaken>>,
}

impl Links {
    pub(crate) fn new(
        channels: Channels,
        hybrid_clock: HybridClock,
        queue_bytes: usize,
        deadline: Duration,
        stop: CancellationToken,
    ) -> Self {
        for qos in ["0", "1"] {
            count_dropped(qos, 0);
        }
        Self {
            inner: Arc::new(LinkPool {
                channels,
                hybrid_clock,
                queue_bytes,
                deadline,
                links: Mutex::default(),
                queuing_retained: RwLock::default(),
                stop,
            }),
        }
    }

    /// Queues each message for its targets; share targets are part of the message. A full link drops and counts messages. At QoS 1 and 2,
    /// which have a `done`, that makes the outcome unknown.
    pub(crate) fn send(&self, messages: Vec<(Direct, Targets)>, done: Option<OnTaken>) {
        let sends: usize = messages.iter().map(|(_, targets)| targets.len()).sum();
        let pending = done.map(|done| {
            let left = AtomicUsize::new(sends + 1);
            Arc::new(Pending {
                left,
                unknown: AtomicBool::new(false),
                done: Mutex::new(Some(done)),
            })
        });
        let bursts = encode_by_node(&messages);
        let has_retained = bursts.values().any(|burst| burst.has_retained);
        let queuing = has_retained.then(|| self.inner.queuing_retained.read());
        for (node, burst) in bursts {
            for qos in self.queue(node).push(burst, pending.as_ref()) {
                count_dropped(if qos == QoS::AtMostOnce { "0" } else { "1" }, 1);
                if let Some(pending) = &pending {
                    pending.settle(DirectOutcome::Unknown);
                }
            }
        }
        drop(queuing);
        if let Some(pending) = &pending {
            pending.settle(DirectOutcome::Received);
        }
    }

    /// Resolves when `node` has acknowledged the retained messages sent to it before the call, or its link is closed.
    pub(crate) async fn flush_retained(&self, node: NodeId) {
        drop(self.inner.queuing_retained.write());
        let link = self.inner.links.lock().get(&node).cloned();
        if let Some(link) = link {
            link.flush_retained().await;
        }
    }

    /// Closes the link to a node whose incarnation is over. Unacknowledged messages count as received, since its subscribers are gone.
    pub(crate) fn forget(&self, node: NodeId) {
        let link = self.inner.links.lock().remove(&node);
        if let Some(link) = link {
            link.close(DirectOutcome::Received);
        }
    }

    /// Messages queued or unacknowledged, by node.
    pub(crate) fn depths(&self) -> Vec<(NodeId, usize)> {
        let links = self.inner.links.lock();
        links
            .iter()
            .map(|(node, link)| (*node, link.depth()))
            .collect()
    }

    fn queue(&self, node: NodeId) -> LinkQueue {
        let mut links = self.inner.links.lock();
        let start = || {
            let LinkPool {
                channels,
                hybrid_clock,
                queue_bytes,
                deadline,
                stop,
                ..
            } = &*self.inner;
            LinkQueue::start(
                node,
                channels.clone(),
                hybrid_clock.clone(),
                *queue_bytes,
                *deadline,
                stop.child_token(),
            )
        };
        links.entry(node).or_insert_with(start).clone()
    }
}

/// Spawns the task of one end of a link, in a `link` span that names the other node.
///
/// The span is disabled at the default log level, and is then dropped here, so it costs nothing per message. Events at info level and
/// above must therefore name their peer themselves.
fn spawn_link_task<T: Send + 'static>(
    peer: NodeId,
    task: impl Future<Output = T> + Send + 'static,
) {
    // A link outlives the connection whose message starts it, so it does not inherit that connection's span.
    let span = debug_span!(target: LOG, parent: None, "link", %peer);
    if span.is_disabled() {
        magpie_task::spawn(task);
    } else {
        magpie_task::spawn(task.instrument(span));
    }
}

/// Groups messages by target, so that each link is locked and woken once for all of them.
fn encode_by_node(messages: &[(Direct, Targets)]) -> BTreeMap<NodeId, Burst> {
    let mut bursts: BTreeMap<NodeId, Burst> = BTreeMap::new();
    for (message, targets) in messages {
        let mut plain_bytes = None;
        for &(node, plain) in targets {
            let has_shares = message.shares.iter().any(|share| share.node == node);
            let encode = || frame::encode(message, node, plain);
            // Without share targets, the encoding is the same for all nodes.
            let bytes = if plain && !has_shares {
                plain_bytes.get_or_insert_with(encode).clone()
            } else {
                encode()
            };
            let burst = bursts.entry(node).or_default();
            burst.messages.push((message.qos, bytes));
            burst.has_retained |= message.retain;
        }
    }
    bursts
}

fn count_dropped(qos: &'static str, messages: u64) {
    magpie_metrics::MESSAGES_DROPPED_TOTAL
        .with("link_full", qos)
        .increment(messages);
}

impl Pending {
    /// Records the outcome of one message on one link, or that the sender has queued everything. The last call runs the callback.
    fn settle(&self, outcome: DirectOutcome) {
        if outcome == DirectOutcome::Unknown {
            self.unknown.store(true, Ordering::Release);
        }
        let left = self.left.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(left > 0, "each message is settled once on each link");
        if left > 1 {
            return;
        }
        let done = self.done.lock().take();
        let unknown = self.unknown.load(Ordering::Acquire);
        if let Some(done) = done {
            done(if unknown {
                DirectOutcome::Unknown
            } else {
                DirectOutcome::Received
            });
        }
    }
}
