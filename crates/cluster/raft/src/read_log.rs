//! Reads applied commands back from the log, for the tails that deliver messages to subscribers.
//!
//! Only entries that this replica has applied from its own log are returned, so a reader never sees an uncommitted one.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::entry;
use super::log_store::LogStore;

/// The result of [`RaftGroup::read_log`](crate::RaftGroup::read_log).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRange {
    /// The first index that can be read, even if the log is empty. If it is above the requested start, the entries before it were purged or
    /// skipped by a snapshot.
    pub first: u64,
    /// The commands with their indexes, in order. Blank and membership entries are omitted, so the indexes may have gaps.
    pub commands: Vec<(u64, Bytes)>,
    /// The index at which to continue. Every requested command from `first` up to this index, exclusive, is in `commands`.
    pub next: u64,
}

/// Reads `range` up to `applied`, and avoids the indexes that snapshots have skipped. Entries that the log still has at those indexes were
/// not applied, and may never have been committed.
pub(super) async fn read(
    store: &LogStore,
    range: Range<u64>,
    applied: u64,
    snapshot_gap: Range<u64>,
    bytes_max: usize,
) -> io::Result<LogRange> {
    let mut end = range.end.min(applied + 1);
    let mut first = store.range().start;
    if snapshot_gap.contains(&range.start.max(first)) {
        first = snapshot_gap.end;
    } else if !snapshot_gap.is_empty() && range.start.max(first) < snapshot_gap.start {
        end = end.min(snapshot_gap.start);
    }
    let start = range.start.max(first).min(end);
    let entries = store.read(start..end, bytes_max).await?;
    // The log may have been purged during the read. Report its new start, so that the caller notices the gap.
    let first = store.range().start.max(first);
    let next = entries.last().map_or(start, |last| last.index + 1);
    let commands = entries
        .into_iter()
        .filter(|entry| entry::is_command(entry.term))
        .map(|entry| (entry.index, entry.payload))
        .collect();
    Ok(LogRange {
        first,
        commands,
        next,
    })
}
