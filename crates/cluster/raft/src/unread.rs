//! Bounds the memory of entries that wait to be applied.
//!
//! openraft collects all newly committed entries before it applies the first, and a follower that
//! catches up can commit gigabytes at once. So it gets placeholders for the commands beyond the
//! first chunk, which the driver reads as it reaches them.

use std::io;
use std::ops::Range;

use futures::stream::{self, Stream, TryStreamExt as _};
use openraft::storage::EntryResponder;

use super::entry::{Entry, Payload, Types};
use super::log_store::LogStore;

/// Bytes of entries read from the log at a time.
const READ_BYTES: usize = 1 << 20;

/// The entries of `range`, with placeholders for the later commands.
pub(super) async fn entries(store: &LogStore, range: Range<u64>) -> io::Result<Vec<Entry>> {
    let mut entries = store.read_entries(range.clone(), READ_BYTES).await?;
    let next = entries.last().map_or(range.end, |it| it.log_id.index + 1);
    for log_id in (next..range.end).map_while(|index| store.id_at(index)) {
        let index = log_id.index;
        if store.is_command(index) {
            let payload = Payload::Unread;
            entries.push(Entry { log_id, payload });
        } else {
            entries.extend(store.read_entries(index..index + 1, 0).await?);
        }
    }
    Ok(entries)
}

/// Replaces the placeholders among committed entries.
pub(super) fn read(
    store: &LogStore,
    entries: impl Stream<Item = io::Result<EntryResponder<Types>>> + Unpin,
) -> impl Stream<Item = io::Result<EntryResponder<Types>>> {
    let chunk = Vec::<Entry>::new().into_iter();
    stream::try_unfold(
        (entries, chunk),
        move |(mut entries, mut chunk)| async move {
            let Some((mut entry, responder)) = entries.try_next().await? else {
                return Ok(None);
            };
            if matches!(entry.payload, Payload::Unread) {
                let id = entry.log_id;
                if chunk.as_slice().last().is_none_or(|it| it.log_id < id) {
                    let read = store.read_entries(id.index..u64::MAX, READ_BYTES);
                    chunk = read.await?.into_iter();
                }
                let found = chunk.find(|it| it.log_id == id);
                entry = found.ok_or_else(|| io::Error::other(format!("entry {id} is missing")))?;
            }
            Ok(Some(((entry, responder), (entries, chunk))))
        },
    )
}
