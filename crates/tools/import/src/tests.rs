//! Imports lines, and reads the backup back. Batches and chunks are tiny here.
#![expect(clippy::unwrap_used, reason = "tests")]

mod chats;
mod ids;
mod input;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Cursor;

use magpie_backup::Reader;
use magpie_codec::MessageId;
use magpie_state::partition::PartitionState;
use magpie_state::{Archived, LogMessage, Position, TopicMembership};
use serde_json::Value;

use crate::{Error, ID_MAP, Import, Report, Settings, Source};

const RULE: &str = r#"{"type":"rule","filter":"+","for_s":3153600000,"edit_within_s":1}"#;

struct Imported {
    report: Report,
    /// By position.
    messages: Vec<LogMessage>,
    /// By old id.
    ids: BTreeMap<String, MessageId>,
    states: Vec<PartitionState>,
}

impl Imported {
    fn payloads(&self) -> String {
        let payloads = self.messages.iter().map(|it| &it.message.payload[..]);
        String::from_utf8(Vec::from_iter(payloads).join(&b' ')).unwrap()
    }

    fn position(&self, id: &str) -> Position {
        Position(self.ids[id].parts().1)
    }

    fn count_upto(&self, position: Position) -> usize {
        self.messages.partition_point(|it| it.position <= position)
    }

    fn memberships(&self, user: &str) -> Vec<TopicMembership> {
        let of_user = |it: &PartitionState| it.memberships().of_user(user, "", usize::MAX);
        self.states.iter().flat_map(of_user).collect()
    }
}

fn message(fields: &str) -> String {
    format!(r#"{{"type":"message","topic":"a",{fields}}}"#)
}

/// A message with the fields that a dump always writes.
fn dumped(id: &str, fields: &str) -> String {
    message(&format!(r#""id":"{id}","qos":1,"retain":false,{fields}"#))
}

fn membership(fields: &str) -> String {
    format!(r#"{{"type":"membership","user":"ann","filter":"a",{fields}}}"#)
}

/// Imports the lines, and then [`RULE`].
fn import(lines: &[String]) -> Result<Imported, Error> {
    import_bytes(format!("{}\n{RULE}", lines.join("\n")).into())
}

fn problems(lines: &[String]) -> Vec<String> {
    match import(lines).map(|it| it.report) {
        Err(Error::Invalid { listed, .. }) => listed,
        other => panic!("{other:?}"),
    }
}

fn import_bytes(input: Vec<u8>) -> Result<Imported, Error> {
    let home = tempfile::tempdir().unwrap();
    let to = home.path().join("backup");
    let import = Import {
        sources: vec![Source::Stream("in", Box::new(Cursor::new(input)))],
        to: Some(to.clone()),
        scratch: None,
        settings: Settings {
            partitions: 2,
            direct_filters: vec!["direct/+".into()],
            ..Settings::default()
        },
    };
    let report = import.run().inspect_err(|_| assert!(!to.exists()))?;
    let path = report.backup.as_ref().unwrap();
    let mut backup = Reader::open(File::open(path).unwrap()).unwrap();
    backup.next_section().unwrap();
    let mut states = Vec::new();
    let mut messages = Vec::new();
    while backup.next_section().unwrap().is_some() {
        read_part(&format!("{path}.part{}", states.len()), &mut messages);
        states.push(backup.load().unwrap());
    }
    messages.sort_by_key(|it| it.position);
    let mut ids = BTreeMap::new();
    for line in fs::read_to_string(to.join(ID_MAP)).unwrap().lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        let [old, new] = ["id", "new_id"].map(|it| line[it].as_str().unwrap());
        assert!(ids.insert(old.into(), new.parse().unwrap()).is_none());
    }
    Ok(Imported {
        report,
        messages,
        ids,
        states,
    })
}

/// The reader verifies that the entries are in order, and within their pieces.
fn read_part(path: &str, messages: &mut Vec<LogMessage>) {
    let mut part = Reader::open(File::open(path).unwrap()).unwrap();
    while let Some(piece) = part.next_piece().unwrap() {
        let decode = |it: &magpie_history::Entry<'_>| {
            let archived = Archived {
                topic: it.topic,
                published_ms: it.time_ms,
                sender: it.sender,
                flags: it.flags,
                body: it.body,
            };
            archived
                .decode(piece.partition, Position(it.position))
                .unwrap()
        };
        while let Some(block) = part
            .next_entries(|it| Vec::from_iter(it.iter().map(decode)))
            .unwrap()
        {
            messages.extend(block);
        }
    }
}
