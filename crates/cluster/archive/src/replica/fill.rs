//! Writes the pieces of a backup into the holes that await them, one piece at a time and without the erased messages.

use std::sync::Arc;
use std::time::Duration;

use magpie_history::{Error, Fill, Series, Span, entries};
use magpie_state::partition::{DigestFilter, PartitionState};
use magpie_state::{Position, RecordedErasure};
use tokio::time::Instant;

use super::{Archive, ErasureFilter, archived_of, blocking};
use crate::proto::history_fill_reply::Outcome;
use crate::proto::{HistoryFillPage, HistoryFillRange};

/// A piece whose sender has been silent for this long gives way to another sender's.
const YIELD_AFTER: Duration = Duration::from_secs(10);
/// It is abandoned after this time, which covers the retries of a download.
const ABANDON_AFTER: Duration = Duration::from_secs(180);
/// Bytes of the record of erasures that are read at once.
const RECORD_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Filling {
    open: Option<OpenPiece>,
    /// The record of erasures up to the page with this key. The record only grows while history is awaited.
    record: (DigestFilter, Vec<u8>),
}

struct OpenPiece {
    fill: Fill,
    piece: HistoryFillRange,
    token: u64,
    next: u64,
    written_at: Instant,
}

impl Archive {
    /// Takes one page of a piece. Repeating a page does no harm.
    pub async fn fill(&self, series: Arc<Series>, page: HistoryFillPage) -> Result<Outcome, Error> {
        let piece = page.piece.unwrap_or_default();
        let mut filling = Arc::clone(&self.filling).lock_owned().await;
        let is_own = |it: &OpenPiece| (it.token, it.piece) == (page.token, piece);
        match &filling.open {
            Some(open) if is_own(open) && open.next == page.number => {}
            Some(open) if is_own(open) && open.next - 1 == page.number => return Ok(Outcome::Done),
            _ if page.number > 0 => return Ok(Outcome::Skip),
            Some(open) if open.token != page.token && open.written_at.elapsed() < YIELD_AFTER => {
                return Ok(Outcome::Later);
            }
            _ => {
                let span = Span {
                    above: piece.above,
                    upto: piece.upto.min(self.awaited()),
                };
                let Some(hole) = series.view().holes(span).pop() else {
                    return Ok(Outcome::Skip);
                };
                let fill = match blocking(move || series.fill(hole)).await {
                    Err(Error::NoHole) => return Ok(Outcome::Skip),
                    fill => fill?,
                };
                // The fill has the pending erasures. In this order, one that is completed meanwhile is not missed.
                self.read_record(&mut filling.record).await?;
                filling.open = Some(OpenPiece {
                    fill,
                    piece,
                    token: page.token,
                    next: 0,
                    written_at: Instant::now(),
                });
            }
        }
        let now = Instant::now();
        let pending = self.group.with_state(ErasureFilter::pending);
        let filter = pending.with_record(filling.record.0.clone());
        blocking(move || {
            let mut open = filling.open.take().expect("a piece is open");
            for entry in entries(&page.entries)? {
                if !open.fill.span().contains(entry.position) {
                    continue;
                }
                if let Some(stored) = filter.judge(&entry).apply(&entry) {
                    open.fill.push_entry(&stored)?;
                } else {
                    magpie_failpoint::case!(
                        "a fill omits an erased message",
                        filling
                            .record
                            .0
                            .reason(&archived_of(&entry), Position(entry.position))
                            .is_some()
                    );
                }
            }
            if page.is_last {
                open.fill.finish()?
            } else {
                filling.open = Some(OpenPiece {
                    next: open.next + 1,
                    written_at: now,
                    ..open
                })
            }
            Ok(Outcome::Done)
        })
        .await
    }

    /// Frees what a fill that has stalled or ended still holds.
    pub async fn tidy_fill(&self) {
        let Ok(mut filling) = Arc::clone(&self.filling).try_lock_owned() else {
            return;
        };
        let is_stalled = filling
            .open
            .as_ref()
            .is_some_and(|it| it.written_at.elapsed() > ABANDON_AFTER);
        if is_stalled || (!filling.record.1.is_empty() && self.awaited() == 0) {
            let _ = magpie_task::spawn_blocking(move || *filling = Filling::default()).await;
        }
    }

    /// Deletes an unfinished piece, which may have the messages of newer erasures. Its sender repeats it.
    pub(super) async fn abandon_fill(&self) {
        let mut filling = Arc::clone(&self.filling).lock_owned().await;
        if filling.open.is_some() {
            let _ = magpie_task::spawn_blocking(move || filling.open = None).await;
        }
    }

    async fn read_record(
        &self,
        (filter, last_key): &mut (DigestFilter, Vec<u8>),
    ) -> Result<(), Error> {
        let pages = PartitionState::ERASURE_PAGES;
        let index = self.group.with_state(|it| it.erasure_record().changed_at());
        let unreadable = |source| Error::Io {
            path: "the record of erasures".into(),
            source,
        };
        if last_key.is_empty() {
            pages.clone_into(last_key);
        }
        loop {
            let rows = self
                .group
                .stored_rows(index, pages, last_key.clone(), RECORD_BYTES)
                .await
                .map_err(unreadable)?;
            if rows.is_empty() {
                return Ok(());
            }
            for (key, page) in rows {
                let erasures = RecordedErasure::decode_all(page)
                    .map_err(|it| unreadable(std::io::Error::other(it)))?;
                erasures.iter().for_each(|it| filter.insert(it));
                *last_key = key;
                tokio::task::yield_now().await;
            }
        }
    }
}
