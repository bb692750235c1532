//! Decides what an error code of Kafka means for the sink.

use kafka_protocol::ResponseError::{self, *};

use crate::Failure;
use crate::FailureKind::{Refused, RejectedBatch, RejectedEvent, Temporary};

pub(super) fn of(error: ResponseError) -> Failure {
    let (kind, advice) = match error {
        MessageTooLarge | RecordListTooLarge | InvalidRecord | InvalidTimestamp => {
            (RejectedBatch, "")
        }
        SaslAuthenticationFailed => (Refused, "; check the sink's SASL user name and password"),
        UnsupportedSaslMechanism | IllegalSaslState => (
            Refused,
            "; this listener does not offer the sink's SASL mechanism",
        ),
        TopicAuthorizationFailed | ClusterAuthorizationFailed => {
            (Refused, "; allow the sink's user to write the topic")
        }
        UnsupportedCompressionType => (Refused, "; change the sink's --compression"),
        // Event Hubs reports an exhausted quota in this way.
        PolicyViolation => (Refused, "; check the quota and the topic's configuration"),
        InvalidTopicException
        | InvalidRequiredAcks
        | InvalidRequest
        | InvalidConfig
        | UnsupportedForMessageFormat
        | UnsupportedVersion => (Refused, "; check the topic's configuration"),
        // Changes of leader, missing replicas, storage errors, timeouts, and codes that are newer than this table.
        _ => (Temporary, ""),
    };
    kind.because(format!("Kafka answered {error:?}{advice}"))
}

/// For a record batch with `count` records.
pub(super) fn of_records(error: ResponseError, count: usize) -> Failure {
    let mut failure = of(error);
    if failure.kind == RejectedBatch && count == 1 {
        failure.kind = RejectedEvent;
    }
    failure
}
