//! Fills a hole in a replica's history from another replica. One call serves new replicas, snapshots and damaged files.
//!
//! A hole counts as lost only when every other member of the Raft group has answered that it lacks all of it. While one is unreachable, the
//! hole stays, and other replicas serve the reads. So does one that awaits a backup or a missing file. A loss of history is committed as a gap before the hole is closed, so that readers are
//! notified. Only the leader can do that. A replica that has a damaged file there then closes the hole with its intact blocks, or else the
//! leader with nothing, and the others copy the result.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magpie_failpoint::Size;
use magpie_history::{BlockWriter, Entry, Error, Found, Selection, Span, View, scan};
use magpie_partitions::groups::Groups;
use magpie_partitions::query::unavailable;
use magpie_partitions::replica_task::propose;
use magpie_state::partition::{HistoryCommand, HistoryGap, PartitionCommand, SinkProgress};
use magpie_state::{NodeId, PartitionId, Position};
use tokio::time::Instant;
use tonic::Status;

use super::{HistoryTasks, blocking};
use crate::proto;
use crate::replica::serve::{archive_of, follow};
use crate::replica::{AnySeries, Archive, FREE_BYTES_MIN, RuleSeries, in_turn};

const LOG: &str = "magpie_cluster::history::repair";

/// The size of one reply, unless a single message is larger.
const PAGE_BYTES: Size<usize> = Size::new(1 << 20, "history page", 300);
/// A shorter pause would be rounded up to the resolution of the timer.
const PAUSE_MICROS_MIN: u64 = 1000;
const PAGE_WITHIN: Duration = Duration::from_secs(10);

/// The result of asking one replica.
enum Copied {
    Piece,
    /// It has no part of the hole.
    Nothing,
    /// It has only a damaged file.
    Remains,
    /// It gave no answer, or waits for a missing file.
    Failed,
}

impl HistoryTasks {
    /// Copies the oldest available pieces of a hole.
    pub(super) async fn repair(
        &self,
        partition: PartitionId,
        archive: &Archive,
        rule: &AnySeries,
        span: Span,
    ) -> Result<(), Error> {
        let this = self.partitions.local.node;
        if rule.series.may_return(span) {
            let series = Arc::clone(&rule.series);
            in_turn(&self.rewrites, move || series.recover(span)).await?;
        }
        let mut last_donor = None;
        'holes: while let Some(&hole) = rule.series.view().holes(span).first() {
            let mut members: Vec<NodeId> = archive.group.members().all().collect();
            self.members.put_slow_last(&mut members);
            // Otherwise an unresponsive member would cost a timeout for every piece.
            members.sort_by_key(|node| Some(*node) != last_donor);
            let mut is_lost = members.contains(&this) && hole.above >= archive.awaited();
            let mut savers = Vec::from_iter(rule.series.has_remains(hole).then_some(this));
            for donor in members.into_iter().filter(|node| *node != this) {
                match self.copy(partition, donor, archive, rule, hole).await? {
                    Copied::Piece => {
                        last_donor = Some(donor);
                        continue 'holes;
                    }
                    Copied::Nothing => {}
                    Copied::Remains => savers.push(donor),
                    Copied::Failed => is_lost = false,
                }
            }
            let may_return =
                rule.series.may_return(hole) || (savers.is_empty() && archive.lacks_files());
            magpie_failpoint::case!("history waits for a missing file", may_return);
            if may_return || !is_lost || !self.record_gap(archive, rule, hole).await {
                break;
            }
            let is_saver = match savers.into_iter().min() {
                Some(saver) => saver == this,
                None => archive.group.is_leader() || !needs_gap(rule),
            };
            if !is_saver {
                break;
            }
            let series = Arc::clone(&rule.series);
            let saved = in_turn(&self.rewrites, move || series.salvage(hole)).await?;
            magpie_metrics::HISTORY_LOSSES_TOTAL.increment(1);
            let above = Position(hole.above);
            let upto = Position(hole.upto);
            tracing::error!(target: LOG, %partition, filters = ?rule.spec.filters, %above, %upto, saved, "no replica has an intact copy of this history or sink backlog; the unreadable part is lost");
        }
        Ok(())
    }

    /// Commits the gap of a lost hole, if this node leads. Returns whether readers know of the loss.
    async fn record_gap(&self, archive: &Archive, of: &AnySeries, hole: Span) -> bool {
        let rule = of.spec.id;
        let is_recorded = |it: &RuleSeries| {
            let covers = |gap: &HistoryGap| gap.above.0 <= hole.above && hole.upto <= gap.upto.0;
            it.rule.id == rule && it.extent.gaps.iter().any(covers)
        };
        if !needs_gap(of) || archive.rules().iter().any(is_recorded) {
            return true;
        }
        let next_ms = of.series.view().earliest_ms_above(hole.upto);
        let gap = HistoryGap::new(
            Position(hole.above),
            Position(hole.upto),
            next_ms,
            self.partitions.clock.later_ms(),
        );
        let command = PartitionCommand::History(HistoryCommand::Gap { rule, gap });
        archive.group.is_leader() && propose(&archive.group, &command).await.is_some()
    }

    async fn copy(
        &self,
        partition: PartitionId,
        donor: NodeId,
        archive: &Archive,
        rule: &AnySeries,
        hole: Span,
    ) -> Result<Copied, Error> {
        let _permit = self.rewrites.acquire().await;
        let mut request = proto::HistoryCopyRequest {
            partition: partition.0.into(),
            rule: rule.spec.id,
            above: hole.above,
            upto: hole.upto,
            after: None,
            applied: archive.group.applied(),
        };
        let mut fill = None;
        loop {
            let began = Instant::now();
            let reply = self
                .partitions
                .calls
                .node(donor, request.clone(), PAGE_WITHIN);
            let Ok(reply) = reply.await else {
                return Ok(Copied::Failed);
            };
            if archive.store.free_bytes() < FREE_BYTES_MIN {
                return Ok(Copied::Failed);
            }
            let piece = Span {
                above: reply.above,
                upto: reply.upto,
            };
            if fill.is_some() && (piece.above, piece.upto) != (request.above, request.upto) {
                return Ok(Copied::Failed);
            }
            if piece.above >= piece.upto {
                return Ok(if reply.may_return {
                    Copied::Failed
                } else if reply.has_remains {
                    Copied::Remains
                } else {
                    Copied::Nothing
                });
            }
            (request.above, request.upto, request.after) = (piece.above, piece.upto, reply.next);
            let bytes = reply.entries.len() as u64;
            magpie_metrics::HISTORY_REPAIRED_BYTES_TOTAL.increment(bytes);
            let series = Arc::clone(&rule.series);
            let is_last = request.after.is_none();
            fill = blocking(move || {
                let mut fill = fill.map_or_else(|| series.fill(piece), Ok)?;
                fill.push(&reply.entries)?;
                if is_last {
                    fill.finish().map(|()| None)
                } else {
                    Ok(Some(fill))
                }
            })
            .await?;
            // The permit is held meanwhile, so this bounds the rate of the whole node.
            let micros = bytes * 1_000_000 / self.partitions.config.copy_bytes_per_s;
            if micros >= PAUSE_MICROS_MIN {
                tokio::time::sleep_until(began + Duration::from_micros(micros)).await;
            }
            if is_last {
                return Ok(Copied::Piece);
            }
        }
    }
}

/// Serves one page of the oldest piece that the local replica has of the requested span.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::HistoryCopyRequest,
) -> Result<proto::HistoryCopyReply, Status> {
    let archive = archive_of(groups, request.partition)?;
    follow(
        &archive,
        Position(request.upto).index().max(request.applied),
    )
    .await?;
    let rule = archive
        .all()
        .into_iter()
        .find(|it| it.spec.id == request.rule);
    let found = rule.map(|it| (it.series.view(), it.series));
    let (view, series) = found
        .filter(|it| it.0.span().above <= request.above)
        .ok_or_else(|| Status::failed_precondition("that history has expired or was removed"))?;
    let span = Span {
        above: request.above,
        upto: request.upto,
    };
    // A merge may have joined the piece with its neighbours since the first page, but it cannot have shortened it.
    let Some(piece) = view.first_piece(span) else {
        return Ok(proto::HistoryCopyReply {
            has_remains: series.has_remains(span),
            may_return: series.may_return(span),
            ..proto::HistoryCopyReply::default()
        });
    };
    let page = read_page(view, piece, request.after, |it| it.stored()).await;
    let (entries, next) = page.map_err(unavailable)?;
    Ok(proto::HistoryCopyReply {
        above: piece.above,
        upto: piece.upto,
        entries,
        next,
        has_remains: false,
        may_return: false,
    })
}

/// Reads the block of entries that follows `after` within a span. Returns it with its end, unless the span ends there.
/// `form` selects what the block has of each entry.
pub(super) async fn read_page(
    view: View,
    span: Span,
    after: Option<proto::HistoryCursor>,
    form: for<'a> fn(&'a Found<'_>) -> Option<Entry<'a>>,
) -> Result<(Bytes, Option<proto::HistoryCursor>), Error> {
    blocking(move || {
        let selection = Selection {
            after: after.as_ref().map(|it| (&it.topic[..], it.position)),
            ..Selection::of(span)
        };
        // Erased messages count too, so that a page takes bounded time even if it skips them all.
        let mut block = BlockWriter::default();
        let mut erased_bytes = 0;
        let next = scan(&[view], selection, |found| {
            match form(found) {
                Some(entry) => block.push(&entry),
                None => erased_bytes += found.bytes(),
            }
            if block.bytes().len() + erased_bytes >= PAGE_BYTES.get() {
                ControlFlow::Break(cursor_at(found))
            } else {
                ControlFlow::Continue(())
            }
        })?;
        Ok((block.finish().into(), next))
    })
    .await
}

pub(super) fn cursor_at(found: &Found<'_>) -> proto::HistoryCursor {
    proto::HistoryCursor {
        topic: found.topic.to_vec().into(),
        position: found.position,
    }
}

/// A sink's destination cannot be notified; the alarm reports its loss.
fn needs_gap(of: &AnySeries) -> bool {
    SinkProgress::sink_of_series(of.spec.id).is_none()
}
