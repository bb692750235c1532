//! A partition's leader removes the dead letters whose messages have expired, are erased or are gone, and those
//! whose group ended long ago.

use std::collections::BTreeSet;
use std::time::Duration;

use magpie_codec::TopicFilter;
use magpie_failpoint::Size;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::{LetterCommand, PartitionCommand, PartitionState};
use magpie_state::{Erasure, Position};
use tokio::time::Instant;

use crate::queued::fetch::Reader;

const ROUND_EVERY: Duration = Duration::from_secs(5);
/// The pause after a round is at least this many times its duration.
const PAUSE_FACTOR: u32 = 20;
/// Letters outlive their group by this time.
const ORPHANS_KEPT_MS: u64 = 7 * 24 * 3_600_000;
/// The most letters that are examined under one lock of the state.
const LETTERS_PER_STEP: Size<usize> = Size::new(2048, "trim", 2);

/// The result of looking at some letters of one subscription.
#[derive(Default)]
struct Step {
    due: Vec<Position>,
    /// The other letters.
    kept: Vec<Position>,
    /// The number of those that are due only because their group has ended.
    aged: u64,
    /// The next step begins after this letter.
    next: Option<Position>,
    /// The subscription has no group, and the state does not know since when.
    is_newly_orphaned: bool,
}

/// Runs for one term.
pub(super) async fn lead(group: &Partition, reader: Reader<'_>) {
    // The last two rounds have covered the erasures up to these positions. A message can become a
    // letter just after its erasure, so each erasure is covered twice.
    let mut covered = [Position::START; 2];
    let mut pause = ROUND_EVERY;
    loop {
        group
            .until(|it| it.share_groups().with_failures().next().is_some())
            .await;
        tokio::time::sleep(pause).await;
        let began = Instant::now();
        let (filters, newest) = group.with_state(|it| {
            let filters = BTreeSet::from_iter(it.share_groups().with_failures().cloned());
            (filters, it.pending_erasures().newest())
        });
        let mut is_complete = true;
        for filter in filters {
            let erased_above = Some(covered[0]).filter(|it| *it < newest);
            let rereads = erased_above
                .is_some_and(|above| group.with_state(|it| may_be_erased(it, &filter, above)));
            // The next round repeats whatever fails.
            is_complete &= expire(group, reader, &filter, rereads).await.is_some();
        }
        if is_complete {
            covered = [covered[1], newest];
        }
        pause = ROUND_EVERY.max(began.elapsed() * PAUSE_FACTOR);
    }
}

/// Whether an erasure above a position may hide a message of a subscription.
fn may_be_erased(state: &PartitionState, filter: &TopicFilter, above: Position) -> bool {
    let mut erasures = state.pending_erasures().above(above);
    erasures.any(|(_, it)| match &it.erasure {
        Erasure::Message(topic, _) | Erasure::Topic(topic) | Erasure::Copies(topic, _) => {
            filter.matches(topic)
        }
        other => other.names_messages(),
    })
}

/// The positions whose messages cannot be read any more.
async fn hidden(reader: Reader<'_>, mut positions: &[Position]) -> Option<Vec<Position>> {
    let mut hidden = Vec::new();
    while !positions.is_empty() {
        let page = reader.at(positions).await.ok()?;
        let read = positions.partition_point(|it| *it <= page.upto);
        let is_hidden = |at: &&Position| {
            page.items
                .binary_search_by_key(*at, |it| it.position)
                .is_err()
        };
        hidden.extend(
            positions
                .split_off(..read)
                .filter(|it| !it.is_empty())?
                .iter()
                .filter(is_hidden),
        );
    }
    Some(hidden)
}

/// Only a read shows that a message is erased, so that happens if it `rereads`.
async fn expire(
    group: &Partition,
    reader: Reader<'_>,
    filter: &TopicFilter,
    rereads: bool,
) -> Option<()> {
    let clock = &reader.partitions.clock;
    let commit =
        async |command| propose(group, &PartitionCommand::Letters(Box::new(command))).await;
    let mut next = Some(Position::START);
    while let Some(after) = next {
        let now_ms = clock.earlier().ms();
        let mut step = group.with_state(|state| examine(state, filter, after, now_ms));
        if rereads {
            step.due.extend(hidden(reader, &step.kept).await?);
        }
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
        } else {
            step.kept.push(position);
        }
        step.next = Some(position);
    }
    step
}
