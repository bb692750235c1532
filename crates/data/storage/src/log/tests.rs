#![expect(clippy::unwrap_used, reason = "tests")]

use std::sync::mpsc;

use super::record::{Header, Kind, Position};
use super::segment::Segment;
use super::*;
use crate::disk::{RealDisk, SimulatedDisk};

const GROUP: GroupId = GroupId(7);

pub(super) fn small() -> Options {
    Options {
        segment_bytes: 64 << 10,
        spare_segments: 2,
        cache_bytes: 16 << 10,
        queue_bytes: 1 << 20,
        ..Options::default()
    }
}

pub(super) fn entry(index: u64, term: u64, payload: &[u8]) -> Entry {
    Entry {
        index,
        term,
        payload: Bytes::copy_from_slice(payload),
    }
}

fn payload(index: u64) -> Vec<u8> {
    vec![index as u8; 100 + index as usize % 200]
}

pub(super) fn entries(range: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
    range.map(|i| entry(i, term, &payload(i))).collect()
}

/// Does one operation and waits until it is durable.
pub(super) fn wait(
    operation: impl FnOnce(Box<dyn FnOnce(Result<(), Error>) + Send>) -> Result<(), Error>,
) -> Result<(), Error> {
    let (sender, receiver) = mpsc::sync_channel(1);
    operation(Box::new(move |result| sender.send(result).unwrap()))?;
    receiver.recv().unwrap()
}

pub(super) fn append(log: &Log, group: GroupId, entries: Vec<Entry>) {
    wait(|done| log.append(group, entries, done)).unwrap();
}

#[test]
fn what_is_appended_can_be_read_and_is_there_after_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let (log, recovered) = Log::open(dir.path(), small(), RealDisk).unwrap();
    assert_eq!(recovered.groups, []);
    append(&log, GROUP, entries(1..1000, 3));
    wait(|done| log.save_vote(GROUP, Bytes::from_static(b"vote"), done)).unwrap();
    log.save_committed(GROUP, Bytes::from_static(b"committed"))
        .unwrap();
    append(&log, GroupId(8), entries(5..6, 1));
    drop(log);

    let (log, recovered) = Log::open(dir.path(), small(), RealDisk).unwrap();
    assert_eq!(recovered.groups, [GROUP, GroupId(8)]);
    assert_eq!(recovered.torn_tail, None);
    assert_eq!(
        log.read(GROUP, 0..u64::MAX, usize::MAX).unwrap(),
        entries(1..1000, 3)
    );
    assert_eq!(log.read(GROUP, 10..20, 1).unwrap(), entries(10..11, 3));
    assert_eq!(log.last(GROUP), Some((999, 3)));
    assert_eq!(log.vote(GROUP).unwrap(), &b"vote"[..]);
    assert_eq!(log.committed(GROUP).unwrap(), &b"committed"[..]);
    assert_eq!(log.range(GroupId(8)), 5..6);
}

#[test]
fn truncations_and_purges_hold_after_reopening() {
    let disk = SimulatedDisk::default();
    let (log, _) = Log::open("/log", small(), disk.clone()).unwrap();
    append(&log, GROUP, entries(1..100, 1));
    wait(|done| log.truncate(GROUP, 50, done)).unwrap();
    append(&log, GROUP, entries(50..60, 2));
    let purged = Purged {
        index: 20,
        term: 1,
        note: Bytes::from_static(b"note"),
    };
    wait(|done| log.purge(GROUP, purged.clone(), done)).unwrap();
    drop(log);
    let (log, _) = Log::open("/log", small(), disk).unwrap();
    let mut expected = entries(21..50, 1);
    expected.extend(entries(50..60, 2));
    assert_eq!(log.read(GROUP, 0..100, usize::MAX).unwrap(), expected);
    assert_eq!(log.purged(GROUP), Some(purged));
    assert_eq!(log.term(GROUP, 50), Some(2));

    let purged = Purged {
        index: 1000,
        term: 9,
        note: Bytes::new(),
    };
    wait(|done| log.purge(GROUP, purged, done)).unwrap();
    assert_eq!(log.last(GROUP), Some((1000, 9)));
    let error = log.append(GROUP, entries(60..61, 2), |_| {}).unwrap_err();
    assert!(matches!(error, Error::OutOfOrder { expected: 1001, .. }));
    append(&log, GROUP, entries(1001..1002, 9));
    wait(|done| log.remove_group(GROUP, done)).unwrap();
    assert_eq!(log.last(GROUP), None);
    assert_eq!(log.groups(), []);
}

#[test]
fn a_group_that_is_removed_and_used_again_starts_empty() {
    let disk = SimulatedDisk::default();
    let (log, _) = Log::open("/log", small(), disk.clone()).unwrap();
    append(&log, GROUP, entries(1..50, 1));
    log.append(GROUP, entries(50..60, 1), |_| {}).unwrap();
    log.remove_group(GROUP, |_| {}).unwrap();
    append(&log, GROUP, entries(7..9, 2));
    drop(log);
    let (log, _) = Log::open("/log", small(), disk).unwrap();
    let found = log.read(GROUP, 0..100, usize::MAX).unwrap();
    assert_eq!(found, entries(7..9, 2));
}

#[test]
fn what_is_queued_can_be_truncated_and_written_anew() {
    let disk = SimulatedDisk::default();
    let (log, _) = Log::open("/log", small(), disk.clone()).unwrap();
    for term in 1..200 {
        log.append(GROUP, entries(5..20, term), |_| {}).unwrap();
        log.truncate(GROUP, 10, |_| {}).unwrap();
        log.append(GROUP, entries(10..12, term + 1), |_| {})
            .unwrap();
        assert_eq!(log.last(GROUP), Some((11, term + 1)));
        log.truncate(GROUP, 5, |_| {}).unwrap();
    }
    append(&log, GROUP, entries(5..7, 999));
    let found = log.read(GROUP, 0..100, usize::MAX).unwrap();
    assert_eq!(found, entries(5..7, 999));
    drop(log);
    let (log, _) = Log::open("/log", small(), disk).unwrap();
    let found = log.read(GROUP, 0..100, usize::MAX).unwrap();
    assert_eq!(found, entries(5..7, 999));
}

#[test]
fn a_log_that_closes_makes_durable_what_is_queued_over_many_segments() {
    for _ in 0..20 {
        let disk = SimulatedDisk::default();
        let (log, _) = Log::open("/log", small(), disk.clone()).unwrap();
        for first in (1..4000).step_by(100) {
            log.append(GROUP, entries(first..first + 100, 1), |_| {})
                .unwrap();
            let purged = Purged {
                index: first + 98,
                term: 1,
                note: Bytes::new(),
            };
            log.purge(GROUP, purged, |_| {}).unwrap();
        }
        log.close();
        assert!(matches!(
            log.append(GROUP, entries(4001..4002, 1), |_| {}),
            Err(Error::Closed)
        ));
        let (log, _) = Log::open("/log", small(), disk).unwrap();
        assert_eq!(log.range(GROUP), 4000..4001);
    }
}

#[test]
fn an_append_at_once_does_not_wait_for_room_in_the_queue() {
    let options = Options {
        queue_bytes: 1,
        ..small()
    };
    let (log, _) = Log::open("/log", options, SimulatedDisk::default()).unwrap();
    // Nothing leaves the queue as long as this is not answered.
    let (go_on, held) = mpsc::sync_channel::<()>(1);
    log.append(GROUP, entries(1..2, 1), move |_| {
        let _ = held.recv();
    })
    .unwrap();
    for index in 2..5 {
        log.append_at_once(GROUP, entries(index..index + 1, 1), |_| {})
            .unwrap();
    }
    go_on.send(()).unwrap();
    wait(|done| log.append_at_once(GROUP, Vec::new(), done)).unwrap();
    assert_eq!(log.durable_next(GROUP), 5);
}

#[test]
fn entries_without_a_payload_count_in_the_cache_too() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(dir.path(), small(), RealDisk).unwrap();
    for batch in 0..200 {
        let first = 1 + batch * 10;
        let empty = (first..first + 10).map(|index| entry(index, 1, b""));
        append(&log, GROUP, empty.collect());
    }
    let group = log.shared.group(GROUP).unwrap();
    let state = group.lock();
    let kept = (1..2001).filter(|index| state.recent(*index).is_some());
    let (kept, most) = (
        kept.count(),
        small().cache_bytes / committer::CACHED_ENTRY_BYTES,
    );
    assert!(0 < kept && kept <= most, "{kept} of {most}");
}

/// Writes what old bytes of a recycled file can look like: a header whose checksum fits at its place, and nothing else.
fn write_chance_header(disk: &SimulatedDisk, segment: u32, offset: u32, watermark: Position) {
    let segment = Segment::open(disk, Path::new("/log"), segment).unwrap();
    let header = Header {
        kind: Kind::Vote,
        group: 0x5851_F42D,
        index: 0x4C95_7F2D_1405_7B7E,
        term: 0xF767_814F_9FB2_1C3D,
        watermark,
    };
    let mut bytes = Vec::new();
    record::encode(&mut bytes, segment.salt, offset, header, b"");
    segment.write_at(&bytes, u64::from(offset)).unwrap();
}

#[test]
fn old_bytes_that_pass_for_a_header_are_no_damage() {
    let watermarks = [
        Position(0x9E37_79B9_7F4A_7C15),
        Position::new(0, 8192),
        Position::new(1, 0),
        Position::new(1, 60_008),
        Position::new(2, 60_008),
    ];
    for watermark in watermarks {
        for segment in [1, 2] {
            let disk = SimulatedDisk::default();
            let (log, _) = Log::open("/log", small(), disk.clone()).unwrap();
            append(&log, GROUP, entries(1..10, 1));
            while log.metrics().spare_segments < 2 {
                std::thread::yield_now();
            }
            drop(log);
            write_chance_header(&disk, segment, 60_000, watermark);
            let (log, recovered) = Log::open("/log", small(), disk).unwrap();
            assert_eq!(recovered.torn_tail, None);
            let found = log.read(GROUP, 0..100, usize::MAX).unwrap();
            assert_eq!(found, entries(1..10, 1));
        }
    }
}

/// As the committer writes it, behind a record that is damaged: that one was synced.
#[test]
fn a_header_that_was_written_proves_what_it_says() {
    let disk = SimulatedDisk::default();
    let (log, _) = Log::open("/log", small(), disk.clone()).unwrap();
    append(&log, GROUP, entries(1..10, 1));
    drop(log);
    write_chance_header(&disk, 1, 60_000, Position::new(1, 60_000));
    let refused = Log::open("/log", small(), disk).map(drop).unwrap_err();
    assert!(matches!(refused, Error::Damaged { .. }), "{refused}");
}
