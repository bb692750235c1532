#![expect(clippy::unwrap_used, reason = "tests")]

use magpie_history::{BlockWriter, Entry};
use magpie_state::partition::PartitionState;
use magpie_state::{ClusterId, PartitionId, Version};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

const PROGRESS: Progress = Progress {
    groups_done: 1,
    groups: 3,
    bytes: 77,
    history_bytes: 0,
};

fn header(partitions: u16) -> Header {
    Header {
        release: "0.3.0".to_owned(),
        data_format: Version(4),
        cluster: ClusterId(u128::MAX - 1),
        partitions,
        started_ms: 1_790_000_000_000,
        omits_history: false,
        per_partition: false,
        is_import: false,
        id: None,
        why_full: None,
        part: None,
        base: None,
    }
}

const fn section(group: Group) -> Section {
    Section {
        group,
        index: 1 << 47,
        term: 3,
    }
}

/// Writes a backup with one section for each element of `groups`.
fn write_with(header: &Header, groups: &[Rows]) -> Vec<u8> {
    let start = [preamble(), progress_note(PROGRESS)].concat();
    let mut writer = Writer::new(start, header).unwrap();
    for (group, rows) in Group::all(u16::MAX).zip(groups) {
        writer.section(section(group)).unwrap();
        for (key, value) in rows {
            writer.row(key, value).unwrap();
        }
    }
    writer.finish().unwrap()
}

fn write(groups: &[Rows]) -> Vec<u8> {
    write_with(&header(u16::try_from(groups.len() - 1).unwrap()), groups)
}

fn read(backup: &[u8]) -> Result<Vec<Rows>, Error> {
    let mut reader = Reader::open(backup)?;
    let mut groups = Vec::new();
    while reader.next_section()?.is_some() {
        let mut rows = Vec::new();
        while let Some((key, value)) = reader.next_row()? {
            rows.push((key, value.to_vec()));
        }
        groups.push(rows);
    }
    reader.finish()?;
    Ok(groups)
}

fn refusal(backup: &[u8]) -> String {
    read(backup).unwrap_err().to_string()
}

/// The frames of a valid backup, after the preamble.
fn frames(backup: &[u8]) -> Vec<&[u8]> {
    let mut rest = &backup[preamble().len()..];
    let frames = std::iter::from_fn(|| {
        let length = u32::from_le_bytes(rest.get(1..5)?.try_into().unwrap());
        rest.split_off(..length as usize + 9)
    });
    frames.collect()
}

/// The rows of `golden.backup`. One spans two blocks.
fn golden_rows() -> Vec<Rows> {
    let row = |key: &[u8], value: &[u8]| (key.to_vec(), value.to_vec());
    vec![
        vec![row(b"c", b"{}"), row(b"x", b"")],
        vec![],
        vec![row(b"m1", &vec![7; 300_000]), row(b"r", b"retained")],
    ]
}

/// The file was written by release 0.3.0. Never regenerate it: add another for a new version of the format.
#[test]
fn reads_the_first_format() {
    let golden = include_bytes!("golden.backup");
    assert_eq!(read(golden).unwrap(), golden_rows());
    let mut notes = Vec::new();
    let mut reader = Reader::open_with_progress(&golden[..], |it| notes.push(it)).unwrap();
    assert_eq!((reader.header(), &notes[..]), (&header(2), &[PROGRESS][..]));
    assert_eq!(
        reader.next_section().unwrap(),
        Some(section(Group::Control))
    );
    let last = SectionSize {
        section: section(Group::Partition(PartitionId(1))),
        rows: 2,
        bytes: 300_011,
    };
    assert_eq!(reader.finish().unwrap().sections[2], last);
}

const PIECE: Piece = Piece {
    partition: PartitionId(1),
    series: 4,
    above: 10,
    upto: 20,
    dropped_ms: None,
    lost_until_ms: None,
};
const DROPPED: Piece = Piece {
    above: 0,
    upto: 10,
    dropped_ms: Some(99),
    ..PIECE
};

const fn entry(position: u64) -> Entry<'static> {
    Entry {
        topic: b"chat/1",
        position,
        time_ms: 100,
        sender: b"ann",
        flags: 1,
        body: b"hello",
    }
}

/// Writes a small backup whose `PIECE` has one block for each position. The output changes before it, as on a node.
fn write_history(positions: &[u64]) -> Vec<u8> {
    let mut writer = Writer::new(preamble(), &header(2)).unwrap();
    for group in Group::all(2) {
        writer.section(section(group)).unwrap();
        writer.row(b"key", b"value").unwrap();
    }
    let (start, mut writer) = writer.continue_in(Vec::new());
    writer.piece(PIECE).unwrap();
    for position in positions {
        let mut block = BlockWriter::default();
        block.push(&entry(*position));
        writer.entries(block.bytes()).unwrap();
    }
    writer.piece(DROPPED).unwrap();
    [start, writer.finish().unwrap()].concat()
}

/// The file has the contents of `write_history(&[11, 20])` in the format of release 0.3.0. Never regenerate it.
#[test]
fn reads_history_in_the_first_format() {
    let mut reader = Reader::open(&include_bytes!("golden-history.backup")[..]).unwrap();
    assert_eq!(reader.next_piece().unwrap(), Some(PIECE));
    for position in [11, 20] {
        assert_eq!(
            reader.next_entries(|it| it == [entry(position)]).unwrap(),
            Some(true)
        );
    }
    assert_eq!(reader.next_entries(|_| ()).unwrap(), None);
    assert_eq!(reader.next_piece().unwrap(), Some(DROPPED));
    assert_eq!(reader.next_piece().unwrap(), None);
}

#[test]
fn refuses_history_that_no_run_could_hold() {
    for positions in [&[10][..], &[21], &[12, 11], &[12, 12]] {
        let expected = "in the history of partition 1: the history entries are malformed";
        assert!(
            refusal(&write_history(positions)).contains(expected),
            "{positions:?}"
        );
    }
}

#[test]
fn reports_a_failure_during_the_history() {
    let backup = write_history(&[11]);
    let frames = frames(&backup);
    let failed = [
        preamble(),
        frames[..frames.len() - 2].concat(),
        failure_note("no replica"),
    ];
    assert_eq!(refusal(&failed.concat()), "the backup failed: no replica");
}

#[test]
fn refuses_every_truncation_and_every_flipped_bit() {
    let backup = write_history(&[11, 20]);
    assert_eq!(read(&backup).unwrap().len(), 3);
    for length in 0..backup.len() {
        let error = read(&backup[..length]).unwrap_err();
        assert!(
            matches!(error, Error::Truncated { offset, .. } if offset == length as u64),
            "{length}: {error}"
        );
    }
    for bit in 0..backup.len() * 8 {
        let mut damaged = backup.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(read(&damaged).is_err(), "bit {bit}");
    }
}

#[test]
fn errors_name_the_place() {
    let backup = write(&golden_rows());
    let manifest = backup.len() - frames(&backup).last().unwrap().len();
    let block = manifest - frames(&backup).iter().nth_back(1).unwrap().len();
    let mut damaged = backup.clone();
    damaged[block + 20] ^= 1;
    let expected = format!("at byte {block}, in partition 1: its checksum does not match");
    assert!(refusal(&damaged).contains(&expected));
    let expected = format!("truncated at byte {}, in the manifest", manifest + 9);
    assert!(refusal(&backup[..manifest + 9]).contains(&expected));
    assert!(refusal(&[&backup[..], b"\n"].concat()).contains("more data follows"));
    assert!(refusal(b"name,password\n").contains("not a MagpieMQ backup"));
    let failed = [preamble(), failure_note("no quorum")].concat();
    assert_eq!(refusal(&failed), "the backup failed: no quorum");
    let incomplete = write_with(&header(3), &golden_rows());
    assert!(refusal(&incomplete).contains("partition 2 is missing"));
}

#[test]
fn refuses_missing_and_repeated_blocks() {
    let backup = write(&golden_rows());
    let frames = frames(&backup);
    // The first frame is a note, which may be missing.
    for at in 1..frames.len() {
        for (before, after) in [(at, at + 1), (at + 1, at)] {
            let (before, after) = (frames[..before].concat(), frames[after..].concat());
            assert!(read(&[preamble(), before, after].concat()).is_err());
        }
    }
}

#[test]
fn refuses_later_versions() {
    let mut backup = write(&golden_rows());
    backup[8] = 2;
    assert!(refusal(&backup).contains("backup format 2, and this release reads up to 1"));
    let mut header = header(2);
    header.data_format = Version(Version::NEWEST.0 + 1);
    let backup = write_with(&header, &golden_rows());
    let loaded = Reader::open(&backup[..]).unwrap().load::<PartitionState>();
    assert!(matches!(loaded, Err(Error::Newer { what, .. }) if what == "data format"));
}

#[test]
fn allocates_nothing_for_a_claimed_length() {
    let backup = write(&golden_rows());
    let start = [preamble(), frames(&backup)[1..3].concat()].concat();
    let crc = u32::from_le_bytes(*start.last_chunk().unwrap());
    let huge_frame = [&start[..], b"R\xff\xff\xff\xff"].concat();
    assert!(refusal(&huge_frame).contains("its length is invalid"));
    let huge_block = frame::encode(crc, frame::ROWS, b"\xff\xff\xff\xff\x00").0;
    assert!(refusal(&[start, huge_block].concat()).contains("cannot be decompressed"));
}

fn any_groups() -> impl Strategy<Value = Vec<Rows>> {
    let short = || vec(any::<u8>(), 0..40);
    let long = (any::<u8>(), 200_000..600_000usize).prop_map(|(byte, length)| vec![byte; length]);
    let value = prop_oneof![30 => short(), 1 => long];
    vec(vec((short(), value), 0..8), 1..4)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

    #[test]
    fn returns_the_rows_or_refuses_the_damage(groups in any_groups(), at: prop::sample::Index, flip in 1..=255u8) {
        let mut backup = write(&groups);
        prop_assert!(read(&backup).unwrap() == groups);
        let at = at.index(backup.len());
        prop_assert!(read(&backup[..at]).is_err());
        backup[at] ^= flip;
        prop_assert!(read(&backup).is_err());
    }

    /// Valid checksums take arbitrary payloads past the first check.
    #[test]
    fn refuses_arbitrary_frames(tail in vec((prop::sample::select(&b"HSYRRRMPF?"[..]), vec(0..20u8, 0..30), any::<bool>()), 0..6)) {
        let backup = write(&golden_rows());
        let mut input = [preamble(), frames(&backup)[1..3].concat()].concat();
        for (kind, mut payload, is_compressed) in tail {
            if is_compressed {
                payload = lz4_flex::block::compress_prepend_size(&payload);
            }
            let crc = u32::from_le_bytes(*input.last_chunk().unwrap());
            input.extend(frame::encode(crc, kind, &payload).0);
        }
        prop_assert!(read(&input).is_err());
    }
}
