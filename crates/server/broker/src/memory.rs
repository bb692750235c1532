//! The budget for transient memory: what connections, their queues and HTTP requests may take (ADR 66).
//!
//! No allocation is counted. A thread samples the memory in use, and turns it into a [`Pressure`],
//! which the hot path reads from one atomic. `governor` finds the connections that hold memory, and
//! closes some if that is needed. Replicated state has its own ceiling, which is not here.

mod actions;
mod census;
pub(crate) mod governor;
mod lasting;
mod pressure;

use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use magpie_codec::Text;
use magpie_task::Throttle;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tracing::warn;

pub use actions::Action;
use actions::Actions;
pub(crate) use census::CONNECTION_BYTES;
use census::Summary;
pub(crate) use pressure::{Level, Pressure};

/// The interval between samples near the limit.
const SAMPLE_EVERY: Duration = Duration::from_millis(20);
/// Far from the limit, the interval is the time in which the free memory could fill, at most this.
const SAMPLE_EVERY_MAX: Duration = Duration::from_secs(1);
const FILLED_BYTES_PER_MS: u64 = 16 << 20;
const WARN_EVERY: Duration = Duration::from_secs(60);

/// This much is free for each read from the partitions that runs at a time.
const BYTES_PER_READ: u64 = 16 << 20;
const READS_MIN: u64 = 2;
/// A slower read gives up its turn, because it probably waits for another node.
const READ_TURN_MAX: Duration = Duration::from_millis(250);

/// All paused publishers and reads together still get this rate, so that none waits for ever.
const ALLOWED_BYTES_PER_S: i64 = 4 << 20;

/// The memory in use at one moment, without the page cache.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    /// All of it.
    pub used_bytes: u64,
    /// The part in socket buffers and other structures of the kernel.
    pub kernel_bytes: u64,
}

/// A node's memory use against its limit, with the transient parts. The parts are estimates, and a
/// message that several clients wait for counts for each.
#[derive(Debug, Clone, Copy)]
pub struct MemoryUsage {
    /// The limit.
    pub limit_bytes: u64,
    /// The latest sample.
    pub sample: Sample,
    /// Connections with their subscriptions.
    pub connection_bytes: u64,
    /// Messages on their way from and to clients.
    pub backlog_bytes: u64,
    /// The reservations of HTTP requests and responses.
    pub reserved_bytes: u64,
}

/// The budget of one node. Cheap to clone. The default has no limit, and never restricts anything.
#[derive(Clone, Default)]
pub struct Memory(Option<Arc<Meter>>);

struct Meter {
    limit_bytes: u64,
    meter: Box<dyn Fn() -> Option<Sample> + Send + Sync>,
    /// The latest sample and its time. The lock also orders the updates of `pressure`.
    latest: Mutex<(Sample, Instant)>,
    /// See [`Pressure::pack`].
    pressure: AtomicU64,
    /// Wakes the governor.
    level: watch::Sender<Level>,
    /// The result of the governor's latest census.
    summary: Mutex<Summary>,
    /// The bytes that were [counted](Memory::count) since the latest sample.
    unsampled_bytes: AtomicU64,
    /// The bytes that may be counted before paused work has to wait again. It can be overdrawn.
    allowance: AtomicI64,
    reserved_bytes: AtomicU64,
    read_turns: Semaphore,
    /// Held by the only read that runs while reads are paused.
    paced_read: tokio::sync::Mutex<()>,
    actions: Actions,
}

/// Memory that is set aside for its holder, until it is dropped.
#[derive(Debug)]
pub struct Reservation {
    memory: Memory,
    bytes: u64,
}

impl Memory {
    /// Starts a thread that calls `meter`, until the last clone is dropped. It is no task, because
    /// memory grows fastest when the runtime is busy.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        limit_bytes: u64,
        meter: impl Fn() -> Option<Sample> + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let meter = Arc::new(Meter {
            limit_bytes,
            meter: Box::new(meter),
            latest: Mutex::new((Sample::default(), Instant::now())),
            pressure: AtomicU64::new(Pressure::NONE.pack()),
            level: watch::Sender::new(Level::Ample),
            summary: Mutex::default(),
            unsampled_bytes: AtomicU64::new(0),
            allowance: AtomicI64::new(0),
            reserved_bytes: AtomicU64::new(0),
            read_turns: Semaphore::new(read_turns(limit_bytes) as usize),
            paced_read: tokio::sync::Mutex::default(),
            actions: Actions::register(),
        });
        meter.sample();
        let sampled = Arc::downgrade(&meter);
        let thread = thread::Builder::new().name("memory".to_owned());
        thread.spawn(move || sample_on(&sampled))?;
        Ok(Self(Some(meter)))
    }

    /// `None` without a limit.
    pub fn usage(&self) -> Option<MemoryUsage> {
        let meter = self.0.as_ref()?;
        let sample = meter.latest.lock().0;
        let summary = meter.summary.lock();
        Some(MemoryUsage {
            limit_bytes: meter.limit_bytes,
            sample,
            connection_bytes: summary.connection_bytes,
            backlog_bytes: summary.backlog_bytes,
            reserved_bytes: meter.reserved_bytes.load(Relaxed),
        })
    }

    #[inline]
    pub(crate) fn pressure(&self) -> Pressure {
        match &self.0 {
            Some(meter) => meter.pressure(),
            None => Pressure::NONE,
        }
    }

    /// The most that one connection's unacknowledged deliveries may take. It also has a bound while
    /// memory is ample, because a resumed session reads them all at once.
    #[inline]
    pub(crate) fn inflight_bytes_max(&self, pressure: Pressure) -> usize {
        let limit = self.0.as_ref().map_or(u64::MAX, |it| it.limit_bytes);
        pressure.connection_bytes_max().min((limit / 16) as usize)
    }

    /// Sets memory aside, if that much is free beside the other reservations. A little always is.
    #[must_use]
    pub fn reserve(&self, bytes: u64) -> Option<Reservation> {
        if let Some(meter) = &self.0 {
            let capacity = meter.reservable_bytes();
            let add = |reserved: u64| reserved.checked_add(bytes).filter(|it| *it <= capacity);
            (meter.reserved_bytes.fetch_update(Relaxed, Relaxed, add)).ok()?;
        }
        let memory = self.clone();
        Some(Reservation { memory, bytes })
    }

    /// Whether reservations take over half of what is available to them.
    pub fn is_contended(&self) -> bool {
        let meter = self.0.as_ref();
        meter.is_some_and(|it| it.reserved_bytes.load(Relaxed) > it.reservable_bytes() / 2)
    }

    /// Runs a read of stored messages in its turn. A read cannot be stopped once it has begun, so
    /// their number is bounded at every level. `bytes_of` gives the size of its result.
    pub async fn read<T>(
        &self,
        read: impl Future<Output = T>,
        bytes_of: impl FnOnce(&T) -> usize,
    ) -> T {
        self.read_paced(Level::Critical, read, bytes_of).await
    }

    /// As [`read`](Self::read). From the level `paced_from`, it waits for the rate of paused work.
    pub(crate) async fn read_paced<T>(
        &self,
        paced_from: Level,
        read: impl Future<Output = T>,
        bytes_of: impl FnOnce(&T) -> usize,
    ) -> T {
        let Some(meter) = &self.0 else {
            return read.await;
        };
        let mut read = pin!(read);
        let in_turn = {
            // The semaphore is never closed.
            let _turn = meter.read_turns.acquire_many(meter.turns_per_read()).await;
            let _alone = self.await_allowance(meter, paced_from).await;
            tokio::time::timeout(READ_TURN_MAX, &mut read).await
        };
        let result = match in_turn {
            Ok(result) => result,
            Err(_) => read.await,
        };
        self.count(bytes_of(&result));
        result
    }

    async fn await_allowance<'a>(
        &self,
        meter: &'a Meter,
        paced_from: Level,
    ) -> Option<tokio::sync::MutexGuard<'a, ()>> {
        if meter.pressure().level < paced_from {
            return None;
        }
        let alone = meter.paced_read.lock().await;
        while meter.pressure().level >= paced_from && !self.has_allowance() {
            tokio::time::sleep(SAMPLE_EVERY).await;
        }
        Some(alone)
    }

    /// Records that a large amount was read into memory. A burst thus causes its own samples, and
    /// cannot outrun the thread.
    pub(crate) fn count(&self, bytes: usize) {
        let Some(meter) = &self.0 else {
            return;
        };
        if meter.pressure().level >= Level::Low {
            self.spend_allowance(bytes);
        }
        let unsampled = meter.unsampled_bytes.fetch_add(bytes as u64, Relaxed);
        if unsampled > meter.limit_bytes / 128 && !meter.latest.is_locked() {
            meter.sample();
        }
    }

    /// Deducts a step of paused work that [`count`](Self::count) does not deduct.
    pub(crate) fn spend_allowance(&self, bytes: usize) {
        if let Some(meter) = &self.0 {
            meter.allowance.fetch_sub(bytes as i64, Relaxed);
        }
    }

    /// Whether paused work may take another step. The caller [counts](Self::count) it.
    pub(crate) fn has_allowance(&self) -> bool {
        let meter = self.0.as_ref();
        meter.is_none_or(|it| it.allowance.load(Relaxed) > 0)
    }

    /// Whether to refuse all new connections. A node whose state alone fills its memory still
    /// accepts some, because clients must be able to delete data and to receive their queues.
    pub(crate) fn refuses_connections(&self, connections: usize) -> bool {
        self.0.as_ref().is_some_and(|meter| {
            meter.pressure().level == Level::Critical
                && connections as u64 * CONNECTION_BYTES > meter.limit_bytes / 32
        })
    }

    /// Whether to refuse a new connection of this user, because its connections fill the memory.
    /// All clients without a user name count as one user.
    pub(crate) fn refuses_user(&self, user: Option<&Text>) -> bool {
        self.0.as_ref().is_some_and(|meter| {
            if meter.pressure().level < Level::Low {
                return false;
            }
            let majority = &meter.summary.lock().majority;
            majority.user.as_ref() == user && majority.surplus_bytes > meter.limit_bytes / 8
        })
    }

    /// An equal part of the free memory for each of `count` holders.
    pub(crate) fn part_of_free(&self, count: usize) -> u64 {
        let meter = self.0.as_ref();
        meter.map_or(u64::MAX, |it| it.free_bytes() / count.max(1) as u64)
    }

    /// Counts what was done for lack of memory. The governor logs it.
    pub fn note(&self, action: Action, count: u64) {
        if let Some(meter) = self.0.as_ref().filter(|_| count > 0) {
            meter.actions.note(action, count);
        }
    }
}

impl Meter {
    #[inline]
    fn pressure(&self) -> Pressure {
        Pressure::unpack(self.pressure.load(Relaxed))
    }

    fn free_bytes(&self) -> u64 {
        let used = self.latest.lock().0.used_bytes;
        Level::Full.begins_at(self.limit_bytes).saturating_sub(used)
    }

    /// The less memory is free, the more of the turns one read takes.
    fn turns_per_read(&self) -> u32 {
        let reads = (self.free_bytes() / BYTES_PER_READ).max(READS_MIN);
        (read_turns(self.limit_bytes) / reads).max(1) as u32
    }

    fn reservable_bytes(&self) -> u64 {
        self.free_bytes().max(self.limit_bytes / 64)
    }

    /// Measures the memory, and updates the pressure. If the meter fails, the last sample stays.
    fn sample(&self) -> Sample {
        let mut latest = self.latest.lock();
        let now = Instant::now();
        self.unsampled_bytes.store(0, Relaxed);
        let sample = (self.meter)().unwrap_or(latest.0);
        let (_, before) = std::mem::replace(&mut *latest, (sample, now));
        let earned = ((now - before).as_secs_f64() * ALLOWED_BYTES_PER_S as f64) as i64;
        // Debts from a lower level must not pause for long.
        let bound = ALLOWED_BYTES_PER_S / 2;
        let refill = |it: i64| Some(it.saturating_add(earned).clamp(-bound, bound));
        let _ = self.allowance.fetch_update(Relaxed, Relaxed, refill);
        let pressure = Pressure::new(sample, self.limit_bytes, self.summary.lock().holders);
        self.pressure.store(pressure.pack(), Relaxed);
        let set = |level: &mut Level| std::mem::replace(level, pressure.level) < pressure.level;
        self.level.send_if_modified(set);
        sample
    }
}

fn read_turns(limit_bytes: u64) -> u64 {
    (limit_bytes / BYTES_PER_READ).clamp(4, 1 << 20)
}

/// It also warns, because the governor does not run yet while a node loads its state.
fn sample_on(meter: &Weak<Meter>) {
    let warnings = Throttle::new(WARN_EVERY);
    while let Some(meter) = meter.upgrade() {
        let used = meter.sample().used_bytes;
        if meter.pressure().level >= Level::Low && warnings.admits() {
            warn!(
                used_mib = used >> 20,
                limit_mib = meter.limit_bytes >> 20,
                "the node is near its memory limit; if its data alone needs more, raise the limit, or the system kills the node"
            );
        }
        let tight = Level::Tight.begins_at(meter.limit_bytes);
        drop(meter);
        let fills_in = Duration::from_millis(tight.saturating_sub(used) / FILLED_BYTES_PER_MS);
        thread::sleep(fills_in.clamp(SAMPLE_EVERY, SAMPLE_EVERY_MAX));
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(meter) = &self.memory.0 {
            meter.reserved_bytes.fetch_sub(self.bytes, Relaxed);
        }
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Memory").field(&self.pressure()).finish()
    }
}
