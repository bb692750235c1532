//! Encodes the sinks' commands and row. Decoding copies names, so that the state does not keep a command's buffer alive.

use bytes::{BufMut, Bytes};

use super::{
    Qos0Periods, SinkCommand, SinkCursor, SinkOmissions, SinkProgress, SinkRule, SinkRules,
    SinkStep, SinkWindow, Sinks, table,
};
use crate::wire::{Decoded, Wire, layout, read, read_compact, read_whole};
use crate::{DecodeError, Publish};

layout! {
    enum SinkCommand {
        1 => Rules(rules) since SINKS with (rules.rules),
        2 => Step(step) since SINKS,
        3 => StepOver(step, omissions) since SINK_TEMPLATES,
    }
}
layout! { struct SinkOmissions { filtered, expired } }
layout! { struct SinkRules { revision, rules } }
layout! { struct SinkCursor { done, window } }
layout! { struct SinkWindow { upto, topic: read_compact, position } }
layout! {
    struct SinkProgress {
        id, start, cursor, delivered, dead_letters, missed, filters: read_compact, gaps,
    }
}

impl Wire for SinkRule {
    fn put(&self, out: &mut impl BufMut) {
        self.id.put(out);
        self.filters.put(out);
        self.reads_history.put(out);
        [self.is_suspended, self.stores_qos0].put(out);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        let id = read(buf, what)?;
        let filters = read_compact(buf, what)?;
        let reads_history = read(buf, what)?;
        let [is_suspended, stores_qos0] = read(buf, what)?;
        Ok(Self {
            id,
            filters,
            reads_history,
            is_suspended,
            stores_qos0,
        })
    }
}

impl Wire for SinkStep {
    fn put(&self, out: &mut impl BufMut) {
        self.sink.put(out);
        self.from.put(out);
        self.to.put(out);
        self.delivered.put(out);
        self.rejected.put(out);
        self.dead_letter.clone().map(Publish::from_broker).put(out);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        Ok(Self {
            sink: read(buf, what)?,
            from: read(buf, what)?,
            to: read(buf, what)?,
            delivered: read(buf, what)?,
            rejected: read(buf, what)?,
            dead_letter: Option::<Publish>::read(buf, "dead letter")?.map(|it| it.message),
        })
    }
}

impl Sinks {
    pub(in crate::partition) fn key(&self) -> Option<Vec<u8>> {
        (self.revision > 0 || !self.sinks.is_empty()).then(|| vec![table::SINKS])
    }

    pub(in crate::partition) fn value(&self) -> Option<Vec<u8>> {
        self.key()?;
        let mut out = self.revision.to_row();
        self.sinks.put(&mut out);
        self.qos0.put_trailing(&mut out);
        Some(out)
    }

    pub(in crate::partition) fn load(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.revision = read(&mut value, "sinks")?;
        self.sinks = read(&mut value, "sinks")?;
        self.qos0 = Qos0Periods::read_trailing(value)?;
        Ok(())
    }

    pub(in crate::partition) fn omissions_key(&self) -> Option<Vec<u8>> {
        (!self.omissions.is_empty()).then(|| vec![table::SINK_OMISSIONS])
    }

    pub(in crate::partition) fn omissions_value(&self) -> Option<Vec<u8>> {
        self.omissions_key().map(|_| self.omissions.to_row())
    }

    pub(in crate::partition) fn load_omissions(&mut self, value: Bytes) -> Result<(), DecodeError> {
        self.omissions = read_whole(value, "omissions of sinks")?;
        Ok(())
    }
}
