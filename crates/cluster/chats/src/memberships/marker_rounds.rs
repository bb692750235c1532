//! Commits the markers that nobody waits for in rounds, keeping only the highest of each user, chat and kind (ADR 49).
//!
//! A marker follows nearly every delivery, so markers would otherwise cause more commits than messages. Those of a round share their log
//! entries, disk writes and notices. A marker on a quiet node starts a round at once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::{Error, Partitions};
use magpie_state::{PartitionId, Position, partition_of};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::markers::{MarkerKey, Outcome, commit};

const ROUND_EVERY: Duration = Duration::from_millis(200);
/// The most records in one submission, which then fits into a log entry even with the longest names.
const RECORDS_MAX: usize = 64;

/// This node's markers that wait for the next round. Each connection limits its own.
#[derive(Default)]
pub(super) struct MarkerRounds {
    state: Mutex<State>,
    hurry: Notify,
}

#[derive(Default)]
struct State {
    waiting: BTreeMap<(PartitionId, MarkerKey), Waiting>,
    is_running: bool,
}

/// The markers of one key, each with its caller.
#[derive(Default)]
struct Waiting(Vec<(Position, oneshot::Sender<Result<Outcome, Error>>)>);

impl Waiting {
    fn highest(&self) -> Position {
        self.0
            .iter()
            .map(|it| it.0)
            .max()
            .unwrap_or(Position::START)
    }

    /// Only the first caller with the highest marker has changed anything, so the other devices get one notice.
    fn answer(self, mut outcome: Result<Outcome, Error>) {
        let mut callers = self.0;
        callers.sort_by_key(|it| Reverse(it.0));
        for (_, caller) in callers {
            // The node may be stopping.
            let _ = caller.send(outcome.clone());
            outcome = outcome.map(Outcome::repeated);
        }
    }
}

impl MarkerRounds {
    /// Commits a marker with the next round. That round starts early if `hurry` resolves.
    pub(super) async fn commit(
        self: &Arc<Self>,
        partitions: &Partitions,
        key: MarkerKey,
        upto: Position,
        hurry: impl Future<Output = ()>,
    ) -> Result<Outcome, Error> {
        let (caller, mut outcome) = oneshot::channel();
        {
            let mut state = self.state.lock();
            let key = (partition_of(&key.user, partitions.count()), key);
            state.waiting.entry(key).or_default().0.push((upto, caller));
            if !std::mem::replace(&mut state.is_running, true) {
                magpie_task::spawn(Arc::clone(self).run(partitions.clone()));
            }
        }
        let outcome = tokio::select! {
            biased;
            outcome = &mut outcome => outcome,
            () = hurry => {
                self.hurry.notify_one();
                outcome.await
            }
        };
        outcome.unwrap_or(Err(Error::Stopping))
    }

    /// Runs rounds until one is empty. A round does not wait for earlier ones, so a partition without a leader delays no other.
    async fn run(self: Arc<Self>, partitions: Partitions) {
        while let Some(round) = self.take() {
            let mut round = round.into_iter().peekable();
            while let Some(((partition, ..), _)) = round.peek() {
                let partition = *partition;
                let same = std::iter::from_fn(|| round.next_if(|(key, _)| key.0 == partition));
                let (records, waiting): (Vec<_>, Vec<_>) = (same.take(RECORDS_MAX))
                    .map(|((_, key), it)| (key.record(it.highest(), None), it))
                    .unzip();
                let stream = partitions.stream(partition).clone();
                magpie_task::spawn(async move {
                    let committed = commit(&stream, &records).await;
                    for (ordinal, waiting) in (0..).zip(waiting) {
                        let outcome = committed.as_ref().map(|it| Outcome::of(it, ordinal));
                        waiting.answer(outcome.map_err(Error::clone));
                    }
                });
            }
            tokio::select! {
                () = magpie_task::tick_after(Instant::now(), ROUND_EVERY) => {}
                () = self.hurry.notified() => {}
            }
        }
    }

    fn take(&self) -> Option<BTreeMap<(PartitionId, MarkerKey), Waiting>> {
        let mut state = self.state.lock();
        state.is_running = !state.waiting.is_empty();
        state.is_running.then(|| std::mem::take(&mut state.waiting))
    }
}

#[cfg(test)]
mod tests {
    use magpie_partitions::Committed;

    use super::*;

    #[test]
    fn a_round_has_the_highest_marker_and_only_its_first_caller_has_moved_it() {
        let mut waiting = Waiting::default();
        let mut outcomes = Vec::new();
        for read in [5, 9, 9, 7] {
            let (caller, outcome) = oneshot::channel();
            waiting.0.push((Position(read), caller));
            outcomes.push(outcome);
        }
        assert_eq!(waiting.highest(), Position(9));
        let committed = Committed {
            first: Some(Position::at(3, 0)),
            ..Committed::default()
        };
        let moved = Outcome::of(&committed, 0);
        waiting.answer(Ok(moved));
        let outcomes = Vec::from_iter(outcomes.iter_mut().flat_map(|it| it.try_recv()).flatten());
        let repeated = moved.repeated();
        assert_ne!(repeated, moved);
        assert_eq!(outcomes, [repeated, moved, repeated, repeated]);
    }
}
