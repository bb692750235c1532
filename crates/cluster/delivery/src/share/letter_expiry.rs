//! A partition's leader removes the dead letters whose messages have expired or are gone, and those
//! whose group ended long ago.

use std::collections::BTreeSet;
use std::time::Duration;

use magpie_codec::TopicFilter;
use magpie_failpoint::Size;
use magpie_partitions::Clock;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::Position;
use magpie_state::partition::{LetterCommand, PartitionCommand, PartitionState};

const ROUND_EVERY: Duration = Duration::from_secs(5);
/// Letters outlive their group by this time.
const ORPHANS_KEPT_MS: u64 = 7 * 24 * 3_600_000;
/// The most letters that are examined under one lock of the state.
const LETTERS_PER_STEP: Size<usize> = Size::new(2048, "trim", 2);

/// The result of looking at some letters of one subscription.
#[derive(Default)]
struct Step {
    due: Vec<Position>,
    /// The number of those that are due only because their group has ended.
    aged: u64,
    /// The next step begins after this letter.
    next: Option<Position>,
    /// The subscription has no group, and the state does not know since when.
    is_newly_orphaned: bool,
}

/// Runs for one term.
pub(super) async fn lead(group: &Partition, clock: &Clock) {
    loop {
        group
            .until(|it| it.share_groups().with_failures().next().is_some())
            .await;
        tokio::time::sleep(ROUND_EVERY).await;
        let filters =
            group.with_state(|it| Vec::from_iter(it.share_groups().with_failures().cloned()));
        for filter in BTreeSet::from_iter(filters) {
            // The next round repeats whatever fails.
            let _ = expire(group, clock, &filter).await;
        }
    }
}

async fn expire(group: &Partition, clock: &Clock, filter: &TopicFilter) -> Option<()> {
    let commit =
        async |command| propose(group, &PartitionCommand::Letters(Box::new(command))).await;
    let mut next = Some(Position::START);
    while let Some(after) = next {
        let now_ms = clock.earlier().ms();
        let step = group.with_state(|state| examine(state, filter, after, now_ms));
        next = step.next;
        if step.is_newly_orphaned {
            let now_ms = clock.later_ms();
            commit(LetterCommand::Orphan {
                filter: filter.clone(),
                now_ms,
            })
            .await?;
        }
        if !step.due.is_empty() {
            commit(LetterCommand::Drop {
                filter: filter.clone(),
                positions: step.due,
            })
            .await?;
            magpie_metrics::DEAD_LETTERS_EXPIRED_TOTAL.increment(step.aged);
        }
        tokio::task::yield_now().await;
    }
    Some(())
}

fn examine(state: &PartitionState, filter: &TopicFilter, after: Position, now_ms: u64) -> Step {
    let mut step = Step::default();
    let is_gone = |position: &Position| !state.kept().may_need(*position);
    let group = state.share_groups().named(filter);
    if let Some(group) = group.filter(|_| after == Position::START) {
        // An ordered group never sees a rewound message again once that is gone.
        let gone = group
            .failures()
            .map(|(position, _)| position)
            .filter(is_gone);
        step.due.extend(gone.take(LETTERS_PER_STEP.get()));
    }
    let Some(letters) = state.share_groups().dead_letters(filter) else {
        return step;
    };
    step.is_newly_orphaned = group.is_none() && letters.orphaned_ms().is_none();
    let is_aged = letters
        .orphaned_ms()
        .is_some_and(|it| it + ORPHANS_KEPT_MS <= now_ms);
    for (position, letter) in letters.after(after).take(LETTERS_PER_STEP.get()) {
        let has_ended = is_gone(&position) || letter.expires_ms.is_some_and(|it| it <= now_ms);
        if has_ended || is_aged {
            step.due.push(position);
            step.aged += u64::from(!has_ended);
        }
        step.next = Some(position);
    }
    step
}
