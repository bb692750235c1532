//! Chooses the floor of a rule from the leader's files.
//!
//! History usually goes in whole runs, and readers hide the expired messages above the floor by their time. That holds only as long as the
//! period does. So before a period changes, the floor moves to the last expired message.

use std::ops::ControlFlow;

use magpie_history::{Error, Found, Selection, Span, View, scan};
use magpie_state::Position;
use magpie_state::partition::{DISORDER_MS_MAX, HistoryExtent, HistoryFloor};

/// Raises the floor past the oldest runs that have expired or exceed the budget. Returns whether the budget decided.
pub(super) fn drop_runs(
    view: &View,
    extent: &mut HistoryExtent,
    expired_ms: u64,
    bytes_max: u64,
) -> bool {
    let floor = extent.floor.index;
    let runs =
        || (view.runs()).filter(|run| run.messages > 0 && Position(run.span.upto).index() > floor);
    let mut bytes: u64 = runs().map(|run| run.bytes).sum();
    let (mut end, mut is_over_budget) = (None, false);
    for run in runs() {
        let has_expired = run.latest_ms < expired_ms;
        if !has_expired && bytes <= bytes_max {
            break;
        }
        is_over_budget |= !has_expired;
        bytes -= run.bytes;
        end = Some(run.span.upto);
        extent.floor = HistoryFloor {
            index: Position(run.span.upto).index(),
            time_ms: extent.floor.time_ms.max(run.latest_ms),
        };
    }
    if let Some(end) = end {
        extent.last_missing = Position(view.last_position(end).unwrap_or(end));
    }
    is_over_budget
}

/// Raises the floor past the last message that was published before `expired_ms`. Call [`drop_runs`] first, because this reads the files.
///
/// The few later messages that precede it in the log go with it. But a message from a wrong clock must not take the history before it along,
/// so the floor stays below the first message that is [clearly](DISORDER_MS_MAX) within the period.
pub(super) fn drop_expired(
    view: &View,
    extent: &mut HistoryExtent,
    expired_ms: u64,
) -> Result<(), Error> {
    let (above, recent_ms) = (
        Position::end_of(extent.floor.index).0,
        expired_ms + DISORDER_MS_MAX,
    );
    let first_recent = view
        .runs()
        .find(|run| run.span.upto > above && run.latest_ms >= recent_ms);
    let upto = match first_recent {
        Some(run) if run.earliest_ms >= expired_ms => run.span.above,
        Some(run) => run.span.upto,
        None => view.span().upto,
    };
    let mut span = Span { above, upto };
    let (mut last, mut latest_ms) = loop {
        let (mut last, mut latest_ms, mut recent) = (0, 0, u64::MAX);
        for_each(view, span, 0, |entry| {
            if entry.time_ms < expired_ms {
                (last, latest_ms) = (last.max(entry.position), latest_ms.max(entry.time_ms));
            } else if entry.time_ms >= recent_ms {
                recent = recent.min(entry.position);
            }
        })?;
        if last == 0 {
            return Ok(());
        }
        if Position(last).index() < Position(recent).index() {
            break (last, latest_ms);
        }
        span.upto = Position::end_of(Position(recent).index() - 1).0;
    };
    let index = Position(last).index();
    span.upto = Position::end_of(index).0;
    for_each(view, span, expired_ms, |entry| {
        (last, latest_ms) = (last.max(entry.position), latest_ms.max(entry.time_ms));
    })?;
    extent.last_missing = Position(last);
    extent.floor = HistoryFloor {
        index,
        time_ms: extent.floor.time_ms.max(latest_ms),
    };
    Ok(())
}

fn for_each(
    view: &View,
    span: Span,
    from_ms: u64,
    mut visit: impl FnMut(&Found<'_>),
) -> Result<(), Error> {
    let selection = Selection {
        from_ms,
        ..Selection::of(span)
    };
    let visit = |entry: &Found<'_>| {
        visit(entry);
        ControlFlow::<()>::Continue(())
    };
    scan(std::slice::from_ref(view), selection, visit).map(drop)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use magpie_history::{Entry, StoreFiles};

    use super::*;

    /// The index and time of the floor, if the log entries 1, 2 and so on have one message each, with these times in seconds.
    fn floor_of(times_s: &[u64], expired_s: u64) -> (u64, u64) {
        let files =
            StoreFiles::inspect("/nonexistent".into(), &magpie_history::Cache::default()).unwrap();
        let series = files.filtered_by(|| |_| false).series(1);
        for (index, time_s) in (1..).zip(times_s) {
            let entry = Entry {
                topic: b"a",
                position: Position::at(index, 0).0,
                time_ms: time_s * 1000,
                sender: &[],
                flags: 0,
                body: &[],
            };
            series.append([entry], Position::end_of(index).0);
        }
        let mut extent = HistoryExtent::above(HistoryFloor::default());
        drop_expired(&series.view(), &mut extent, expired_s * 1000).unwrap();
        (extent.floor.index, extent.floor.time_ms / 1000)
    }

    #[test]
    fn the_floor_passes_the_last_expired_message_unless_its_clock_was_wrong() {
        assert_eq!(floor_of(&[100, 101], 100), (0, 0));
        assert_eq!(floor_of(&[98, 99, 100], 100), (2, 99));
        assert_eq!(floor_of(&[98, 102, 99, 103], 100), (3, 102));
        assert_eq!(floor_of(&[98, 500, 1, 501], 100), (1, 98));
    }
}
