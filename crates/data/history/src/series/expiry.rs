//! Removes expired entries without rewriting large runs again and again.
//!
//! A run is rewritten whenever a batch of erasures finds an expired entry in it. If it holds ten days of messages with one expiry interval, that
//! would happen in every batch for ten days. So such a run is divided, and runs are merged only while their next rewrite is far away. Each
//! expiry interval in use then costs an entry about as many writes as its merges did.

use std::ops::ControlFlow;
use std::sync::Arc;

use magpie_failpoint::Size;

use super::Series;
use crate::cursor::{Cursor, merge};
use crate::filter::UNFILTERED;
use crate::run::{RUN, Run};
use crate::{Error, Selection, Span, Summary, View};

/// The number of runs into which one is divided.
const PARTS: usize = 8;
/// A run up to this size is cheap to rewrite.
const CHEAP_BYTES: Size<u64> =
    Size::new(if cfg!(test) { 0 } else { 256 << 10 }, "history file", 300);

/// When runs are rewritten. All times are in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rewrites {
    /// The Unix time.
    pub now_ms: u64,
    /// The interval at which expired entries are removed.
    pub expire_every_ms: u64,
    /// The interval at which erased entries are removed.
    pub erase_every_ms: u64,
    /// Users may delete entries up to this age.
    pub deletable_ms: u64,
    /// A span may end only at a position that has these bits set.
    pub end_mask: u64,
}

impl Rewrites {
    /// Whether a merge with this result would be rewritten too often for its size.
    pub(super) fn forbid(&self, merged: &Summary) -> bool {
        let period_ms = merged.latest_ms.saturating_sub(merged.earliest_ms);
        let until_expiry_ms = merged
            .expires_ms
            .unwrap_or(u64::MAX)
            .saturating_sub(self.now_ms);
        // Most deletes are of recent messages.
        let age_ms = self.now_ms.saturating_sub(merged.latest_ms);
        merged.bytes > CHEAP_BYTES.get()
            && (period_ms > until_expiry_ms.max(self.expire_every_ms)
                || (age_ms < self.deletable_ms && period_ms > age_ms.max(self.erase_every_ms)))
    }

    pub(super) fn divide(&self, run: &Summary) -> bool {
        run.bytes > CHEAP_BYTES.get()
            && run.latest_ms.saturating_sub(run.earliest_ms) > self.expire_every_ms
    }
}

impl Series {
    /// No entry in the files expires before this time. A file from before data format 5 counts as 0 until an erasure has read it.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        let contents = self.contents.lock();
        let filled = contents
            .view
            .files
            .runs
            .iter()
            .filter(|run| run.summary.messages > 0);
        filled.map(|run| run.expires_ms().unwrap_or(0)).min()
    }

    /// The earliest expiry in a run. Reads all of it if it is from before data format 5, once after each start.
    pub(super) fn expiry_of_run(&self, run: &Run) -> Result<u64, Error> {
        let (None, Some(expiry_of)) = (run.expires_ms(), self.expiry_of.get()) else {
            return Ok(run.expires_ms().unwrap_or(u64::MAX));
        };
        let mut earliest_ms = u64::MAX;
        merge::<()>(
            vec![Cursor::of_run(run, Selection::of(Span::ALL), &UNFILTERED)?],
            |found| {
                earliest_ms = found
                    .entry()
                    .and_then(|it| expiry_of(&it))
                    .map_or(earliest_ms, |it| it.min(earliest_ms));
                ControlFlow::Continue(())
            },
        )?;
        Ok(*run.scanned_expiry_ms.get_or_init(|| earliest_ms))
    }

    /// Replaces a run by several. Until it is deleted, a restart takes them for leftovers, because it covers them.
    pub(super) fn divide(&self, run: &Run, view: &View, end_mask: u64) -> Result<(), Error> {
        let Span { mut above, upto } = run.summary.span;
        let ends = Vec::from_iter(run.cuts(PARTS, end_mask)?.into_iter().chain([upto]));
        let writers = ends.iter().map(|upto| {
            self.writer(Span {
                above: std::mem::replace(&mut above, *upto),
                upto: *upto,
            })
        });
        let mut writers = writers.collect::<Result<Vec<_>, _>>()?;
        let visible = Selection::of(Span {
            above: view.floor,
            ..Span::ALL
        });
        self.copy(vec![Cursor::of_run(run, visible, &view.filter)?], |entry| {
            let part = ends[..ends.len() - 1].partition_point(|end| *end < entry.position);
            writers[part].push(entry)
        })?;
        let mut parts = Vec::new();
        for writer in writers {
            match self.make_durable(writer, RUN) {
                Ok(part) => parts.push(Arc::new(part)),
                // No later erasure would find a file that is not listed.
                Err(error) => return parts.iter().try_for_each(|it| it.delete()).and(Err(error)),
            }
        }
        self.replace(parts, None)
    }
}
