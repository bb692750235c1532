//! Keeps the two subscriptions of a `$queue/` filter together, so that a refused filter leaves neither behind.

use magpie_codec::ReasonCode;
use magpie_session::{Subscription, is_queue_pair, refuses_queue};

/// The positions of the subscriptions that have succeeded although the other one of their filter
/// is refused, each with the reason.
pub(super) fn stranded<T>(
    subscriptions: &[Subscription],
    results: &[Result<T, ReasonCode>],
) -> Vec<(usize, ReasonCode)> {
    let pairs = subscriptions.windows(2).zip(results.windows(2)).enumerate();
    let stranded = pairs.filter_map(|(first, (pair, results))| {
        let stranded = match results {
            [Ok(_), Err(reason)] => (first, *reason),
            [Err(reason), Ok(_)] if refuses_queue(*reason) => (first + 1, *reason),
            _ => return None,
        };
        is_queue_pair(&pair[0], &pair[1]).then_some(stranded)
    });
    stranded.collect()
}
