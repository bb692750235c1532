//! The last pass over the messages: it writes the parts of the backup, and the id map.
//!
//! ```text
//! record = partition rule piece topic position [draft]
//! ```
//!
//! A record without a draft removes the message at its position, which sorts right behind it.

use std::io::{self, Write};
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use magpie_backup::{Header, Piece, Writer};
use magpie_codec::{IdScheme, MessageId};
use magpie_history::{BlockWriter, Entry};
use magpie_state::{HistoryRules, PartitionId, Position, partition_of};
use serde::Serialize;

use crate::findings::Findings;
use crate::output::{ID_MAP, Output};
use crate::record::{Draft, Link, put_name, take_name_bytes};
use crate::rules::Rule;
use crate::sorter::{Sorted, Sorter};
use crate::{MessageCounts, RuleReport};

const BLOCK_BYTES: usize = 64 << 10;

pub(crate) struct History {
    pub(crate) rules: Vec<Rule>,
    pub(crate) message_bytes_max: usize,
    partitions: u16,
    scheme: IdScheme,
    now_ms: u64,
    sorter: Sorter,
}

/// A line of the id map.
#[derive(Serialize)]
struct Mapping<'a> {
    topic: &'a str,
    id: &'a str,
    new_id: &'a str,
}

impl History {
    pub(crate) fn new(scratch: &Path, rules: Vec<Rule>, header: &Header) -> Self {
        Self {
            rules,
            message_bytes_max: 0,
            partitions: header.partitions,
            scheme: IdScheme::new(header.cluster.0),
            now_ms: header.started_ms,
            sorter: Sorter::new(scratch),
        }
    }

    /// Checks the next message of the timeline against the rules, and makes space for it.
    pub(crate) fn reserve(&mut self, index: u64, draft: &Draft<'_>, findings: &Findings) {
        let Draft { origin, topic, .. } = *draft;
        let partition = partition_of(topic, self.partitions);
        let [mut is_covered, mut is_kept, mut has_edits] = [false; 3];
        let is_qos0 = draft.archived().is_qos0();
        for rule in self.rules.iter_mut().filter(|it| it.covers(topic, is_qos0)) {
            is_covered = true;
            is_kept |= rule.reserve(partition, index, draft);
            has_edits |= rule.limits.edit_within_s > 0;
        }
        if draft.is_amendment() && !has_edits {
            findings.warn(origin, "edits and deletes whose rule lacks \"edit_within_s\", so new ones are not verified");
        }
        if !is_covered && is_qos0 {
            let cause = format!(
                "no history rule keeps the QoS 0 messages of {topic:?}: add \"qos0\": true to its rule"
            );
            findings.conflict(origin, cause);
        } else if !is_covered {
            let cause =
                format!("no history rule covers {topic:?}: add a line of the type \"rule\"");
            findings.conflict(origin, cause);
        } else if !is_kept {
            findings.warn(
                origin,
                "messages that expire at once, being older than their rule's \"for_s\"",
            );
        } else if (draft.archived().expires_ms()).is_some_and(|at| at <= self.now_ms) {
            findings.warn(origin, "messages that expire at once by their \"expiry_s\"");
        }
    }

    pub(crate) fn id(&self, topic: &str, position: Position) -> MessageId {
        MessageId::new(
            partition_of(topic, self.partitions).0,
            position.0,
            self.scheme,
        )
    }

    pub(crate) fn add(&mut self, position: Position, draft: &Draft<'_>) -> io::Result<()> {
        let bytes = draft.topic.len() + draft.sender.len() + draft.body.len();
        self.message_bytes_max = self.message_bytes_max.max(bytes);
        self.push(position, draft.topic, draft.archived().is_qos0(), |out| {
            draft.put(out)
        })
    }

    /// Leaves out a message, whether it is added before or after this call.
    pub(crate) fn remove(&mut self, position: Position, topic: &str) -> io::Result<()> {
        self.push(position, topic, false, |_| {})
    }

    fn push(
        &mut self,
        position: Position,
        topic: &str,
        is_qos0: bool,
        end: impl Fn(&mut Vec<u8>),
    ) -> io::Result<()> {
        let partition = partition_of(topic, self.partitions);
        for (number, rule) in self.rules.iter().enumerate() {
            if rule.covers(topic, is_qos0) {
                self.sorter.push(|out| {
                    put_piece(out, partition, number, rule.piece_of(partition, position));
                    put_name(out, topic);
                    out.put_u64(position.0);
                    end(out);
                })?;
            }
        }
        Ok(())
    }

    /// `stored` has the same rules in the same order, with their ids, and so has `reports`.
    pub(crate) fn write(
        self,
        output: &Output<'_>,
        stored: &HistoryRules,
        reports: &mut [RuleReport],
    ) -> io::Result<MessageCounts> {
        let mut records = self.sorter.finish()?;
        let mut map = output.create(ID_MAP)?;
        let mut counts = MessageCounts::default();
        for partition in output.header.parts() {
            let mut part = output.begin_part(partition)?;
            for (number, rule) in self.rules.iter().enumerate() {
                let mut list_once = |position, draft: &Draft<'_>| {
                    reports[number].messages += u64::from(rule.keeps(draft));
                    let is_qos0 = draft.archived().is_qos0();
                    if self.rules[..number]
                        .iter()
                        .any(|it| it.covers(draft.topic, is_qos0))
                    {
                        return Ok(());
                    }
                    count(&mut counts, draft);
                    write_mapping(
                        &mut map,
                        draft,
                        MessageId::new(partition.0, position, self.scheme),
                    )
                };
                let pieces = rule.pieces(partition, output.index);
                for (piece, span) in pieces.into_iter().enumerate().rev() {
                    part.piece(Piece {
                        partition,
                        series: stored.rules[number].id,
                        above: span.above,
                        upto: span.upto,
                        dropped_ms: None,
                        lost_until_ms: None,
                    })?;
                    let mut key = Vec::new();
                    put_piece(&mut key, partition, number, piece);
                    write_piece(&mut records, &key, &mut part, &mut list_once)?;
                }
            }
            part.finish()?.flush()?;
        }
        assert!(records.peek().is_none(), "each message is in a piece");
        map.flush()?;
        Ok(counts)
    }
}

/// A part has its newest piece first, so that a running cluster gets the recent history first.
fn put_piece(out: &mut Vec<u8>, partition: PartitionId, rule: usize, piece: usize) {
    out.put_u16(partition.0);
    out.push(rule as u8);
    out.put_u32(!(piece as u32));
}

fn write_piece(
    records: &mut Sorted,
    key: &[u8],
    part: &mut Writer<impl Write>,
    mut visit: impl FnMut(u64, &Draft<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut block = BlockWriter::default();
    let mut removed = None;
    while let Some(mut record) = records.peek_in(key) {
        let topic = take_name_bytes(&mut record);
        let position = record.get_u64();
        if record.is_empty() {
            removed = Some(position);
        } else if removed != Some(position) {
            if block.bytes().len() >= BLOCK_BYTES {
                part.entries(std::mem::take(&mut block).bytes())?;
            }
            let draft = Draft::read(record);
            block.push(&Entry {
                topic,
                position,
                time_ms: draft.time_ms,
                sender: draft.sender,
                flags: draft.flags,
                body: draft.body,
            });
            visit(position, &draft)?;
        }
        records.advance()?;
    }
    part.entries(block.bytes())
}

const fn count(counts: &mut MessageCounts, draft: &Draft<'_>) {
    counts.messages += 1;
    match draft.link {
        Some((Link::Edit, _)) => counts.edits += 1,
        Some((Link::Delete, _)) => counts.deletes += 1,
        Some((Link::Reply, _)) => counts.replies += 1,
        Some((Link::Reaction, _)) => counts.reactions += 1,
        Some((Link::Event, _)) | None => {}
    }
}

fn write_mapping(map: &mut impl Write, draft: &Draft<'_>, new_id: MessageId) -> io::Result<()> {
    if draft.id.is_empty() {
        return Ok(());
    }
    let new_id = new_id.text();
    let mapping = Mapping {
        topic: draft.topic,
        id: draft.id,
        new_id: new_id.as_str(),
    };
    serde_json::to_writer(&mut *map, &mapping)?;
    map.write_all(b"\n")
}
