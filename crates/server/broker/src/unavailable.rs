//! The answers to MQTT requests that need a partition without a majority. Each names the partition.

use std::time::Instant;

use magpie_cluster::Error;
use magpie_codec::Text;
use magpie_session::{Answer, Connection, Eviction};
use magpie_state::PartitionId;

/// The Reason String.
fn reason(partition: PartitionId) -> Text {
    let text = Error::Unavailable(partition).to_string();
    Text::try_from(text).expect("a short sentence is a valid string")
}

/// The answer to a PUBLISH that was not proposed.
#[cold]
pub(crate) fn refuse_publish(partition: PartitionId) -> Answer {
    let refusal = Answer::PublishUnavailable(reason(partition));
    explain(refusal, Some(partition))
}

/// Adds the Reason String to a refusal, if an unavailable partition has caused it.
pub(crate) fn explain(answer: Answer, cause: Option<PartitionId>) -> Answer {
    match cause {
        Some(partition) => Answer::Explained(Box::new((answer, reason(partition)))),
        None => answer,
    }
}

/// Closes a connection after a failed commit, and names the partition if that is the cause.
pub(crate) fn close(cause: Option<PartitionId>, connection: &mut Connection, now: Instant) {
    match cause.map(reason) {
        Some(why) => connection.handle_close_because(Eviction::Busy, why, now),
        None => connection.handle_close(Eviction::Busy, now),
    }
}
