//! The task that counts what connections hold, and closes some when memory is full.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use magpie_session::Eviction;
use tokio::time::{Instant, sleep, timeout};

use super::census::{self, CONNECTION_BYTES, Holder, Summary};
use super::lasting::Lasting;
use super::pressure::URGENT_PERCENT;
use super::{Action, Level, Memory, Meter};
use crate::handle::Handle;
use crate::limits::slots::Slots;
use crate::mailbox::Wakes;
use crate::registry::Registry;

/// A connection with less has no backlog.
const BACKLOG_BYTES_MIN: u64 = 16 << 10;
/// A connection without a backlog is worth closing if its subscriptions take this much.
const LASTING_BYTES_MIN: u64 = 256 << 10;
/// A backlog is stalled after this long without progress.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// Connections are closed until the use is expected to fall to this percentage.
const TARGET_PERCENT: u64 = 83;
/// The time for closed connections to free their memory, and the least between two censuses.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const LOG_EVERY: Duration = Duration::from_secs(10);
const ASK_SOCKETS_EVERY: Duration = Duration::from_secs(1);

/// Runs until it is dropped. Without a limit, it returns at once. It passes the [lasting](Lasting) memory to `note_lasting`.
pub(crate) async fn run(
    memory: Memory,
    registry: Arc<Registry>,
    slots: Arc<Slots>,
    note_lasting: impl Fn(u64),
) {
    let Some(meter) = &memory.0 else {
        return;
    };
    let mut levels = meter.level.subscribe();
    let mut progress = Progress::new();
    let mut lasting = Lasting::default();
    let (mut log_at, mut ask_at) = (Instant::now(), Instant::now());
    loop {
        let (began, pressure) = (Instant::now(), meter.pressure());
        if pressure.limits_sockets && began >= ask_at {
            // Only a connection's task can look into its socket.
            registry.visit(|handle, wakes| handle.mailbox.wake_among(wakes));
            ask_at = began + ASK_SOCKETS_EVERY.max(began.elapsed() * 100);
        }
        let mut census = Census::take(&registry, &mut progress, pressure.is_short(), began);
        census.summary.connection_bytes += slots.connections() as u64 * CONNECTION_BYTES;
        *meter.summary.lock() = std::mem::take(&mut census.summary);
        let used_bytes = meter.sample().used_bytes;
        if let Some(usage) = memory.usage() {
            note_lasting(lasting.bytes(&usage, began));
        }
        memory.note(Action::Close, census.close(meter, used_bytes));
        if began >= log_at && meter.actions.log() {
            log_at = began + LOG_EVERY;
        }
        // The factors bound the CPU time that a node with very many clients spends here.
        let (every_ms, factor) = match meter.pressure().level {
            Level::Ample => (5000, 500),
            Level::Tight => (200, 50),
            Level::Low => (100, 20),
            Level::Full | Level::Critical => (0, 0),
        };
        let took = began.elapsed();
        sleep(PAUSE_MIN.max(took * 4)).await;
        let pause = Duration::from_millis(every_ms).max(took * factor);
        // A rise of the level ends the pause.
        let _ = timeout(pause, levels.changed()).await;
    }
}

/// For each connection with a backlog, a number that changes with its progress, and since when.
type Progress = HashMap<u64, (u64, Instant)>;

#[derive(Default)]
struct Census {
    summary: Summary,
    holders: Vec<Holder>,
    /// The connections of `holders`.
    handles: Vec<Arc<Handle>>,
    /// The memory of the connections that are closing already.
    closing_bytes: u64,
}

impl Census {
    /// Lists the holders only if memory `is_short`.
    fn take(registry: &Registry, progress: &mut Progress, is_short: bool, now: Instant) -> Self {
        let before = std::mem::take(progress);
        let mut census = Self::default();
        registry.visit(|handle, _| {
            let (in_task, lasting) = handle.footprint();
            let backlog = in_task + handle.mailbox.held().bytes as u64;
            let has_backlog = backlog >= BACKLOG_BYTES_MIN;
            census.summary.holders += u64::from(has_backlog);
            census.summary.backlog_bytes += backlog;
            census.summary.connection_bytes += lasting;
            if !is_short {
                return;
            }
            let identity = handle.identity();
            let user = identity
                .as_ref()
                .and_then(|it| it.subject.username.as_ref());
            let majority = &mut census.summary.majority;
            majority.add(user, CONNECTION_BYTES + lasting);
            if !has_backlog && lasting < LASTING_BYTES_MIN {
                return;
            }
            if handle.mailbox.is_evicted() {
                census.closing_bytes += backlog + lasting;
                return;
            }
            let traffic = &handle.traffic;
            let moved = traffic.sent_bytes.load(Relaxed) + traffic.received_bytes.load(Relaxed);
            let mark = moved ^ in_task.rotate_left(32);
            let unchanged = before.get(&handle.number).filter(|it| it.0 == mark);
            let since = unchanged.map_or(now, |it| it.1);
            if has_backlog {
                progress.insert(handle.number, (mark, since));
            }
            census.handles.push(Arc::clone(handle));
            census.holders.push(Holder {
                user: user.cloned(),
                bytes: backlog + lasting,
                is_stalled: has_backlog && now - since >= STALLED_AFTER,
            });
        });
        census
    }

    /// Closes connections if memory is full, and returns their number.
    fn close(self, meter: &Meter, used_bytes: u64) -> u64 {
        if used_bytes < Level::Full.begins_at(meter.limit_bytes) {
            return 0;
        }
        let percent = meter.limit_bytes / 100;
        let excess = (used_bytes - TARGET_PERCENT * percent).saturating_sub(self.closing_bytes);
        // If the state alone fills the memory, connections still get enough to deliver its queues.
        let held: u64 = self.holders.iter().map(|it| it.bytes).sum();
        let wanted = excess.min(held.saturating_sub(2 * percent));
        let is_urgent = used_bytes >= URGENT_PERCENT * percent;
        let chosen = census::choose(&self.holders, wanted, is_urgent);
        let mut wakes = Wakes::default();
        for at in &chosen {
            let mailbox = &self.handles[*at].mailbox;
            mailbox.evict_among(&mut wakes, Eviction::MemoryShort);
        }
        chosen.len() as u64
    }
}
