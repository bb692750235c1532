//! Finds the time from which the history of a new rule is complete.
//!
//! A partition takes a rule some time after the control group has created it, and the messages in between are not in history. `apply` does
//! not see their times. So each replica reads them from its log, until the leader has committed the result as the time of the floor.

use magpie_history::Error;
use magpie_state::partition::{PartitionCommand, queueable};
use magpie_state::published_ms;

use super::{Archive, RuleSeries};

impl Archive {
    /// As [`rules`](Self::rules), but the times of the floors cover the messages that were published while a rule was added.
    pub async fn dated_rules(&self) -> Result<Vec<RuleSeries>, Error> {
        let mut rules = self.rules();
        let mut known = self.missed_ms.lock().await;
        known.retain(|id, _| rules.iter().any(|it| it.rule.id == *id));
        for it in &mut rules {
            if it.extent.floor.time_ms > it.rule.created_ms {
                continue;
            }
            let missed_ms = match known.get(&it.rule.id) {
                Some(missed_ms) => *missed_ms,
                None => self.latest_missed_ms(it).await?,
            };
            known.insert(it.rule.id, missed_ms);
            if missed_ms >= it.rule.created_ms {
                magpie_failpoint::case!("a new rule has missed a message");
                // The time of creation itself would mean that nothing is missing.
                it.extent.floor.time_ms = missed_ms.max(it.rule.created_ms + 1);
            }
        }
        Ok(rules)
    }

    /// The latest time of a matching message that the log has below a rule's floor; 0 if it has none.
    async fn latest_missed_ms(&self, of: &RuleSeries) -> Result<u64, Error> {
        let (mut next, end, mut latest_ms) = (0, of.extent.floor.index + 1, 0);
        // The state, which has the rule, can be ahead of the applied index.
        let applied = self.group.wait_applied(of.extent.floor.index).await;
        applied.map_err(|_| Error::Closed)?;
        while next < end {
            let range = self.read_log(next..end).await?;
            for (index, command) in &range.commands {
                let Ok(PartitionCommand::Append(batch)) = PartitionCommand::decode(command) else {
                    continue;
                };
                let messages =
                    (self.group).with_state(|state| queueable(command, &batch, state.skip(*index)));
                let matching = messages
                    .iter()
                    .filter(|it| of.rule.filter.matches(&it.topic));
                let times = matching.filter_map(|it| published_ms(&command[it.offset as usize..]));
                latest_ms = times.fold(latest_ms, u64::max);
            }
            next = range.next.max(range.first).max(next + 1);
            tokio::task::yield_now().await;
        }
        Ok(latest_ms)
    }
}
