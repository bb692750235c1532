//! A directory: a derived file that names the runs in which each topic and each sender has entries. See ADR 25.
//!
//! It has the format of a run, and the name `SERIES-ABOVE-UPTO.directory`. The position of each entry is the first of the run that it is about.
//!
//! ```text
//! topic                    body
//! (empty)                  the run's summary: upto bytes messages earliest_ms latest_ms expires_ms?     u64 each, little-endian
//! 0x00 and a CRC-32        empty; the run has a sender with this hash, which is big-endian
//! a topic                  empty; the run has this topic
//! ```
//! It describes spans of positions, and not files. So it stays true, if less exact, when runs are merged, divided or rewritten.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::cursor::{Cursor, merge};
use crate::filter::{Filter, UNFILTERED};
use crate::run::{Key, Run, RunWriter, TopicHash};
use crate::{BlockWriter, Entry, Error, Selection, Span, Summary};

/// The end of a directory's file name.
pub(crate) const DIRECTORY: &str = ".directory";
/// A look-up decodes a whole block, and these entries have about ten bytes.
const BLOCK_BYTES: usize = 2 << 10;
/// The entries of topics are ordered after this key.
const BEFORE_TOPICS: Key<'static> = (&[0, 0xff, 0xff, 0xff, 0xff], u64::MAX);

pub(crate) struct Directory {
    pub(crate) file: Run,
    /// The runs as they were when it was written. They fill its span.
    pub(crate) listed: Vec<Summary>,
}

/// The key under which a directory lists a sender, given its hash.
pub(crate) const fn sender_key(hash: u32) -> [u8; 5] {
    let [a, b, c, d] = hash.to_be_bytes();
    [0, a, b, c, d]
}

impl Directory {
    /// Reads the summaries. Returns `None` if the file is damaged.
    pub(crate) fn load(file: Run) -> Result<Option<Self>, Error> {
        let mut listed = Vec::new();
        let cursor = Cursor::of_run(&file, Selection::of_topic(&[], Span::ALL), &UNFILTERED);
        let read = cursor.and_then(|cursor| {
            merge(vec![cursor], |found| {
                let Some(summary) = found.entry().as_ref().and_then(decode_summary) else {
                    return ControlFlow::Break(());
                };
                listed.push(summary);
                ControlFlow::Continue(())
            })
        });
        let Span { above, upto } = file.summary.span;
        let follow = |end, it: &Summary| {
            (it.span.above == end && it.span.upto > end).then_some(it.span.upto)
        };
        match read {
            Ok(None) if listed.iter().try_fold(above, follow) == Some(upto) => {
                Ok(Some(Self { file, listed }))
            }
            Ok(_) | Err(Error::Damaged { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) const fn span(&self) -> Span {
        self.file.summary.span
    }

    /// The listed run that has a position.
    pub(crate) fn listed_at(&self, position: u64) -> Option<&Summary> {
        let at = self.listed.partition_point(|it| it.span.upto < position);
        self.listed.get(at).filter(|it| it.span.contains(position))
    }

    /// Whether it describes a run exactly as that is now.
    pub(crate) fn lists(&self, run: &Run) -> bool {
        self.listed_at(run.summary.span.upto) == Some(&run.summary)
    }

    /// The spans in which a topic or a [sender](sender_key) has entries, ascending.
    pub(crate) fn spans_of(&self, key: &[u8]) -> Result<Vec<Span>, Error> {
        let mut spans = Vec::new();
        if self.file.may_have_topic(TopicHash::of(key))? {
            let mut cursor =
                Cursor::of_run(&self.file, Selection::of_topic(key, Span::ALL), &UNFILTERED)?;
            while cursor.advance()? {
                spans.extend(self.listed_at(cursor.entry().position).map(|it| it.span));
            }
        }
        Ok(spans)
    }

    /// A cursor over the entries for the runs that may have selected entries. Each precedes those that it stands for.
    pub(crate) fn cursor<'a>(&'a self, selection: Selection<'a>) -> Result<Cursor<'a>, Error> {
        let before_run = |above: u64| {
            self.listed_at(above.saturating_add(1))
                .map_or(above, |it| it.span.above)
        };
        let after = selection
            .after
            .map(|(topic, position)| (topic, before_run(position)));
        let selection = Selection {
            topics: selection.topics,
            span: Span {
                above: before_run(selection.span.above),
                ..selection.span
            },
            from_ms: 0,
            runs_with_sender: None,
            after: after.max(Some(BEFORE_TOPICS)),
        };
        Cursor::of_run(&self.file, selection, &UNFILTERED)
    }

    /// Writes the directory of adjacent runs. It reads only those runs that none of the `earlier` directories lists as they are.
    pub(crate) fn write(
        writer: &mut RunWriter,
        runs: &[Arc<Run>],
        earlier: &[Arc<Self>],
        check_open: impl Fn() -> Result<(), Error>,
    ) -> Result<(), Error> {
        writer.limit_blocks(BLOCK_BYTES);
        for run in runs {
            writer.push(&Entry {
                body: &encode_summary(&run.summary),
                ..entry(&[], run)
            })?;
        }
        let (listed, unlisted): (Vec<_>, Vec<_>) = runs
            .iter()
            .partition(|run| earlier.iter().any(|it| it.lists(run)));
        let starts = Vec::from_iter(listed.iter().map(|it| it.summary.span.above + 1));
        let is_outdated: Filter = Arc::new(move |it| {
            (it.topic.is_empty() || starts.binary_search(&it.position).is_err()).into()
        });
        let (all, mut cursors) = (Selection::of(Span::ALL), Vec::new());
        for directory in earlier {
            cursors.push(Cursor::of_run(&directory.file, all, &is_outdated)?.skipping_erased());
        }
        for run in unlisted {
            let mut senders = BlockWriter::default();
            run.senders()?
                .into_iter()
                .for_each(|it| senders.push(&entry(&sender_key(it), run)));
            // Erased entries count too, because their erasure must find the run.
            cursors.extend([
                Cursor::of_block(senders.finish(), all, &UNFILTERED),
                Cursor::of_run(run, all, &UNFILTERED)?,
            ]);
        }
        let (mut last_topic, mut last_span) = (Vec::new(), Span::default());
        let failure = merge(cursors, |found| {
            if last_span.contains(found.position) && last_topic == found.topic {
                return ControlFlow::Continue(());
            }
            let run = runs.get(runs.partition_point(|it| it.summary.span.upto < found.position));
            let pushed = run.ok_or(Error::Malformed).and_then(|run| {
                found.topic.clone_into(&mut last_topic);
                last_span = run.summary.span;
                check_open()?;
                writer.push(&entry(found.topic, run))
            });
            pushed.map_or_else(ControlFlow::Break, ControlFlow::Continue)
        })?;
        failure.map_or(Ok(()), Err)
    }
}

const fn entry<'a>(key: &'a [u8], run: &Run) -> Entry<'a> {
    Entry {
        topic: key,
        position: run.summary.span.above + 1,
        time_ms: 0,
        sender: &[],
        flags: 0,
        body: &[],
    }
}

fn encode_summary(it: &Summary) -> Vec<u8> {
    let fields = [
        it.span.upto,
        it.bytes,
        it.messages,
        it.earliest_ms,
        it.latest_ms,
    ];
    fields
        .into_iter()
        .chain(it.expires_ms)
        .flat_map(u64::to_le_bytes)
        .collect()
}

fn decode_summary(entry: &Entry<'_>) -> Option<Summary> {
    let mut fields = entry
        .body
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u64::from_le_bytes);
    Some(Summary {
        span: Span {
            above: entry.position - 1,
            upto: fields.next()?,
        },
        bytes: fields.next()?,
        messages: fields.next()?,
        earliest_ms: fields.next()?,
        latest_ms: fields.next()?,
        expires_ms: fields.next(),
    })
}
