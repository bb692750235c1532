//! One pass of a fill: it reads the files that have missing ranges, and sends those pieces to the partitions that descend from the backup's.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use magpie_backup::{FileReader, Name, Piece, Repository, open_file, open_part};
use magpie_cluster::history_proto::history_fill_request::Step;
use magpie_cluster::history_proto::{HistoryFillPage, HistoryFillRange};
use magpie_failpoint::Size;
use magpie_history::{BlockWriter, Entry, Span};
use magpie_state::partition::{DISORDER_MS_MAX, Split};
use magpie_state::{PartitionId, Position};
use parking_lot::Mutex;

use super::links::Link;
use super::{Refill, RefillEvent, Refilled};
use crate::Error;

/// The size of one request, unless a single message is larger.
const PAGE_BYTES: Size<usize> = Size::new(1 << 20, "history page", 300);

pub(super) struct Pass<'a> {
    refill: &'a Refill<'a>,
    repository: &'a dyn Repository,
    /// Newest first.
    links: Vec<Link>,
    split: Split,
    /// Whether the first link is the awaited backup. Only that one shows what the old cluster had dropped or lacked.
    is_exact: bool,
    /// The partitions that await history.
    waiting: BTreeMap<PartitionId, Waiting>,
    /// The files that were read or have failed, by the number of their link and the backup's partition.
    files: Mutex<BTreeMap<(usize, PartitionId), Contents>>,
    sent_pieces: AtomicU64,
    sent_messages: AtomicU64,
}

struct Waiting {
    missing: Vec<HistoryFillRange>,
    /// Another chain must not end before this log index, or it may have erased messages that nothing identifies.
    index_min: u64,
}

/// The pieces of one partition in a link, as far as it could be read.
#[derive(Default)]
struct Contents {
    /// The series and the span of each whole piece.
    pieces: Vec<(u64, Span)>,
    has_failed: bool,
}

/// The pages of one piece on their way to one partition.
struct Upload {
    partition: PartitionId,
    page: HistoryFillPage,
    block: BlockWriter,
    messages: u64,
}

enum Failure {
    File(magpie_backup::Error),
    Cluster(Error),
}

impl<'a> Pass<'a> {
    pub(super) fn new(
        refill: &'a Refill<'a>,
        repository: &'a dyn Repository,
        name: &str,
        result: &mut Refilled,
    ) -> Result<Self, Error> {
        let awaited = refill.awaited;
        let path = repository.path(name);
        let newest = Link::read(repository, name).map_err(|error| Error::Backup {
            path: path.clone(),
            error,
        })?;
        let header = &newest.header;
        let split = Split::new(header.partitions, refill.calls.partitions);
        let Some(split) = split.filter(|_| {
            header.cluster == awaited.cluster && header.started_ms <= awaited.started_ms
        }) else {
            let path = path.display();
            let cluster = awaited.cluster;
            return Err(Error::Refill(format!(
                "{path} is neither the backup from which this cluster was restored, nor an earlier one of cluster {cluster}. Name their directory or prefix"
            )));
        };
        let is_exact = header.started_ms == awaited.started_ms;
        let mut links = vec![newest];
        while let Some(base) = links[links.len() - 1].base(repository) {
            match base {
                Ok(base) if links.iter().any(|it| it.name == base.name) => break,
                Ok(base) => links.push(base),
                Err((path, error)) => {
                    result.failures.push((path, error.to_string()));
                    break;
                }
            }
        }
        let (waiting, files, sent_pieces, sent_messages) = Default::default();
        Ok(Self {
            refill,
            repository,
            links,
            split,
            is_exact,
            waiting,
            files,
            sent_pieces,
            sent_messages,
        })
    }

    /// Asks the leaders what they lack. Returns whether there is anything to do.
    pub(super) fn survey(&mut self) -> Result<bool, Error> {
        self.waiting.clear();
        for partition in (0..self.refill.calls.partitions).map(PartitionId) {
            let status = self.refill.calls.status(partition)?;
            if let Some(awaited) = status.awaited {
                let index_min = if self.is_exact {
                    0
                } else {
                    Position(awaited.unrecorded).index()
                };
                self.waiting.insert(
                    partition,
                    Waiting {
                        missing: status.missing,
                        index_min,
                    },
                );
            }
        }
        let has_files = (0..self.links.len()).any(|link| !self.wanted(link).is_empty());
        Ok(has_files
            || self.waiting.iter().any(|(partition, it)| {
                it.missing.is_empty() || !self.absent(*partition, &it.missing).is_empty()
            }))
    }

    /// Reads the files, one link after the other. Returns whether a piece was accepted.
    pub(super) fn send(
        &self,
        parallel: NonZeroUsize,
        result: &mut Refilled,
    ) -> Result<bool, Error> {
        let files_of = |link: usize| {
            if self.links[link].header.per_partition {
                self.wanted(link).into_iter().map(|it| vec![it]).collect()
            } else {
                Vec::from_iter(Some(self.wanted(link)).filter(|it| !it.is_empty()))
            }
        };
        let plan = Vec::from_iter((0..self.links.len()).map(files_of));
        let sizes = plan
            .iter()
            .enumerate()
            .flat_map(|(link, files)| files.iter().map(move |it| self.size(link, it[0])));
        self.refill
            .calls
            .cluster
            .report(RefillEvent::Pass(sizes.sum()));
        let failures = Mutex::new(&mut result.failures);
        for (link, files) in plan.iter().enumerate() {
            let next = AtomicUsize::new(0);
            let has_failed = AtomicBool::new(false);
            let work = || {
                while let Some(parents) = files
                    .get(next.fetch_add(1, Relaxed))
                    .filter(|_| !has_failed.load(Relaxed))
                {
                    match self.send_file(link, parents) {
                        (_, Ok(())) => {}
                        (name, Err(Failure::File(error))) => failures
                            .lock()
                            .push((self.repository.path(&name), error.to_string())),
                        (_, Err(Failure::Cluster(error))) => {
                            has_failed.store(true, Relaxed);
                            return Err(error);
                        }
                    }
                }
                Ok(())
            };
            std::thread::scope(|scope| {
                let others =
                    Vec::from_iter((1..parallel.get().min(files.len())).map(|_| scope.spawn(work)));
                work()?;
                (others.into_iter()).try_for_each(|it| it.join().expect("a sender does not panic"))
            })?;
        }
        result.messages += self.sent_messages.swap(0, Relaxed);
        Ok(self.sent_pieces.swap(0, Relaxed) > 0)
    }

    /// Closes the ranges that the backup lacks too. Returns the partitions whose leaders then lack nothing.
    pub(super) fn complete(&self, result: &mut Refilled) -> Result<Vec<PartitionId>, Error> {
        let calls = &self.refill.calls;
        let mut complete = Vec::new();
        for &partition in self.waiting.keys() {
            let missing = calls.status(partition)?.missing;
            for range in self.absent(partition, &missing) {
                let range = HistoryFillRange {
                    time_ms: self.refill.awaited.started_ms + DISORDER_MS_MAX,
                    ..range
                };
                let empty = HistoryFillPage {
                    piece: Some(range),
                    token: calls.token,
                    is_last: true,
                    ..Default::default()
                };
                calls.step(partition, &Step::Lost(range))?;
                calls.step(partition, &Step::Page(empty))?;
                result.gaps.insert(partition);
            }
            complete.extend(missing.is_empty().then_some(partition));
        }
        Ok(complete)
    }

    /// The partitions that awaited history at the last survey.
    pub(super) fn unfinished(&self) -> BTreeSet<PartitionId> {
        self.waiting.keys().copied().collect()
    }

    /// The newest link that one of those cannot take, with the reason.
    pub(super) fn outdated(&self) -> Option<(PathBuf, String)> {
        let is_outdated = |link: &&Link| {
            let mut waiting = self.waiting.iter();
            waiting.any(|(partition, it)| {
                link.indexes[usize::from(partition.0 % link.header.partitions)] < it.index_min
            })
        };
        let why = "it may have messages that were erased later, because the cluster's record of erasures does not reach back to it";
        Some((
            self.repository
                .path(&self.links.iter().find(is_outdated)?.name),
            why.to_owned(),
        ))
    }

    /// The backup's partitions for which a link is worth reading.
    fn wanted(&self, number: usize) -> Vec<PartitionId> {
        let link = &self.links[number];
        let files = self.files.lock();
        let is_wanted = |parent: &PartitionId| {
            let mut children = self
                .split
                .children(*parent)
                .filter_map(|it| self.waiting.get(&it));
            children.any(|child| match files.get(&(number, *parent)) {
                _ if link.indexes[usize::from(parent.0)] < child.index_min => false,
                Some(read) => read
                    .pieces
                    .iter()
                    .any(|(series, span)| child.lacks(*series, *span).is_some()),
                // The ranges that were dropped or lost during the backup come last in its file.
                None if number == 0 && self.is_exact => true,
                None => child
                    .missing
                    .iter()
                    .any(|it| span_of(it).intersect(link.span(*parent)).is_some()),
            })
        };
        (0..link.header.partitions)
            .map(PartitionId)
            .filter(is_wanted)
            .collect()
    }

    /// The parts of `missing` for which a link of the awaited backup was read to its end, and had no piece.
    fn absent(
        &self,
        partition: PartitionId,
        missing: &[HistoryFillRange],
    ) -> Vec<HistoryFillRange> {
        let parent = PartitionId(partition.0 % self.links[0].header.partitions);
        let files = self.files.lock();
        let mut absent = Vec::new();
        for (number, link) in self.links.iter().enumerate().filter(|_| self.is_exact) {
            let Some(read) = files.get(&(number, parent)).filter(|it| !it.has_failed) else {
                continue;
            };
            // The newest link says what was dropped, so without it nothing is known to be lost.
            let is_known = files.get(&(0, parent)).is_some_and(|it| !it.has_failed);
            for range in missing.iter().filter(|_| is_known) {
                let span = span_of(range).intersect(link.span(parent));
                let is_absent = |span: &Span| {
                    !read
                        .pieces
                        .iter()
                        .any(|it| it.0 == range.series && it.1.intersect(*span).is_some())
                };
                absent.extend(span.filter(is_absent).map(|Span { above, upto }| {
                    HistoryFillRange {
                        above,
                        upto,
                        ..*range
                    }
                }));
            }
        }
        absent
    }

    fn size(&self, link: usize, parent: PartitionId) -> u64 {
        let Link { name, header, .. } = &self.links[link];
        let part = Name::parse(name)
            .filter(|_| header.per_partition)
            .map(|it| it.part(parent));
        self.repository.size(part.as_ref().unwrap_or(name))
    }

    /// Reads a part, or a backup that has all partitions. Also returns the name of the file.
    fn send_file(&self, number: usize, parents: &[PartitionId]) -> (String, Result<(), Failure>) {
        let Link {
            name,
            header,
            indexes,
        } = &self.links[number];
        let (file, reader) = if header.per_partition {
            open_part(
                self.repository,
                (name, header),
                parents[0],
                indexes[usize::from(parents[0].0)],
            )
        } else {
            (name.clone(), open_file(self.repository, name))
        };
        let mut contents = BTreeMap::from_iter(parents.iter().map(|it| (*it, Contents::default())));
        let result = reader.map_err(Failure::File).and_then(|mut reader| {
            let mut reported = 0;
            while let Some(piece) = reader.next_piece().map_err(Failure::File)? {
                match contents.get_mut(&piece.partition) {
                    Some(contents) if piece.dropped_ms.or(piece.lost_until_ms).is_none() => {
                        self.send_piece(&mut reader, piece, &mut reported)?;
                        contents.pieces.push((piece.series, piece.span()));
                    }
                    Some(_) if number == 0 && self.is_exact => {
                        self.send_loss(piece).map_err(Failure::Cluster)?
                    }
                    _ => {}
                }
            }
            Ok(())
        });
        let has_failed = result.is_err();
        self.files.lock().extend(
            contents
                .into_iter()
                .map(|(parent, it)| ((number, parent), Contents { has_failed, ..it })),
        );
        (file, result)
    }

    fn send_loss(
        &self,
        Piece {
            partition,
            series,
            above,
            upto,
            dropped_ms,
            lost_until_ms,
        }: Piece,
    ) -> Result<(), Error> {
        let range = HistoryFillRange {
            series,
            above,
            upto,
            time_ms: dropped_ms.or(lost_until_ms).unwrap_or(0),
        };
        let step = if dropped_ms.is_some() {
            Step::Dropped(range)
        } else {
            Step::Lost(range)
        };
        let mut children = self
            .split
            .children(partition)
            .filter(|it| self.waiting.contains_key(it));
        children.try_for_each(|child| self.refill.calls.step(child, &step).map(drop))
    }

    /// `reported` is the offset in the file up to which progress was reported.
    fn send_piece(
        &self,
        reader: &mut FileReader,
        piece: Piece,
        reported: &mut u64,
    ) -> Result<(), Failure> {
        let upload = |partition| {
            let Span { above, upto } = self
                .waiting
                .get(&partition)?
                .lacks(piece.series, piece.span())?;
            let piece = Some(HistoryFillRange {
                series: piece.series,
                above,
                upto,
                time_ms: 0,
            });
            let page = HistoryFillPage {
                piece,
                token: self.refill.calls.token,
                ..Default::default()
            };
            Some(Upload {
                partition,
                page,
                block: BlockWriter::default(),
                messages: 0,
            })
        };
        let mut uploads = Vec::from_iter(self.split.children(piece.partition).map(upload));
        let mut add = |entry: &Entry<'_>| {
            let child = self
                .split
                .child(piece.partition, &String::from_utf8_lossy(entry.topic));
            let slot = &mut uploads[self.split.rank(child)];
            if let Some(upload) = slot {
                upload.block.push(entry);
                upload.messages += 1;
                if upload.block.bytes().len() >= PAGE_BYTES.get()
                    && !self.send_page(upload, false)?
                {
                    *slot = None;
                }
            }
            Ok(())
        };
        while let Some(sent) = reader
            .next_entries(|entries| entries.iter().try_for_each(&mut add))
            .map_err(Failure::File)?
        {
            sent.map_err(Failure::Cluster)?;
            let read = reader.offset() - std::mem::replace(reported, reader.offset());
            self.refill.calls.cluster.report(RefillEvent::Read(read));
        }
        for upload in uploads.iter_mut().flatten() {
            if self.send_page(upload, true).map_err(Failure::Cluster)? {
                self.sent_pieces.fetch_add(1, Relaxed);
                self.sent_messages.fetch_add(upload.messages, Relaxed);
            }
        }
        Ok(())
    }

    /// Returns whether the leader has taken it.
    fn send_page(&self, upload: &mut Upload, is_last: bool) -> Result<bool, Error> {
        let entries = std::mem::take(&mut upload.block).finish().into();
        let page = HistoryFillPage {
            entries,
            is_last,
            ..upload.page.clone()
        };
        upload.page.number += 1;
        self.refill.calls.step(upload.partition, &Step::Page(page))
    }
}

impl Waiting {
    /// The newest part of a piece that is missing.
    fn lacks(&self, series: u64, piece: Span) -> Option<Span> {
        let mut of_series = self.missing.iter().filter(|it| it.series == series);
        of_series.find_map(|it| span_of(it).intersect(piece))
    }
}

const fn span_of(range: &HistoryFillRange) -> Span {
    Span {
        above: range.above,
        upto: range.upto,
    }
}
