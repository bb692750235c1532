//! The last part of a backup: each partition's history and sink backlogs, from the end of the base to the end of its section.
//!
//! Pages go from a replica straight to the client, one at a time. What expires or is erased meanwhile is left out.

use std::time::Duration;

use bytes::Bytes;
use magpie_archive::proto::{HistoryExportReply, HistoryExportRequest, HistorySeries};
use magpie_backup::{Piece, Writer};
use magpie_history::Span;
use magpie_state::partition::SinkProgress;
use magpie_state::{NodeId, PartitionId};
use magpie_task::Backoff;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{BackupError, send, spool};
use crate::backup::Backups;

/// The timeout of one replica's answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// How long a page is retried, while replicas restart or repair a file. Clients give up after 60 s of silence.
const RETRY_FOR: Duration = Duration::from_secs(25);

const AWAITED: &str = "history is still being restored, so a backup would lack it: finish `magpie ctl restore-history` first, or pass --no-history";

/// The series that a backup has yet to copy.
pub(super) struct Export {
    backups: Backups,
    /// Each with its partition, and the positions to copy.
    series: Vec<(PartitionId, Span, HistorySeries)>,
    /// The node that answered last. It is asked first, so that a stalled one does not delay every page.
    source: NodeId,
}

impl Export {
    /// Lists the series of some partitions, each with the positions to copy.
    pub(super) async fn list(
        backups: Backups,
        spans: impl Iterator<Item = (PartitionId, Span)>,
        omits_history: bool,
    ) -> Result<Self, BackupError> {
        let mut this = Self {
            source: backups.partitions.local.node,
            series: Vec::new(),
            backups,
        };
        for (partition, span) in spans {
            let listed = this.ask(partition, request(partition, None, span)).await?;
            if listed.awaited > 0 && !omits_history {
                return Err(BackupError::Refused(AWAITED));
            }
            // A restore of this backup awaits the older part of a backlog again.
            let span = Span {
                above: span.above.max(listed.awaited),
                ..span
            };
            let wanted = listed
                .series
                .into_iter()
                .filter(|it| is_backlog(it) || !omits_history);
            this.series.extend(wanted.map(|it| (partition, span, it)));
        }
        // Backlogs shrink as their sinks deliver them, so they come first.
        this.series.sort_by_key(|(.., it)| !is_backlog(it));
        Ok(this)
    }

    /// The size of the series before compression.
    pub(super) fn bytes(&self) -> u64 {
        self.series.iter().map(|(.., it)| it.bytes).sum()
    }

    /// Leaves out all series.
    pub(super) fn clear(&mut self) {
        self.series.clear();
    }

    /// Sends all series and then the manifest. Returns their size. The pieces of a series ascend, unless `is_newest_first`.
    pub(super) async fn send(
        mut self,
        mut writer: Writer<Vec<u8>>,
        is_newest_first: bool,
        output: &mpsc::Sender<Bytes>,
    ) -> Result<u64, BackupError> {
        let mut sent = 0;
        for (partition, span, HistorySeries { id, .. }) in std::mem::take(&mut self.series) {
            let piece = |above, upto, dropped_ms| Piece {
                partition,
                series: id,
                above,
                upto,
                dropped_ms,
                lost_until_ms: None,
            };
            let mut left = span;
            let mut open = None;
            let mut floor = 0;
            let mut floor_ms = 0;
            while left.above < left.upto {
                let (asked, after) = open.take().unwrap_or((left, None));
                let is_first_page = after.is_none();
                let request = HistoryExportRequest {
                    after,
                    is_newest_first,
                    ..request(partition, Some(id), asked)
                };
                let page = self.ask(partition, request).await?;
                (floor, floor_ms) = (page.floor.max(floor), page.floor_ms.max(floor_ms));
                let above = asked.above.max(page.floor).max(page.above);
                let upto = page.upto;
                let begins = (is_first_page && above < upto).then(|| piece(above, upto, None));
                match page.next {
                    Some(after) => open = Some((Span { above, upto }, Some(after))),
                    None if is_newest_first => {
                        left = Span {
                            above: left.above.max(floor),
                            upto: above.min(upto),
                        }
                    }
                    None => left.above = upto,
                }
                // The copy itself may find damage, after the partition's state was read.
                let gaps = page.gaps.iter().map(|gap| Piece {
                    lost_until_ms: Some(gap.until_ms),
                    ..piece(gap.above, gap.upto, None)
                });
                let ends = gaps.chain([piece(0, floor, Some(floor_ms))]);
                let ends: Vec<_> = ends.filter(|_| left.above >= left.upto).collect();
                let compress = move || {
                    begins.map_or(Ok(()), |piece| writer.piece(piece))?;
                    if !page.entries.is_empty() {
                        writer.entries(&page.entries)?;
                    }
                    ends.into_iter().try_for_each(|piece| writer.piece(piece))?;
                    Ok(writer.continue_in(Vec::new()))
                };
                let frames;
                (frames, writer) = spool::blocking(compress).await?;
                sent += send(output, frames).await?;
            }
        }
        let end = spool::blocking(move || writer.finish()).await?;
        Ok(sent + send(output, end).await?)
    }

    /// Asks the replicas of a partition in turn, until one answers.
    async fn ask(
        &mut self,
        partition: PartitionId,
        request: HistoryExportRequest,
    ) -> Result<HistoryExportReply, BackupError> {
        let control = &self.backups.control;
        let deadline = Instant::now() + RETRY_FOR;
        let mut cause = String::new();
        while Instant::now() < deadline {
            let placed = control.state(|state| state.placement().get(&partition).cloned());
            let mut replicas = placed.unwrap_or_default();
            self.backups.members.put_slow_last(&mut replicas);
            replicas.sort_by_key(|node| *node != self.source);
            for node in replicas {
                let calls = &self.backups.partitions.calls;
                match calls.node(node, request.clone(), ANSWER_WITHIN).await {
                    Ok(reply) => {
                        self.source = node;
                        return Ok(reply);
                    }
                    Err(error) => cause = format!(" (node {node}: {error})"),
                }
            }
            Backoff::Background.pause().await;
        }
        Err(BackupError::Unavailable(format!(
            "no reachable replica has all history and sink backlogs of partition {partition}{cause}"
        )))
    }
}

const fn is_backlog(series: &HistorySeries) -> bool {
    SinkProgress::sink_of_series(series.id).is_some()
}

fn request(
    partition: PartitionId,
    series: Option<u64>,
    Span { above, upto }: Span,
) -> HistoryExportRequest {
    HistoryExportRequest {
        partition: partition.0.into(),
        series,
        above,
        upto,
        after: None,
        is_newest_first: false,
    }
}
