//! Removes erased entries from the files, one run at a time, so that merges and repairs can take turns with that.
//!
//! Every run that is written after [`Series::suspect_runs`] has the filter of those erasures. So a suspect that is gone needs no work.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::{Rewrites, Series};
use crate::cursor::{Cursor, merge};
use crate::directory::sender_key;
use crate::read::may_have;
use crate::run::Run;
use crate::{Error, Found, Selection, Span, View};

/// Where entries to erase may be.
#[derive(Clone, Debug, Default)]
pub struct Suspects<'a> {
    /// In these topics, each from this position on.
    pub messages: Vec<(&'a [u8], u64)>,
    /// Anywhere in these topics.
    pub topics: Vec<&'a [u8]>,
    /// Among the entries of these senders.
    pub senders: Vec<&'a [u8]>,
    /// `topics` and `senders` leave out the runs that have no entry from this time on.
    pub from_ms: u64,
    /// Among the entries that have expired by this time.
    pub expired_ms: Option<u64>,
}

/// A run that may have erased entries.
pub struct SuspectRun {
    run: Arc<Run>,
    evidence: Evidence,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// It has the hash of a sender. Only reading it shows whether it has erased entries.
    Sender,
    Erased,
    Expired,
}

impl Series {
    /// Finds the runs to pass to [`erase_in`](Self::erase_in), oldest first. Flush first, and let no earlier rewrite or fill continue.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn suspect_runs(&self, suspects: &Suspects<'_>) -> Result<Vec<SuspectRun>, Error> {
        let (view, mut found) = (self.view(), BTreeMap::new());
        let files = &view.files;
        if let Some(until_ms) = suspects.expired_ms {
            for (number, run) in files.runs.iter().enumerate() {
                found.extend(
                    (self.expiry_of_run(run)? <= until_ms).then_some((number, Evidence::Expired)),
                );
            }
        }
        let is_recent =
            |run: &Run| run.summary.messages > 0 && run.summary.latest_ms >= suspects.from_ms;
        let first_recent = files.runs.iter().find(|it| is_recent(it));
        let recent = Span {
            above: first_recent.map_or(u64::MAX, |it| it.summary.span.above),
            ..Span::ALL
        };
        let of_messages = suspects.messages.iter().map(|(topic, first)| {
            Selection::of_topic(
                topic,
                Span {
                    above: first.saturating_sub(1),
                    ..Span::ALL
                },
            )
        });
        let of_topics = suspects.topics.iter().map(|topic| Selection {
            from_ms: suspects.from_ms,
            ..Selection::of_topic(topic, recent)
        });
        for selection in of_messages.chain(of_topics) {
            for section in files.sections(selection.span) {
                for number in files.candidates(&section, selection.start().0)? {
                    let run = &files.runs[number];
                    if !found.contains_key(&number)
                        && may_have(run, &selection)?
                        && has_erased(run, selection, &view)?
                    {
                        found.insert(number, Evidence::Erased);
                    }
                }
            }
        }
        let hashes = Vec::from_iter(suspects.senders.iter().map(|it| crc32fast::hash(it)));
        for section in files.sections(recent) {
            let mut numbers = BTreeSet::new();
            for hash in &hashes {
                if numbers.len() < section.runs.len() {
                    numbers.extend(files.candidates(&section, &sender_key(*hash))?);
                }
            }
            for number in numbers.into_iter().filter(|it| is_recent(&files.runs[*it])) {
                let senders = files.runs[number].senders()?;
                if hashes.iter().any(|it| senders.binary_search(it).is_ok()) {
                    found.entry(number).or_insert(Evidence::Sender);
                }
            }
        }
        let suspect = |(number, evidence): (usize, _)| SuspectRun {
            run: Arc::clone(&files.runs[number]),
            evidence,
        };
        Ok(found.into_iter().map(suspect).collect())
    }

    /// Rewrites a run if it has erased entries. Returns the number of bytes that it has read.
    ///
    /// # Errors
    /// As [`merge`](Self::merge).
    pub fn erase_in(
        &self,
        SuspectRun { run, evidence }: SuspectRun,
        rewrites: Rewrites,
    ) -> Result<u64, Error> {
        let view = self.view();
        if !view.files.has(&run) {
            return Ok(0);
        }
        if evidence == Evidence::Expired && rewrites.divide(&run.summary) {
            self.divide(&run, &view, rewrites.end_mask)?;
        } else if evidence != Evidence::Sender || has_erased(&run, Selection::of(Span::ALL), &view)?
        {
            self.rewrite(std::slice::from_ref(&run), &view)?;
        }
        Ok(run.summary.bytes)
    }

    /// Follows the last [`erase_in`](Self::erase_in). When it succeeds, no file has a suspected entry that is erased, or its topic.
    ///
    /// # Errors
    /// [`Error::Incomplete`] while a damaged file awaits its replacement; otherwise as [`merge`](Self::merge).
    pub fn finish_erasure(&self) -> Result<(), Error> {
        self.collect_garbage()?;
        if !self.contents.lock().damaged.is_empty() {
            return Err(Error::Incomplete);
        }
        self.replace_outdated_directories()
    }
}

fn has_erased(run: &Run, selection: Selection<'_>, view: &View) -> Result<bool, Error> {
    let check = |found: &Found<'_>| {
        if found.needs_rewrite() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    let cursor = Cursor::of_run(run, selection, &view.filter)?;
    merge(vec![cursor], check).map(|erased| erased.is_some())
}
