//! The entries of a series that are not in a run yet, in the order of their positions. The Raft log is their journal.

use crate::{Entry, Selection, Span};

#[derive(Clone, Debug, Default)]
pub(crate) struct Memtable {
    /// The positions for which it has all entries.
    pub(crate) span: Span,
    items: Vec<Item>,
    /// The topic, sender and body of each item, concatenated.
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Item {
    position: u64,
    time_ms: u64,
    at: usize,
    topic_bytes: u32,
    sender_bytes: u32,
    body_bytes: u32,
    flags: u8,
}

impl Memtable {
    /// An empty one that continues after `position`.
    pub(crate) fn after(position: u64) -> Self {
        Self {
            span: Span {
                above: position,
                upto: position,
            },
            ..Self::default()
        }
    }

    pub(crate) fn push(&mut self, entry: &Entry<'_>) {
        debug_assert!(
            entry.position > self.span.above,
            "the runs have the older entries"
        );
        debug_assert!(
            self.items
                .last()
                .is_none_or(|last| last.position <= entry.position),
            "entries arrive in the order of the log"
        );
        let length =
            |bytes: &[u8]| u32::try_from(bytes.len()).expect("a message is far below 4 GiB");
        self.items.push(Item {
            position: entry.position,
            time_ms: entry.time_ms,
            at: self.bytes.len(),
            topic_bytes: length(entry.topic),
            sender_bytes: length(entry.sender),
            body_bytes: length(entry.body),
            flags: entry.flags,
        });
        for part in [entry.topic, entry.sender, entry.body] {
            self.bytes.extend_from_slice(part);
        }
    }

    pub(crate) const fn memory(&self) -> usize {
        self.bytes.len() + self.items.len() * size_of::<Item>()
    }

    /// The selected entries, by topic and position.
    pub(crate) fn select(&self, selection: &Selection<'_>) -> Vec<Entry<'_>> {
        let first = (self.items).partition_point(|item| item.position <= selection.span.above);
        let items = self.items[first..].iter();
        let mut entries: Vec<_> = items
            .take_while(|item| item.position <= selection.span.upto)
            .map(|item| self.entry(item))
            .filter(|entry| selection.includes(entry))
            .collect();
        // Sorting the keys moves a third of the bytes that sorting the entries would.
        entries.sort_by_cached_key(|entry| entry.topic);
        entries
    }

    fn entry(&self, item: &Item) -> Entry<'_> {
        let (topic, rest) = self.bytes[item.at..].split_at(item.topic_bytes as usize);
        let (sender, rest) = rest.split_at(item.sender_bytes as usize);
        Entry {
            topic,
            position: item.position,
            time_ms: item.time_ms,
            sender,
            flags: item.flags,
            body: &rest[..item.body_bytes as usize],
        }
    }
}
