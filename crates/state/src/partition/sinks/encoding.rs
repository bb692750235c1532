//! Encodes the sinks' commands and row. Decoding copies names, so that the state does not keep a command's buffer alive.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::TopicFilter;

use super::{
    SinkCommand, SinkCursor, SinkProgress, SinkRule, SinkRules, SinkStep, SinkWindow, Sinks,
    dead_letter_record, table,
};
use crate::record::read_position;
use crate::wire::{
    finish, put_list, put_option, put_text, read_bool, read_filter, read_list, read_option,
    read_topic, read_u8, read_u64,
};
use crate::{DecodeError, Record};

const RULES: u8 = 1;
const STEP: u8 = 2;

impl SinkCommand {
    pub(in crate::partition) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Rules(SinkRules { revision, rules }) => {
                out.put_u8(RULES);
                out.put_u64_le(*revision);
                put_list(out, rules, |out, rule| {
                    out.put_u64_le(rule.id);
                    put_filters(out, &rule.filters);
                    out.put_u8(u8::from(rule.reads_history));
                    out.put_u8(u8::from(rule.is_suspended));
                });
            }
            Self::Step(step) => {
                out.put_u8(STEP);
                out.put_u64_le(step.sink);
                put_cursor(out, &step.from);
                put_cursor(out, &step.to);
                out.put_u64_le(step.delivered);
                out.put_u64_le(step.rejected);
                out.put_u8(u8::from(step.dead_letter.is_some()));
                if let Some(message) = &step.dead_letter {
                    dead_letter_record(Arc::clone(message)).encode(out);
                }
            }
        }
    }

    pub(in crate::partition) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        match read_u8(buf, "sink command")? {
            RULES => Ok(Self::Rules(SinkRules {
                revision: read_u64(buf, "revision of the sinks")?,
                rules: read_list(buf, "sinks", |buf| {
                    Ok(SinkRule {
                        id: read_u64(buf, "sink")?,
                        filters: read_filters(buf)?,
                        reads_history: read_bool(buf, "sink")?,
                        is_suspended: read_bool(buf, "sink")?,
                    })
                })?,
            })),
            STEP => Ok(Self::Step(SinkStep {
                sink: read_u64(buf, "sink")?,
                from: read_cursor(buf)?,
                to: read_cursor(buf)?,
                delivered: read_u64(buf, "sink counter")?,
                rejected: read_u64(buf, "sink counter")?,
                dead_letter: match read_bool(buf, "dead letter")?.then(|| Record::decode(buf)) {
                    None => None,
                    Some(Ok(Record::Publish(publish))) => Some(publish.message),
                    Some(_) => return Err(DecodeError::new("dead letter", "not a message")),
                },
            })),
            _ => Err(DecodeError::new("sink command", "unknown")),
        }
    }
}

impl Sinks {
    pub(in crate::partition) fn key(&self) -> Option<Vec<u8>> {
        (self.revision > 0 || !self.sinks.is_empty()).then(|| vec![table::SINKS])
    }

    pub(in crate::partition) fn value(&self) -> Option<Vec<u8>> {
        self.key()?;
        let mut out = Vec::new();
        out.put_u64_le(self.revision);
        put_list(&mut out, &self.sinks, |out, sink| {
            out.put_u64_le(sink.id);
            out.put_u64_le(sink.start);
            put_cursor(out, &sink.cursor);
            out.put_u64_le(sink.delivered);
            out.put_u64_le(sink.dead_letters);
            out.put_u64_le(sink.missed);
            put_filters(out, &sink.filters);
            put_list(out, &sink.gaps, |out, gap| {
                out.put_u64_le(gap.start);
                out.put_u64_le(gap.end);
            });
        });
        Some(out)
    }

    pub(in crate::partition) fn load(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.revision = read_u64(&mut value, "revision of the sinks")?;
        self.sinks = read_list(&mut value, "sinks", |buf| {
            Ok(SinkProgress {
                id: read_u64(buf, "sink")?,
                start: read_u64(buf, "sink")?,
                cursor: read_cursor(buf)?,
                delivered: read_u64(buf, "sink counter")?,
                dead_letters: read_u64(buf, "sink counter")?,
                missed: read_u64(buf, "sink counter")?,
                filters: read_filters(buf)?,
                gaps: read_list(buf, "gaps of a sink", |buf| {
                    Ok(read_u64(buf, "gap")?..read_u64(buf, "gap")?)
                })?,
            })
        })?;
        finish(&value, "sinks")
    }
}

fn put_filters(out: &mut impl BufMut, filters: &[TopicFilter]) {
    put_list(out, filters, |out, it| put_text(out, it.as_str()));
}

fn read_filters(buf: &mut Bytes) -> Result<Vec<TopicFilter>, DecodeError> {
    read_list(buf, "filters of a sink", |buf| {
        Ok(read_filter(buf, "filter of a sink")?.compact())
    })
}

fn put_cursor(out: &mut impl BufMut, cursor: &SinkCursor) {
    out.put_u64_le(cursor.done);
    put_option(out, cursor.window.as_ref(), |out, window| {
        out.put_u64_le(window.upto);
        put_text(out, window.topic.as_str());
        out.put_u64_le(window.position.0);
    });
}

fn read_cursor(buf: &mut Bytes) -> Result<SinkCursor, DecodeError> {
    let done = read_u64(buf, "sink cursor")?;
    let window = read_option(buf, "sink window", |buf| {
        Ok(SinkWindow {
            upto: read_u64(buf, "sink window")?,
            topic: read_topic(buf, "topic name")?.compact(),
            position: read_position(buf)?,
        })
    })?;
    Ok(SinkCursor { done, window })
}
