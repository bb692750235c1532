//! Removes steps from a failing plan for as long as it violates the same guarantee.

use std::time::{Duration, Instant};

use crate::child::{self, Outcome};
use crate::plan::Plan;

/// Returns the smallest plan that it has found `within` this time, with its outcome.
pub(crate) fn shrink(
    mut plan: Plan,
    mut outcome: Outcome,
    log: &str,
    within: Duration,
) -> anyhow::Result<(Plan, Outcome)> {
    let (guarantee, began) = (outcome.violations[0].guarantee.clone(), Instant::now());
    let mut chunk = plan.steps.len();
    while chunk > 1 {
        chunk = chunk.div_ceil(2);
        // From the end, because removing later steps leaves the earlier ones exactly as they were.
        let mut end = plan.steps.len();
        while end > 0 && began.elapsed() < within {
            let (start, mut smaller) = (end.saturating_sub(chunk), plan.clone());
            smaller.steps.drain(start..end);
            let mut result = child::run(&smaller, log)?;
            result.violations.retain(|it| it.guarantee == guarantee);
            if !result.violations.is_empty() {
                (plan, outcome) = (smaller, result);
            }
            end = start;
        }
    }
    Ok((plan, outcome))
}
