//! Each partition's leader measures the backlogs of its sinks, and any node adds them up.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use futures::future::join_all;
use magpie_history::{Error, Selection, Span, View, scan};
use magpie_partitions::Timeout;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::unavailable;
use magpie_state::partition::{SinkCursor, SinkOmissions, SinkProgress};
use magpie_state::{PartitionId, Position, Sink};
use tonic::Status;

use super::Sinks;
use crate::replica::serve::{archive_of, follow};
use crate::replica::sink_notes::{Backlog, SinkNotes};
use crate::replica::{Archive, blocking};
use crate::{BlockingMessage, proto};

/// The timeout of one leader's report.
const REPORT_WITHIN: Duration = Duration::from_secs(2);
/// The timeout of a slow node's count of skipped messages.
const SLOW_WITHIN: Duration = Duration::from_millis(500);
/// The approximate size of an entry in a file, apart from its topic, sender and body.
const ENTRY_BYTES: usize = 12;

/// A sink with its progress in all partitions.
#[derive(Debug, Clone)]
pub struct SinkStatus {
    /// The definition.
    pub sink: Sink,
    /// False if a partition did not report, so that the figures are too low.
    pub is_complete: bool,
    /// The number of partitions whose figures are complete.
    pub complete_partitions: usize,
    /// The number of messages in the backlog.
    pub lag_messages: u64,
    /// The age of the oldest of them.
    pub lag_ms: u64,
    /// The size of one copy of the backlog.
    pub backlog_bytes: u64,
    /// Whether it is still delivering history, which the lag leaves out.
    pub is_reading_history: bool,
    /// The number of messages that the receiver has accepted.
    pub delivered: u64,
    /// The number of messages that the receiver has rejected.
    pub dead_letters: u64,
    /// The dead letters that it keeps; `None` without a budget for them, or without a whole report.
    pub letters: Option<KeptLetters>,
    /// The number of messages that were not collected because it was suspended.
    pub missed: u64,
    /// The messages in its backlog that it has not sent.
    pub omissions: SinkOmissions,
    /// Whether a partition is retrying.
    pub is_failing: bool,
    /// Whether it retries because the receiver refuses the sink's address, login or permissions.
    pub is_refused: bool,
    /// The latest error that a present leader has met, with its time in Unix milliseconds.
    pub last_error: Option<(u64, String)>,
    /// The message that each blocked partition waits for, the longest waiting first.
    pub blocking: Vec<BlockingMessage>,
}

/// The dead letters of a sink that are neither retried nor dropped.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeptLetters {
    /// Their number.
    pub count: u64,
    /// The size of one copy of them.
    pub bytes: u64,
    /// The number of those that were not kept, for lack of space.
    pub missed: u64,
}

/// Asks the leader of a partition once.
pub(crate) async fn report(handle: &Sinks, partition: u16) -> Option<proto::SinkStatusReply> {
    let request = proto::SinkStatusRequest {
        partition: partition.into(),
    };
    let calls = &handle.partitions.calls;
    calls
        .leader(PartitionId(partition), request, REPORT_WITHIN)
        .await
        .ok()
}

/// The status of all sinks.
pub(crate) async fn collect(handle: &Sinks) -> Vec<SinkStatus> {
    let (sinks, partitions) = handle
        .control
        .state(|state| (state.sinks().sinks.clone(), state.settings().partitions));
    if sinks.is_empty() {
        return Vec::new();
    }
    let replies = join_all((0..partitions).map(|partition| report(handle, partition))).await;
    let now_ms = handle.partitions.clock.later_ms();
    let status_of = |sink: Sink| {
        let reported = replies.iter().flatten().flat_map(|reply| &reply.sinks);
        let companion = reported
            .clone()
            .find(|it| it.id == sink.companion_id() && it.is_complete);
        let parts: Vec<_> = reported.filter(|it| it.id == sink.id).collect();
        let sum = |figure: fn(&proto::SinkReport) -> u64| parts.iter().map(|it| figure(it)).sum();
        let oldest_ms = parts.iter().filter_map(|it| it.oldest_ms).min();
        let errors = parts
            .iter()
            .filter_map(|it| Some((it.error_ms, it.error.clone()?)));
        let complete_partitions = parts.iter().filter(|it| it.is_complete).count();
        let blocking = (0..).zip(&replies).filter_map(|(partition, reply)| {
            let report = reply.as_ref()?.sinks.iter().find(|it| it.id == sink.id)?;
            Some(BlockingMessage::of(partition, report.blocking.clone()?))
        });
        let mut blocking = Vec::from_iter(blocking);
        blocking.sort_by_key(|it| it.since_ms);
        SinkStatus {
            blocking,
            is_complete: complete_partitions == replies.len(),
            complete_partitions,
            lag_messages: sum(|it| it.messages),
            lag_ms: oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms)),
            backlog_bytes: sum(|it| it.bytes),
            is_reading_history: parts.iter().any(|it| it.is_reading_history),
            delivered: sum(|it| it.delivered),
            dead_letters: sum(|it| it.dead_letters),
            letters: companion.map(|it| KeptLetters {
                count: it.messages,
                bytes: it.bytes,
                missed: it.missed,
            }),
            missed: sum(|it| it.missed),
            omissions: SinkOmissions {
                filtered: sum(|it| it.filtered),
                expired: sum(|it| it.expired),
            },
            is_failing: parts.iter().any(|it| it.is_failing),
            is_refused: parts.iter().any(|it| it.is_refused),
            last_error: errors.max(),
            sink,
        }
    };
    sinks.into_iter().map(status_of).collect()
}

/// The QoS 0 and direct messages that each sink has skipped, by its id. Each node that responds has counted them since it started.
pub(crate) async fn skipped(handle: &Sinks) -> BTreeMap<u64, u64> {
    let ask = |node| {
        let slowness = handle.members.slowness(node);
        let within = Timeout::Exact(slowness.map_or(REPORT_WITHIN, |_| SLOW_WITHIN));
        handle
            .partitions
            .calls
            .node(node, proto::SinkSkipsRequest {}, within)
    };
    let mut nodes = handle.members.reachable_others();
    nodes.push(handle.partitions.local.node);
    let reports = join_all(nodes.into_iter().map(ask))
        .await
        .into_iter()
        .flatten();
    let mut sums = BTreeMap::new();
    for count in reports.flat_map(|it| it.counts) {
        *sums.entry(count.sink).or_default() += count.messages;
    }
    sums
}

/// Reports the sinks of the local replica, if it leads.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::SinkStatusRequest,
) -> Result<proto::SinkStatusReply, Status> {
    let archive = archive_of(groups, request.partition)?;
    // A former leader that is catching up would report an earlier moment, at which the backlog may have been empty.
    let index = archive.group.read_index().await;
    let index = index.map_err(|_| Status::unavailable("this replica does not lead"))?;
    follow(&archive, index).await?;
    let (revision, sinks) = archive
        .group
        .with_state(|state| (state.sinks().revision(), state.sinks().all().to_vec()));
    let measure_all = move || Ok(sinks.iter().map(|sink| report_on(&archive, sink)).collect());
    let sinks = blocking(measure_all).await.map_err(unavailable)?;
    Ok(proto::SinkStatusReply { revision, sinks })
}

/// Reads or changes what this replica remembers of a sink, and forgets the sinks that were removed.
pub(super) fn note<R>(archive: &Archive, id: u64, access: impl FnOnce(&mut SinkNotes) -> R) -> R {
    let ids: Vec<u64> = archive
        .group
        .with_state(|state| state.sinks().all().iter().map(|it| it.id).collect());
    let mut notes = archive.sink_notes.lock();
    notes.retain(|id, _| ids.contains(id));
    access(notes.entry(id).or_default())
}

fn report_on(archive: &Archive, sink: &SinkProgress) -> proto::SinkReport {
    let notes = note(archive, sink.id, |notes| notes.clone());
    let series = archive.store.series(sink.series_id());
    let buffered = series.buffered_bytes() as u64;
    let view = series.view();
    // The progress must be at least as new as the view, which lacks the messages that were delivered meanwhile.
    let newer = (archive.group).with_state(|state| state.sinks().get(sink.id).cloned());
    let sink = newer.as_ref().unwrap_or(sink);
    // An unchanged backlog is not read again every second.
    let state = (
        sink.cursor.clone(),
        view.runs().map(|run| run.bytes).sum::<u64>() + buffered,
    );
    let backlog = match notes.measured.filter(|(known, _)| *known == state) {
        Some((_, backlog)) => backlog,
        None => measure(&view, &sink.cursor),
    };
    let measured = backlog.is_complete.then_some((state, backlog));
    note(archive, sink.id, |notes| notes.measured = measured);
    let omissions = archive.group.with_state(|it| it.sinks().omissions(sink.id));
    let (error_ms, error) = notes.last_error.unzip();
    proto::SinkReport {
        id: sink.id,
        is_complete: backlog.is_complete,
        messages: backlog.messages,
        bytes: backlog.bytes,
        oldest_ms: backlog.oldest_ms,
        is_reading_history: sink.is_reading_history(),
        delivered: sink.delivered,
        dead_letters: sink.dead_letters,
        missed: sink.missed,
        filtered: omissions.filtered,
        expired: omissions.expired,
        is_failing: notes.is_failing,
        is_refused: notes.is_refused,
        blocking: notes.blocked.map(Into::into),
        error,
        error_ms: error_ms.unwrap_or(0),
    }
}

/// Adds up the summaries of the runs that the cursor has not touched, and counts the entries before and behind them.
fn measure(view: &View, cursor: &SinkCursor) -> Backlog {
    let window = cursor.window.as_ref();
    let edge = Position::end_of(window.map_or(cursor.done, |it| it.upto)).0;
    let whole: Vec<_> = view.runs().filter(|run| run.span.above >= edge).collect();
    let mut backlog = Backlog::default();
    for run in whole.iter().filter(|run| run.messages > 0) {
        backlog.add(run.messages, run.bytes, run.earliest_ms);
    }
    let last_done = window.map(|it| (it.topic.as_str().as_bytes(), it.position.0));
    let mut count = |above, upto| -> Result<Option<()>, Error> {
        scan(
            std::slice::from_ref(view),
            Selection::of(Span { above, upto }),
            |entry| {
                if entry.position > edge || Some((entry.topic, entry.position)) > last_done {
                    backlog.add(1, (ENTRY_BYTES + entry.bytes()) as u64, entry.time_ms);
                }
                ControlFlow::Continue(())
            },
        )
    };
    let before = count(
        Position::end_of(cursor.done).0,
        whole.first().map_or(u64::MAX, |run| run.span.above),
    );
    let behind = count(whole.last().map_or(u64::MAX, |run| run.span.upto), u64::MAX);
    backlog.is_complete = before.is_ok() && behind.is_ok() && view.holes(Span::ALL).is_empty();
    backlog
}
