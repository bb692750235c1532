//! Pins the meaning of bytes. A round trip would still pass if two fields of a layout changed
//! places.

use bytes::Bytes;

use super::of_record;
use crate::partition::{PartitionAnswer, PartitionCommand, PartitionState, StoredSession};
use crate::{DecodeError, Extensions, Record, Row, StateMachine, TopicMembership};

/// One sample per line: its kind, its bytes in hexadecimal, and the `Debug` form of its value. A
/// row has `key:value`, and the part of the state that it holds. Only the names may change.
const SAMPLES: &str = include_str!("../layouts.txt");

#[test]
fn pinned_bytes_keep_their_meaning() {
    for line in SAMPLES.lines() {
        let (kind, rest) = line.split_once(' ').expect("a kind");
        let (hex, meaning) = rest.split_once(' ').expect("bytes and a value");
        if kind == "row" {
            check_row(hex, meaning);
        } else {
            let bytes = Bytes::from(from_hex(hex));
            let found = read_and_write(kind, bytes.clone());
            // The samples omit an empty extension block, whose `Debug` form grows with each field.
            let empty = format!("extensions: {:?}, ", Extensions::NONE);
            let found = found.map(|(meaning, bytes)| (meaning.replace(&empty, ""), bytes));
            assert_eq!(found, Ok((meaning.to_owned(), bytes)));
        }
    }
}

fn read_and_write(kind: &str, mut bytes: Bytes) -> Result<(String, Bytes), DecodeError> {
    match kind {
        "record" => Record::decode(&mut bytes).map(|it| (format!("{it:?}"), of_record(&it))),
        "partition" => PartitionCommand::decode(&bytes).map(|it| (format!("{it:?}"), it.encode())),
        "answer" => PartitionAnswer::decode(bytes).map(|it| (format!("{it:?}"), it.encode())),
        "session" => StoredSession::decode(bytes).map(|it| (format!("{it:?}"), it.encode())),
        "memberships" => TopicMembership::decode_list(bytes)
            .map(|it| (format!("{it:?}"), TopicMembership::encode_list(&it))),
        _ => panic!("unknown kind of sample: {kind}"),
    }
}

fn check_row(hex: &str, meaning: &str) {
    let (key, value) = hex.split_once(':').expect("a key and a value");
    let row = Row {
        key: from_hex(key),
        value: Some(from_hex(value).into()),
    };
    let mut state = PartitionState::default();
    assert_eq!(state.load(row.clone()), Ok(()), "{meaning}");
    assert!(format!("{state:?}").contains(meaning), "{meaning}");
    assert!(state.rows().contains(&row), "{meaning}");
}

fn from_hex(hex: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal digits");
    (0..hex.len()).step_by(2).map(byte).collect()
}
