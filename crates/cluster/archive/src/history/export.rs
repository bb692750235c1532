//! Serves history and the backlogs of sinks to the coordinator of a backup.
//!
//! A replica keeps nothing between two pages. So a backup holds back neither merges nor expiry, and can continue on another replica.

use magpie_history::Span;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::unavailable;
use magpie_state::Position;
use magpie_state::partition::HistoryGap;
use tonic::Status;

use super::repair::read_page;
use crate::proto;
use crate::replica::RuleSeries;
use crate::replica::serve::{archive_of, follow};

/// Lists the series of the local replica, or serves one page. Fails if the replica has a hole there.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::HistoryExportRequest,
) -> Result<proto::HistoryExportReply, Status> {
    let archive = archive_of(groups, request.partition)?;
    follow(&archive, Position(request.upto).index()).await?;
    let mut reply = proto::HistoryExportReply {
        upto: request.upto,
        ..proto::HistoryExportReply::default()
    };
    let Some(id) = request.series else {
        let listed = archive.all().into_iter().map(|it| {
            let view = it.series.view();
            let wanted = view.runs().filter(|run| run.span.upto > request.above);
            proto::HistorySeries {
                id: it.spec.id,
                bytes: wanted.map(|run| run.bytes).sum::<u64>() + it.series.buffered_bytes() as u64,
            }
        });
        (reply.series, reply.awaited) = (listed.collect(), archive.awaited());
        return Ok(reply);
    };
    let find = || archive.all().into_iter().find(|it| it.spec.id == id);
    // The floor is read after the view, whose own floor cannot be higher then.
    let (Some(view), Some(later)) = (find().map(|it| it.series.view()), find()) else {
        // The rule or the sink was removed during the backup.
        (reply.floor, reply.floor_ms) = (request.upto, groups.clock().later_ms());
        return Ok(reply);
    };
    reply.floor = Position::end_of(later.spec.floor).0;
    let rules = archive.dated_rules().await.map_err(unavailable)?;
    if let Some(RuleSeries { extent, .. }) = rules.iter().find(|it| it.rule.id == id) {
        let encode = |gap: &HistoryGap| proto::HistoryGap {
            above: gap.above.0,
            upto: gap.upto.0,
            until_ms: gap.until_ms,
        };
        reply.floor_ms = extent.floor.time_ms;
        reply.gaps = extent.gaps.iter().map(encode).collect();
    }
    let mut span = Span {
        above: request.above.max(reply.floor),
        upto: request.upto,
    };
    if request.after.is_none() {
        // One piece for each run keeps the sizes of the files, and the periods after which they expire.
        if request.is_newest_first {
            span.above = view
                .last_piece(span)
                .map_or(span.above, |piece| piece.above)
        } else {
            span.upto = view.first_piece(span).map_or(span.upto, |piece| piece.upto);
        }
        (reply.above, reply.upto) = (span.above, span.upto);
    }
    let page = read_page(view, span, request.after, |it| it.entry()).await;
    (reply.entries, reply.next) = page.map_err(unavailable)?;
    Ok(reply)
}
