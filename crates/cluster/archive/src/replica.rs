//! Copies the messages that history rules and sinks match from a replica's log into its [history files](magpie_history).
//!
//! Each replica does so on its own, in the background and whenever a reader needs the newest messages. The log is the journal: it is not
//! purged beyond the last flush, so a restart reads the rest again. What the log no longer has becomes a hole, which
//! `history::repair` fills from another replica.

pub(crate) mod erasure;
mod fill;
pub(crate) mod filter;
mod rule_start;
pub(crate) mod serve;
pub(crate) mod sink_notes;
pub mod traces;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use magpie_codec::QoS;
use magpie_control::Hole;
use magpie_failpoint::Size;
use magpie_history::{Entry, Error, Series, Span, Store, StoreFiles};
use magpie_partitions::groups::Groups;
use magpie_partitions::replica_task::Partition;
use magpie_raft::{LogRange, RawAccess};
use magpie_state::partition::{
    HistoryExtent, PartitionCommand, PartitionState, Periods, SeriesSpec, Skip, archivable,
};
use magpie_state::{Archived, HistoryRule, PartitionId, Position, Version};
use magpie_task::Backoff;
use tokio::sync::Semaphore;

use self::filter::ErasureFilter;
use self::sink_notes::SinkNotes;

const LOG: &str = "magpie_cluster::partitions::archive";

/// A copy of history leaves this much free space, so that the log keeps accepting messages.
pub(crate) const FREE_BYTES_MIN: u64 = 256 << 20;
/// Bytes of the log that are read at once.
const READ_BYTES: Size<usize> = Size::new(1 << 20, "log read", 300);
/// Entries that are applied within this time are archived together.
const LINGER: Duration = Duration::from_millis(200);
/// The memory for unflushed messages on one node, shared by its partitions.
const BUFFER_BYTES: Size<usize> = Size::new(32 << 20, "history file", 500);
/// The least share of one partition.
const BUFFER_BYTES_MIN: Size<usize> = Size::new(512 << 10, "history file", 200);

/// The history of one replica.
pub struct Archive {
    /// The replica whose log is copied.
    pub group: Partition,
    /// The archive copies the log as it is, because `store` filters all reads and writes of its files.
    access: RawAccess,
    /// Its history files.
    pub store: Arc<Store>,
    /// By the id of the sink.
    pub(crate) sink_notes: parking_lot::Mutex<BTreeMap<u64, SinkNotes>>,
    /// Held while appending or flushing. A guard moves into the blocking task, so that a cancelled caller does not release it early.
    following: Arc<tokio::sync::Mutex<()>>,
    /// By the id of a new rule: the latest time of a matching message that precedes it in the log.
    missed_ms: tokio::sync::Mutex<BTreeMap<u64, u64>>,
    /// Held while a page from a backup is written.
    filling: Arc<tokio::sync::Mutex<fill::Filling>>,
    /// False if an operator has accepted holes: by an order, an empty directory or a restore.
    expects_files: AtomicBool,
}

/// A history rule as it applies to this replica.
pub struct RuleSeries {
    /// The partition's copy of the rule.
    pub rule: HistoryRule,
    /// The replicated floor and gaps of its history.
    pub extent: HistoryExtent,
    /// The parts of the log in which it has stored QoS 0 messages.
    pub qos0: Periods,
    /// The files that hold its messages.
    pub series: Arc<Series>,
}

/// The series of a history rule, or the backlog of a sink.
pub struct AnySeries {
    /// The id of the series, and the filters that select its messages.
    pub spec: SeriesSpec,
    /// The files that hold them.
    pub series: Arc<Series>,
}

/// An entry of the log, with the ordinals of the records that readers skip.
type Applied = (u64, Bytes, Vec<u32>);

impl Archive {
    /// Starts archiving, until the replica stops.
    pub(crate) fn start(group: Partition, access: RawAccess, files: StoreFiles) -> Arc<Self> {
        let is_awaited = group.with_state(|state| state.history().awaited().is_some());
        let expects_files = AtomicBool::new(!is_awaited && !files.is_empty());
        let replica = group.clone();
        let store = files.filtered_by(move || {
            let filter = replica.with_state(ErasureFilter::pending);
            move |entry| filter.judge(entry)
        });
        let archive = Arc::new(Self {
            group,
            access,
            store: Arc::new(store),
            sink_notes: parking_lot::Mutex::default(),
            following: Arc::default(),
            missed_ms: tokio::sync::Mutex::default(),
            filling: Arc::default(),
            expects_files,
        });
        magpie_task::spawn(Arc::clone(&archive).run());
        archive
    }

    /// The archive of a partition, if the local replica is [current](Groups::current).
    pub fn of(groups: &Groups, partition: PartitionId) -> Option<Arc<Self>> {
        let archive = groups.extension(partition)?.downcast();
        Some(archive.expect("the extension of every replica is its archive"))
    }

    /// Whether this replica lacks a part of any series, apart from awaited history.
    pub fn has_holes(&self) -> bool {
        self.holes().iter().any(|it| !it.is_awaited)
    }

    /// The ranges that this replica lacks, with the awaited ones last. They include what a snapshot
    /// has just removed from the log, before the series have noticed it.
    pub(crate) fn holes(&self) -> Vec<Hole> {
        let awaited = self.awaited();
        let purged = Position::end_of(self.group.log_range().start.saturating_sub(1)).0;
        let mut holes = Vec::new();
        for AnySeries { spec, series } in self.all() {
            let view = series.view();
            let floor = Position::end_of(spec.floor).0;
            let skipped = Span {
                above: view.span().upto,
                upto: purged,
            };
            for (above, upto, is_awaited) in [
                (floor.max(awaited), u64::MAX, false),
                (floor, awaited, true),
            ] {
                let expected = Span { above, upto };
                let spans = view.holes(expected).into_iter();
                holes.extend(spans.chain(skipped.intersect(expected)).map(|span| Hole {
                    series: spec.id,
                    span,
                    is_awaited,
                }));
            }
        }
        holes.sort_by_key(|it| it.is_awaited);
        holes
    }

    /// Whether this is the only replica and has a hole. Then a file may have been missing at the
    /// start, which the next start can find again.
    pub(crate) fn lacks_files(&self) -> bool {
        self.expects_files.load(Ordering::Relaxed)
            && self.group.members().all().count() == 1
            && self.has_holes()
    }

    /// Declares the files lost that are missing now. Returns whether there are any.
    pub(crate) fn give_up_files(&self) -> bool {
        let mut has_any = self.lacks_files();
        self.expects_files.store(false, Ordering::Relaxed);
        for it in self.all() {
            has_any |= it.series.give_up_absent();
        }
        has_any
    }

    /// The position up to which history is still to be restored from a backup; 0 if none is.
    pub fn awaited(&self) -> u64 {
        self.group
            .with_state(|state| state.history().awaited().map_or(0, |it| it.upto.0))
    }

    /// The rules that are in force, each with its series.
    pub fn rules(&self) -> Vec<RuleSeries> {
        self.group.with_state(|state| {
            let history = state.history();
            let with_series = |(rule, extent): (&HistoryRule, &HistoryExtent)| RuleSeries {
                rule: rule.clone(),
                extent: extent.clone(),
                qos0: history.qos0_of(rule),
                series: self.store.series(rule.id),
            };
            history.rules().map(with_series).collect()
        })
    }

    /// The series of all history rules and sinks that are in force.
    pub fn all(&self) -> Vec<AnySeries> {
        let with_series = |spec: SeriesSpec| AnySeries {
            series: self.store.series(spec.id),
            spec,
        };
        self.group
            .with_state(|state| state.series().into_iter().map(with_series).collect())
    }

    async fn run(self: Arc<Self>) {
        let mut applied = self.group.watch_applied();
        let mut has_failed = false;
        loop {
            let upto = *applied.borrow_and_update();
            let failure = self
                .follow(upto)
                .await
                .err()
                .filter(|_| !self.group.is_stopped());
            if let (Some(error), false) = (&failure, has_failed) {
                tracing::error!(target: LOG, group = %self.group.group(), %error, "cannot write history; the log keeps the messages until it can");
            }
            has_failed = failure.is_some();
            if has_failed {
                magpie_metrics::HISTORY_WRITE_ERRORS_TOTAL.increment(1);
            }
            let more = async {
                if !has_failed {
                    // Fails only if the replica has stopped.
                    let _ = applied.changed().await;
                }
                magpie_task::tick(LINGER).await;
            };
            tokio::select! {
                biased;
                () = self.group.stopped() => return self.store.close(),
                () = more => {}
            }
        }
    }

    /// Archives the log up to an index that is applied.
    pub async fn follow(&self, upto: u64) -> Result<(), Error> {
        loop {
            let guard = Arc::clone(&self.following).lock_owned().await;
            let guard = self.discard_if_stale(guard).await?;
            if self.group.with_state(PartitionState::version) >= Version::HISTORY_FILE_SUMMARIES {
                self.store.use_fifth_format(expiry_of);
            }
            let rules = self.all();
            for AnySeries { spec, series } in &rules {
                series.raise_floor(Position::end_of(spec.floor).0);
            }
            let Some(buffered) = rules.iter().map(|it| it.series.buffered()).reduce(earliest)
            else {
                return Ok(());
            };
            let (flushed, archived) = (
                Position(buffered.above).index(),
                Position(buffered.upto).index(),
            );
            self.group.set_archived(flushed);
            let work: Box<dyn FnOnce() -> Result<(), Error> + Send> =
                if self.is_flush_due(&rules, flushed, archived) {
                    Box::new(move || rules.iter().try_for_each(|it| it.series.flush()))
                } else if archived >= upto {
                    return Ok(());
                } else {
                    self.read(rules, archived + 1, upto).await?
                };
            blocking(move || (work(), guard).0).await?;
        }
    }

    /// Whether the buffers are full, or keep the log from being purged.
    fn is_flush_due(&self, rules: &[AnySeries], flushed: u64, archived: u64) -> bool {
        let (trimmed, configured) = self
            .group
            .with_state(|state| (state.trimmed(), state.configured()));
        let partitions = configured.map_or(1, |(_, partitions)| usize::from(partitions));
        let bytes: usize = rules.iter().map(|it| it.series.buffered_bytes()).sum();
        (flushed < trimmed && trimmed <= archived)
            || bytes >= BUFFER_BYTES_MIN.get().max(BUFFER_BYTES.get() / partitions)
    }

    async fn read_log(&self, range: Range<u64>) -> Result<LogRange, Error> {
        let read = self
            .group
            .read_log(self.access, range, READ_BYTES.get())
            .await;
        read.map_err(|source| Error::Io {
            path: "log".into(),
            source,
        })
    }

    /// Reads the log from `next` on, and returns the work of archiving it.
    async fn read(
        &self,
        rules: Vec<AnySeries>,
        next: u64,
        upto: u64,
    ) -> Result<Box<dyn FnOnce() -> Result<(), Error> + Send>, Error> {
        if self.group.is_stopped() {
            return Err(Error::Closed);
        }
        let range = self.read_log(next..upto + 1).await?;
        let (first, entries) = self.group.with_state(|state| {
            let counted =
                range
                    .commands
                    .into_iter()
                    .filter_map(|(index, command)| match state.skip(index) {
                        Skip::Nothing => Some((index, command, Vec::new())),
                        Skip::Records(ordinals) => Some((index, command, ordinals.to_vec())),
                        Skip::Whole => None,
                    });
            // A replica that has missed an erasure may still have its messages in the log, and nothing names them any more.
            let forgotten = state.pending_erasures().progress().forgotten.index();
            let first = range.first.max(state.readable_from()).max(forgotten + 1);
            (first, Vec::from_iter(counted))
        });
        if first > next {
            let gone = Position::end_of(first - 1).0;
            return Ok(Box::new(move || {
                rules.iter().try_for_each(|it| it.series.skip_to(gone))
            }));
        }
        if range.next == next {
            Backoff::Prompt.pause().await;
        }
        Ok(Box::new(move || {
            append(&rules, &entries, Position::end_of(range.next - 1));
            Ok(())
        }))
    }
}

/// When an entry of history expires, in Unix milliseconds.
pub fn expiry_of(entry: &Entry<'_>) -> Option<u64> {
    archived_of(entry).expires_ms()
}

fn earliest(a: Span, b: Span) -> Span {
    Span {
        above: a.above.min(b.above),
        upto: a.upto.min(b.upto),
    }
}

/// Appends the messages of log entries to the series that take them.
fn append(rules: &[AnySeries], entries: &[Applied], upto: Position) {
    let mut matched = vec![Vec::new(); rules.len()];
    for (index, command, skipped) in entries {
        let Ok(PartitionCommand::Append(batch)) = PartitionCommand::decode(command) else {
            continue;
        };
        for message in archivable(command, &batch, Skip::Records(skipped)) {
            let record = &command[message.offset as usize..][..message.bytes as usize];
            let position = Position::at(*index, message.ordinal);
            for (AnySeries { spec, .. }, matched) in rules.iter().zip(&mut matched) {
                if spec.takes(*index, &message.topic, message.qos == QoS::AtMostOnce) {
                    matched.push((record, position));
                }
            }
        }
    }
    for (AnySeries { spec, series }, matched) in rules.iter().zip(matched) {
        let mut bodies = vec![Vec::new(); if spec.has_clients { matched.len() } else { 0 }];
        let mut bodies = bodies.iter_mut();
        let entries = matched.into_iter().filter_map(|(record, position)| {
            let archived = match bodies.next() {
                Some(body) => Archived::with_client(record, body),
                None => Archived::of_record(record),
            };
            Some(entry_of(archived?, position))
        });
        series.append(Vec::from_iter(entries), upto.0);
    }
}

/// A message of the log as history stores it.
pub const fn entry_of(archived: Archived<'_>, position: Position) -> Entry<'_> {
    Entry {
        topic: archived.topic,
        position: position.0,
        time_ms: archived.published_ms,
        sender: archived.sender,
        flags: archived.flags,
        body: archived.body,
    }
}

/// An entry of history as the parts of a message.
pub const fn archived_of<'a>(entry: &Entry<'a>) -> Archived<'a> {
    Archived {
        topic: entry.topic,
        published_ms: entry.time_ms,
        sender: entry.sender,
        flags: entry.flags,
        body: entry.body,
    }
}

/// Runs file operations on a blocking thread.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let done = magpie_task::spawn_blocking(work).await;
    // The task fails only when the runtime is shutting down.
    done.unwrap_or(Err(Error::Closed))
}

/// Runs file operations with a low priority, while no other rewrite or copy runs on this node.
pub(crate) async fn in_turn<T: Send + 'static>(
    turns: &Arc<Semaphore>,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    // The permit moves into the blocking task, so that a cancelled caller does not release it early.
    let permit = Arc::clone(turns).acquire_owned().await;
    let done = magpie_task::spawn_bulk(move || (work(), permit).0).await;
    done.unwrap_or(Err(Error::Closed))
}
