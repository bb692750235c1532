//! Keeps the two subscriptions of a `$queue/` filter together, so that a refused filter leaves neither behind.

use magpie_codec::ReasonCode;
use magpie_session::{Subscription, queue_group, refuses_queue};

/// The positions of the subscriptions that have succeeded although the other one of their filter
/// is refused, each with the reason.
pub(super) fn stranded<T>(
    subscriptions: &[Subscription],
    results: &[Result<T, ReasonCode>],
) -> Vec<(usize, ReasonCode)> {
    let pairs = subscriptions.windows(2).zip(results.windows(2)).enumerate();
    let stranded = pairs.filter_map(|(first, (pair, results))| {
        let (at, reason) = match results {
            [Ok(_), Err(reason)] => (first, *reason),
            [Err(reason), Ok(_)] => (first + 1, *reason),
            _ => return None,
        };
        let is_queue = queue_group(&pair[0].filter).is_some_and(|it| it == pair[1].filter);
        (is_queue && refuses_queue(reason)).then_some((at, reason))
    });
    stranded.collect()
}
