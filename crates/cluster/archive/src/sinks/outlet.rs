//! One sender for each running sink, which the partitions on this node share. It follows the control group.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use magpie_codec::TopicFilter;
use magpie_partitions::Clock;
use magpie_sink::{Destination, Origin, Sender};
use magpie_state::{Sink, Version};
use tokio::sync::{OnceCell, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Sinks;
use super::rejections::Rejections;

/// The most partitions of a node that send to one sink at the same time. It bounds the connections, and the pages in memory.
const SENDERS_MAX: usize = 16;
/// The memory of one sender's page and request.
const SENDER_BYTES: u64 = 4 << 20;
/// The node's memory limit divided by this is the memory for the senders of all sinks.
const MEMORY_DIVISOR: u64 = 16;
/// The least interval between looks at the control group, which routes change all the time.
const LOOK_PAUSE: Duration = Duration::from_millis(50);

/// The sinks at one revision.
#[derive(Default)]
pub(super) struct Outlets {
    pub(super) sinks: magpie_state::Sinks,
    /// The cluster's data format at that revision.
    pub(super) format: Option<Version>,
    /// The sinks that are not paused.
    pub(super) running: Vec<Arc<Outlet>>,
}

impl Outlets {
    /// The permits of [`Outlet::senders`] that one sender takes. A sink always has one sender, and
    /// one that hangs takes nothing from the others.
    pub(super) fn permits_per_sender(&self, memory_max: Option<u64>) -> u32 {
        let all = memory_max.map_or(u64::MAX, |it| it / MEMORY_DIVISOR / SENDER_BYTES);
        let each = (all / self.running.len().max(1) as u64).max(1);
        (SENDERS_MAX as u64).div_ceil(each) as u32
    }
}

/// One sink on this node, until it is changed, paused or removed.
pub(super) struct Outlet {
    pub(super) sink: Sink,
    pub(super) filters: Vec<TopicFilter>,
    pub(super) clock: Clock,
    /// The reason, if this node cannot use the destination.
    pub(super) sender: Result<Sender, String>,
    pub(super) senders: Semaphore,
    pub(super) rejections: parking_lot::Mutex<Rejections>,
    /// See [`Destination::pause_senders`].
    pub(super) pause_senders: Option<NonZeroU8>,
    /// See [`Destination::batch_wait_ms`].
    pub(super) batch_wait: Duration,
    /// Set once the partition of the dead letters is known to keep them.
    pub(super) companion: OnceCell<()>,
    pub(super) closed: CancellationToken,
    /// The receiver has asked for no request before this time.
    delayed_until: parking_lot::Mutex<Option<Instant>>,
}

impl Outlet {
    pub(super) async fn open(sink: Sink, origin: Origin) -> Self {
        let destination = Destination::from_bytes(&sink.destination.0);
        let pause_senders = destination.as_ref().ok().and_then(|it| it.pause_senders);
        let batch_wait_ms = destination.as_ref().ok().and_then(|it| it.batch_wait_ms);
        let clock = origin.clock.clone();
        // This may read the system's CA files.
        let sender = magpie_task::spawn_blocking(move || {
            let sender = destination.and_then(|it| Sender::new(&origin, &it));
            sender.map_err(|invalid| invalid.to_string())
        });
        // The task fails only when the runtime is shutting down, which must not pause the sink.
        let Ok(sender) = sender.await else {
            return std::future::pending().await;
        };
        if let Ok(sender) = sender.clone() {
            // It ends within the sink's timeout.
            magpie_task::spawn(async move { sender.prepare().await });
        }
        Self {
            filters: sink.topic_filters().collect(),
            clock,
            sink,
            sender,
            senders: Semaphore::new(SENDERS_MAX),
            rejections: parking_lot::Mutex::default(),
            pause_senders,
            batch_wait: Duration::from_millis(batch_wait_ms.map_or(0, |it| it.get().into())),
            companion: OnceCell::new(),
            closed: CancellationToken::new(),
            delayed_until: parking_lot::Mutex::default(),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    /// Keeps all partitions of this node from sending for a while.
    pub(super) fn delay(&self, duration: Duration) {
        let mut until = self.delayed_until.lock();
        *until = (*until).max(Some(Instant::now() + duration));
    }

    /// The rest of a [`delay`](Self::delay).
    pub(super) fn delayed_for(&self) -> Option<Duration> {
        let rest = (*self.delayed_until.lock())?.saturating_duration_since(Instant::now());
        (!rest.is_zero()).then_some(rest)
    }

    /// Ends early when the outlet is closed.
    pub(super) async fn sleep(&self, duration: Duration) {
        let _ = tokio::time::timeout(duration, self.closed.cancelled()).await;
    }
}

/// Keeps `current` equal to the control group's sinks.
pub(super) async fn follow(handle: &Sinks, current: watch::Sender<Arc<Outlets>>) {
    let mut applied = handle.control.applied();
    loop {
        let known = Arc::clone(&current.borrow());
        let changed = handle.control.state(|state| {
            let is_newer = state.sinks().revision > known.sinks.revision;
            is_newer.then(|| (state.sinks().clone(), Some(state.version())))
        });
        if let Some((sinks, format)) = changed {
            handle.skips.follow(&sinks.sinks);
            let mut running = Vec::new();
            for sink in sinks.sinks.iter().filter(|it| it.pause.is_none()) {
                // A new data format may change how a sender evaluates its template.
                let mut same = known.running.iter().filter(|_| known.format == format);
                let same = same.find(|it| it.sink.revision == sink.revision);
                running.push(match same {
                    Some(same) => Arc::clone(same),
                    None => {
                        let origin = Origin {
                            is_strict: format >= Some(Version::DEAD_LETTERS),
                            ..handle.origin(&sink.name)
                        };
                        Arc::new(Outlet::open(sink.clone(), origin).await)
                    }
                });
            }
            for old in &known.running {
                if !running.iter().any(|it| Arc::ptr_eq(it, old)) {
                    old.closed.cancel();
                }
            }
            current.send_replace(Arc::new(Outlets {
                sinks,
                format,
                running,
            }));
        }
        drop(known);
        tokio::time::sleep(LOOK_PAUSE).await;
        if applied.changed().await.is_err() {
            return;
        }
    }
}
