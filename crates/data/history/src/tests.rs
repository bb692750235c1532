//! A series against a list of messages, under random operations and damage. Blocks are small in tests, so that runs have many.

#![expect(clippy::unwrap_used, reason = "tests")]

mod deleted;
mod directories;
mod expiry;

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tempfile::TempDir;

use crate::{
    BlockWriter, Bookmarks, Cache, Entry, Error, Found, MergeLimits, Rewrites, Selection, Series,
    Span, Store, StoreFiles, Suspects, Topics, View, entries, newest_first, scan,
};

const TOPICS: [&str; 6] = ["a", "a/1", "a/10", "a/2", "b", "b/1"];
const SENDERS: [&str; 3] = ["", "ann", "ben"];
const UNLIMITED: MergeLimits = MergeLimits {
    bytes: u64::MAX,
    period_ms: u64::MAX,
    rewrites: Rewrites {
        now_ms: 0,
        expire_every_ms: u64::MAX,
        erase_every_ms: u64::MAX,
        deletable_ms: 0,
        end_mask: 0,
    },
};

/// An owned entry. The fields are in the order in which entries are sorted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Message {
    topic: Vec<u8>,
    position: u64,
    time_ms: u64,
    sender: Vec<u8>,
    flags: u8,
    body: Vec<u8>,
}

impl Message {
    fn at(position: u64) -> Self {
        let mixed = (position.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as usize;
        Self {
            topic: TOPICS[mixed % 6].into(),
            position,
            // Clocks differ between nodes.
            time_ms: 1000 + position + mixed as u64 % 7,
            sender: SENDERS[mixed / 6 % 3].into(),
            flags: mixed as u8,
            body: format!("text of {position}.{}", "x".repeat(mixed % 90)).into(),
        }
    }

    fn of(entry: &Entry<'_>) -> Self {
        Self {
            topic: entry.topic.into(),
            position: entry.position,
            time_ms: entry.time_ms,
            sender: entry.sender.into(),
            flags: entry.flags,
            body: entry.body.into(),
        }
    }

    fn entry(&self) -> Entry<'_> {
        Entry {
            topic: &self.topic,
            position: self.position,
            time_ms: self.time_ms,
            sender: &self.sender,
            flags: self.flags,
            body: &self.body,
        }
    }
}

struct Replica {
    dir: TempDir,
    series: Arc<Series>,
}

impl Replica {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let series = open(&dir).series(7);
        Self { dir, series }
    }

    /// One run for each ten positions.
    fn with_runs(runs: u64) -> Self {
        let replica = Self::new();
        for run in 1..=runs {
            replica.append_upto(run * 10);
            replica.flush();
        }
        replica
    }

    fn append_upto(&self, upto: u64) {
        let messages = messages(self.series.buffered().upto, upto);
        self.series
            .append(messages.iter().map(Message::entry), upto);
    }

    fn flush(&self) {
        self.series.flush().unwrap();
    }

    fn erase(&self, suspects: &Suspects<'_>, rewrites: Rewrites) -> Result<(), Error> {
        for run in self.series.suspect_runs(suspects)? {
            self.series.erase_in(run, rewrites)?;
        }
        self.series.finish_erasure()
    }

    fn update_directories(&self) {
        while self.series.can_update_directory() {
            self.series.update_directory().unwrap();
        }
    }

    fn restart(&mut self) {
        let floor = self.series.view().span().above;
        self.series = open(&self.dir).series(7);
        self.series.raise_floor(floor);
    }

    fn files(&self) -> Vec<PathBuf> {
        let files = std::fs::read_dir(self.dir.path()).unwrap();
        let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
        files.sort();
        files
    }

    fn all(&self) -> Result<Vec<Message>, Error> {
        scanned(&[self.series.view()], Selection::of(Span::ALL))
    }

    /// Fills all holes, a few entries at a time.
    fn copy_from(&self, donor: &Self) {
        let view = [donor.series.view()];
        while let Some(hole) = self.series.view().holes(Span::ALL).first() {
            let piece = view[0].first_piece(*hole).unwrap();
            let mut fill = self.series.fill(piece).unwrap();
            for page in scanned(&view, Selection::of(piece)).unwrap().chunks(3) {
                fill.push(&block(page)).unwrap();
            }
            fill.finish().unwrap();
        }
    }
}

fn open(dir: &TempDir) -> Store {
    let files = StoreFiles::open(dir.path().into(), &Cache::new(3, 600)).unwrap();
    let store = files.filtered_by(|| |_| false);
    store.use_fifth_format(|_| None);
    store
}

fn messages(above: u64, upto: u64) -> Vec<Message> {
    (above + 1..=upto).map(Message::at).collect()
}

fn sorted(mut messages: Vec<Message>) -> Vec<Message> {
    messages.sort();
    messages
}

fn block(messages: &[Message]) -> Vec<u8> {
    let mut block = BlockWriter::default();
    messages.iter().for_each(|it| block.push(&it.entry()));
    block.finish()
}

fn collect(into: &mut Vec<Message>) -> impl FnMut(&Found<'_>) -> ControlFlow<Infallible> {
    |found| {
        into.extend(found.entry().as_ref().map(Message::of));
        ControlFlow::Continue(())
    }
}

fn scanned(views: &[View], selection: Selection<'_>) -> Result<Vec<Message>, Error> {
    let mut found = Vec::new();
    scan(views, selection, collect(&mut found))?;
    Ok(found)
}

fn backwards(views: &[View], topic: &str, span: Span) -> Result<Vec<Message>, Error> {
    let mut found = Vec::new();
    newest_first(
        views,
        topic.as_bytes(),
        span,
        &mut Bookmarks::default(),
        collect(&mut found),
    )?;
    Ok(found)
}

#[derive(Clone, Debug)]
enum Step {
    Append(u64),
    AppendAndFlush(u64),
    Merge,
    UpdateDirectories,
    Restart,
    RaiseFloor(u64),
    /// The log is gone for this many positions, which another replica has.
    Snapshot(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (0..30_u64).prop_map(Step::Append),
        12 => (0..12_u64).prop_map(Step::AppendAndFlush),
        2 => Just(Step::Merge),
        3 => Just(Step::UpdateDirectories),
        1 => Just(Step::Restart),
        1 => (0..40_u64).prop_map(Step::RaiseFloor),
        1 => (1..60_u64).prop_map(Step::Snapshot),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_read_agrees_with_a_list(
        steps in prop::collection::vec(step(), 1..80),
        (above, length, from_ms, after) in (0..200_u64, 0..600_u64, 900..1400_u64, 1..300_u64),
    ) {
        let (mut replica, donor) = (Replica::new(), Replica::new());
        let (mut floor, mut end) = (0, 0);
        for step in steps {
            match step {
                Step::Append(more) | Step::AppendAndFlush(more) => end += more,
                Step::Merge => drop(replica.series.merge(UNLIMITED).unwrap()),
                Step::UpdateDirectories => replica.update_directories(),
                Step::Restart => replica.restart(),
                Step::RaiseFloor(by) => {
                    floor = end.min(floor + by);
                    replica.series.raise_floor(floor);
                    replica.series.collect_garbage().unwrap();
                    replica.series.empty_expired_run().unwrap();
                }
                Step::Snapshot(more) => {
                    end += more;
                    replica.series.skip_to(end).unwrap();
                    prop_assert!(matches!(replica.all(), Err(Error::Incomplete)));
                    donor.append_upto(end);
                    replica.copy_from(&donor);
                }
            }
            replica.append_upto(end);
            if matches!(step, Step::AppendAndFlush(_)) {
                replica.flush();
            }
        }
        let (views, expected) = ([replica.series.view()], sorted(messages(floor, end)));
        prop_assert_eq!(&replica.all().unwrap(), &expected);
        let span = Span { above, upto: above + length };
        let after = Message::at(after);
        for topic in TOPICS {
            let in_span = || expected.iter().filter(|it| it.position > span.above && it.position <= span.upto);
            let of_topic: Vec<_> = in_span().filter(|it| it.topic == topic.as_bytes()).cloned().collect();
            prop_assert_eq!(&scanned(&views, Selection::of_topic(topic.as_bytes(), span)).unwrap(), &of_topic);
            prop_assert_eq!(backwards(&views, topic, span).unwrap(), Vec::from_iter(of_topic.into_iter().rev()));
            let selection = Selection { topics: Topics::Prefix(topic.as_bytes()), span, from_ms, after: Some((&after.topic, after.position)), runs_with_sender: None };
            let selected = in_span().filter(|it| it.topic.starts_with(topic.as_bytes()) && it.time_ms >= from_ms && **it > after);
            prop_assert_eq!(scanned(&views, selection).unwrap(), Vec::from_iter(selected.cloned()));
        }
        // One request reads topics in any order, and a topic again from other positions.
        let mut bookmarks = Bookmarks::default();
        for topic in TOPICS.iter().chain(TOPICS.iter().rev()) {
            for span in [span, span, Span::ALL, span] {
                let mut found = Vec::new();
                newest_first(&views, topic.as_bytes(), span, &mut bookmarks, collect(&mut found)).unwrap();
                let selected = expected.iter().rev().filter(|it| it.topic == topic.as_bytes() && span.contains(it.position));
                prop_assert_eq!(found, Vec::from_iter(selected.cloned()));
            }
        }
    }

    #[test]
    fn damage_anywhere_is_detected_and_repaired(at: prop::sample::Index, bit in 0..8_u8, is_cut: bool) {
        let (mut replica, donor) = (Replica::with_runs(3), Replica::with_runs(3));
        let path = &replica.files()[1];
        let mut bytes = std::fs::read(path).unwrap();
        let at = at.index(bytes.len());
        match is_cut {
            true => bytes.truncate(at),
            false => bytes[at] ^= 1 << bit,
        }
        std::fs::write(path, bytes).unwrap();
        replica.restart();
        let suspects = Suspects { senders: vec![b"ann"], ..Suspects::default() };
        prop_assert!(replica.all().is_err() || replica.erase(&suspects, UNLIMITED.rewrites).is_err() || replica.series.view().verify(|_| ()).is_err());
        prop_assert!(matches!(replica.all(), Err(Error::Incomplete)));
        replica.copy_from(&donor);
        replica.restart();
        prop_assert_eq!(replica.all().unwrap(), sorted(messages(0, 30)));
        prop_assert_eq!(replica.files().len(), 3);
    }

    #[test]
    fn any_bytes_decode_or_are_refused(bytes in prop::collection::vec(prop_oneof![0..4_u8, any::<u8>()], 0..60)) {
        if let Ok(decoded) = entries(&bytes) {
            let messages: Vec<_> = decoded.iter().map(Message::of).collect();
            let encoded = block(&messages);
            prop_assert_eq!(entries(&encoded).unwrap(), decoded);
        }
    }
}

#[test]
fn the_file_format_never_changes() {
    let dir = tempfile::tempdir().unwrap();
    let files = StoreFiles::open(dir.path().into(), &Cache::new(3, 600)).unwrap();
    let series = files.filtered_by(|| |_| false).series(7);
    // Without a filter of topics, and with one.
    for (replica, expected) in [
        (Replica { dir, series }, (236, 871_870_792)),
        (Replica::new(), (764, 3_434_466_015)),
    ] {
        replica.append_upto(2);
        replica.flush();
        let [path] = &replica.files()[..] else {
            panic!("not one file");
        };
        assert!(path.ends_with("7-0-2.run"));
        let bytes = std::fs::read(path).unwrap();
        assert_eq!((bytes.len(), crc32fast::hash(&bytes)), expected);
    }
}

#[test]
fn overlapping_series_yield_each_message_once() {
    let (old, young) = (Replica::with_runs(3), Replica::new());
    young.series.raise_floor(15);
    young.append_upto(35);
    for views in [[&old, &young], [&young, &old]] {
        let views = views.map(|replica| replica.series.view());
        let expected = sorted(messages(0, 35));
        assert_eq!(scanned(&views, Selection::of(Span::ALL)).unwrap(), expected);
        let of_topic = expected.into_iter().rev().filter(|it| it.topic == b"b");
        assert_eq!(
            backwards(&views, "b", Span::ALL).unwrap(),
            Vec::from_iter(of_topic)
        );
    }
}

#[test]
fn merges_keep_the_number_of_files_small_and_respect_their_limits() {
    let replica = Replica::with_runs(8);
    let merge = |limits| replica.series.merge(limits).unwrap();
    assert!(!merge(MergeLimits {
        bytes: 2000,
        ..UNLIMITED
    }));
    assert!(!merge(MergeLimits {
        period_ms: 50,
        ..UNLIMITED
    }));
    for run in 9..100 {
        replica.append_upto(run * 10);
        replica.flush();
        while merge(UNLIMITED) {}
        assert!(replica.files().len() < 16, "{:?}", replica.files());
    }
    assert_eq!(replica.all().unwrap(), sorted(messages(0, 990)));
}

#[test]
fn an_idle_series_keeps_one_file_and_an_expired_one_none() {
    let mut replica = Replica::new();
    for upto in 1..5 {
        replica.series.append([], upto);
        replica.flush();
    }
    replica.restart();
    assert_eq!(
        (replica.files().len(), replica.series.buffered().upto),
        (1, 4)
    );
    replica.series.raise_floor(4);
    replica.series.collect_garbage().unwrap();
    assert_eq!(replica.files().len(), 0);
}

#[test]
fn expired_entries_leave_a_run_that_ends_above_the_floor() {
    let mut replica = Replica::new();
    replica.append_upto(10);
    replica.series.append([], 20);
    replica.flush();
    for (floor, stored) in [(9, 10), (10, 0)] {
        replica.series.raise_floor(floor);
        replica.series.empty_expired_run().unwrap();
        replica.restart();
        let view = replica.series.view();
        assert_eq!(view.runs().map(|run| run.messages).sum::<u64>(), stored);
        assert_eq!(replica.all().unwrap(), messages(floor, 10));
        assert_eq!(view.span().upto, 20);
    }
}

#[test]
fn a_cut_leaves_only_the_entries_above_the_floor_in_the_files() {
    let replica = Replica::with_runs(3);
    replica.series.raise_floor(14);
    replica.series.cut_at_floor().unwrap();
    let stored = Vec::from_iter(replica.series.view().runs().map(|run| run.messages));
    assert_eq!((stored, replica.files().len()), (vec![6, 10], 2));
    assert_eq!(replica.all().unwrap(), sorted(messages(14, 30)));

    let inode = |path: &PathBuf| std::os::unix::fs::MetadataExt::ino(&path.metadata().unwrap());
    let inodes = || Vec::from_iter(replica.files().iter().map(inode));
    let before = inodes();
    replica.series.cut_at_floor().unwrap();
    assert_eq!(inodes(), before, "a second cut rewrites nothing");
}

#[test]
fn a_crash_in_a_merge_leaves_each_message_once() {
    let mut replica = Replica::with_runs(8);
    let read = |path: PathBuf| (std::fs::read(&path).unwrap(), path);
    let inputs: Vec<_> = replica.files().into_iter().map(read).collect();
    assert!(replica.series.merge(UNLIMITED).unwrap());
    for (bytes, path) in &inputs[..5] {
        std::fs::write(path, bytes).unwrap();
    }
    std::fs::write(replica.dir.path().join("7-0.tmp"), "unfinished").unwrap();
    replica.restart();
    assert_eq!(replica.files().len(), 1);
    assert_eq!(replica.all().unwrap(), sorted(messages(0, 80)));
}

#[test]
fn erased_entries_are_hidden_and_leave_every_file() {
    let mut replica = Replica::with_runs(4);
    let is_erased = |entry: &Entry<'_>| entry.topic == b"a/1" || entry.sender == b"ben";
    let files = StoreFiles::open(replica.dir.path().into(), &Cache::new(3, 600)).unwrap();
    replica.series = files.filtered_by(move || is_erased).series(7);
    // These entries reach the files by a flush and by a copy.
    replica.append_upto(60);
    replica.series.skip_to(80).unwrap();
    replica.copy_from(&Replica::with_runs(8));
    let (erased, kept): (Vec<_>, Vec<_>) = sorted(messages(0, 80))
        .into_iter()
        .partition(|it| is_erased(&it.entry()));
    assert_eq!(replica.all().unwrap(), kept);
    assert_eq!(
        backwards(&[replica.series.view()], "a/1", Span::ALL).unwrap(),
        []
    );
    let stored = replica
        .series
        .view()
        .runs()
        .skip(4)
        .map(|run| run.messages)
        .sum::<u64>();
    assert_eq!(
        stored,
        kept.iter().filter(|it| it.position > 40).count() as u64
    );
    let suspects = Suspects {
        topics: vec![b"a/1"],
        senders: vec![b"ben"],
        ..Suspects::default()
    };
    replica.erase(&suspects, UNLIMITED.rewrites).unwrap();
    replica.restart();
    assert_eq!(replica.all().unwrap(), kept);
    let on_disk: Vec<u8> = replica
        .files()
        .iter()
        .flat_map(|it| std::fs::read(it).unwrap())
        .collect();
    assert!(erased.len() > 10);
    for message in erased {
        assert!(
            !on_disk
                .windows(message.body.len())
                .any(|it| it == message.body)
        );
    }
}

#[test]
fn without_another_replica_only_the_damaged_block_is_lost() {
    let mut replica = Replica::new();
    replica.append_upto(50);
    replica.flush();
    let path = &replica.files()[0];
    let mut bytes = std::fs::read(path).unwrap();
    bytes[1000] ^= 1;
    std::fs::write(path, bytes).unwrap();
    assert!(matches!(replica.all(), Err(Error::Damaged { .. })));
    let saved = replica.series.salvage(Span { above: 0, upto: 50 }).unwrap();
    assert!((42..50).contains(&saved), "{saved}");
    replica.restart();
    let left = replica.all().unwrap();
    assert_eq!(left.len() as u64, saved);
    assert!(left.iter().all(|it| *it == Message::at(it.position)));
}

#[test]
fn a_missing_file_is_used_again_once_all_of_it_is_back() {
    let mut replica = Replica::with_runs(2);
    let path = &replica.files()[0];
    let bytes = std::fs::read(path).unwrap();
    std::fs::remove_file(path).unwrap();
    assert!(matches!(replica.all(), Err(Error::Damaged { .. })));
    for length in [0, bytes.len() / 2, bytes.len()] {
        assert!(replica.series.may_return(Span::ALL));
        std::fs::write(path, &bytes[..length]).unwrap();
        replica.series.recover(Span::ALL).unwrap();
    }
    assert!(!replica.series.may_return(Span::ALL));
    assert_eq!(replica.all().unwrap(), sorted(messages(0, 20)));
    replica.restart();
    assert_eq!(replica.all().unwrap(), sorted(messages(0, 20)));
}

#[test]
fn a_fill_refuses_entries_that_are_out_of_order_or_outside_its_hole() {
    let replica = Replica::with_runs(1);
    replica.series.skip_to(20).unwrap();
    assert!(matches!(
        replica.series.fill(Span { above: 5, upto: 20 }),
        Err(Error::NoHole)
    ));
    for wrong in [
        vec![Message::at(21)],
        vec![Message::at(12), Message::at(12)],
    ] {
        let mut fill = replica
            .series
            .fill(Span {
                above: 10,
                upto: 20,
            })
            .unwrap();
        assert!(matches!(fill.push(&block(&wrong)), Err(Error::Malformed)));
    }
    assert_eq!(replica.files().len(), 1);
}

#[test]
fn a_removed_series_leaves_no_file_and_takes_no_write() {
    let replica = Replica::with_runs(2);
    let store = open(&replica.dir);
    let (series, other) = (store.series(7), store.series(0x77));
    other.append([], 5);
    other.flush().unwrap();
    store.remove(7).unwrap();
    series.append([], 30);
    assert!(matches!(series.flush(), Err(Error::Closed)));
    assert_eq!((store.ids(), replica.files().len()), (vec![0x77], 1));
}
