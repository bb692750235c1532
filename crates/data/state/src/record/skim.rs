//! Finds the fields of a publish record without decoding it.

use std::ops::Range;

use magpie_codec::QoS;

use super::Reach;
use super::encoding::PUBLISH;
use super::publish::{
    CONTENT_TYPE, CORRELATION_DATA, DEDUP, DELETES, EDITS, EXPIRY, MORE, PROPERTIES,
    PUBLISHED_MS_AT, RESPONSE_TOPIC, SENDER,
};

/// The fields of a publish record that indexing needs, read without decoding the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Skimmed {
    pub(crate) reach: Reach,
    pub(crate) qos: QoS,
    /// The byte range of the topic in the record.
    pub(crate) topic: Range<usize>,
    /// The byte range of the client id.
    pub(crate) client: Range<usize>,
    /// The byte range of the sender.
    pub(crate) sender: Option<Range<usize>>,
    /// Length of the record.
    pub(crate) bytes: usize,
}

/// Skims the record at the start of `bytes`. Returns `None` if it is no publish, has further flags,
/// or is an edit, a delete or a message that was scheduled; the caller must then decode it.
pub(crate) fn skim(bytes: &[u8]) -> Option<Skimmed> {
    let (&kind, &flags) = (bytes.first()?, bytes.get(1)?);
    if kind != PUBLISH || flags & MORE != 0 {
        return None;
    }
    let client = text_at(bytes, PUBLISHED_MS_AT + 8)?;
    let mut at = client.end;
    if flags & DEDUP != 0 {
        at += 10;
    }
    let mut sender = None;
    if flags & SENDER != 0 {
        at = sender.insert(text_at(bytes, at)?).end;
    }
    let topic = text_at(bytes, at)?;
    at = topic.end;
    if flags & PROPERTIES != 0 {
        at = end_of_properties(bytes, at)?;
    }
    let (qos, reach) = Reach::of_flags(flags);
    Some(Skimmed {
        reach,
        qos,
        topic,
        client,
        sender,
        bytes: end_of_bytes(bytes, at)?,
    })
}

/// Where the properties at `at` end; `None` if they refer to another position of the log.
fn end_of_properties(bytes: &[u8], mut at: usize) -> Option<usize> {
    let flags = *bytes.get(at)?;
    if flags & (EDITS | DELETES) != 0 {
        return None;
    }
    at += if flags & EXPIRY == 0 { 1 } else { 5 };
    for text in [CONTENT_TYPE, RESPONSE_TOPIC] {
        if flags & text != 0 {
            at = text_at(bytes, at)?.end;
        }
    }
    if flags & CORRELATION_DATA != 0 {
        at = end_of_bytes(bytes, at)?;
    }
    let pairs = count_at(bytes, at)?;
    (0..pairs).try_fold(at + 4, |at, _| {
        let name = text_at(bytes, at)?;
        Some(text_at(bytes, name.end)?.end)
    })
}

/// The range of the text whose length is at `at`. It may end beyond `bytes`, in which case the next
/// field is not found.
fn text_at(bytes: &[u8], at: usize) -> Option<Range<usize>> {
    let length = u16::from_le_bytes(*bytes.get(at..)?.first_chunk()?);
    Some(at + 2..at + 2 + usize::from(length))
}

/// The end of the binary field whose length is at `at`.
fn end_of_bytes(bytes: &[u8], at: usize) -> Option<usize> {
    let end = (at + 4).checked_add(count_at(bytes, at)?)?;
    (end <= bytes.len()).then_some(end)
}

fn count_at(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}
