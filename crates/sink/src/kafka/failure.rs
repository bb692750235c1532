//! Decides what an error of the Kafka library means for the sink.

use rskafka::client::error::{Error, ProtocolError};

use crate::{Outcome, trust};

/// The library's retry loops wrap an error in these texts, although they make one attempt.
const WRAPPERS: [&str; 4] = [
    "All retries failed: ",
    "all retries failed: ",
    "Retry exceeded deadline. Source: ",
    "Connection error: ",
];

pub(super) fn outcome(error: &Error) -> Outcome {
    if let Error::ServerError { protocol_error, .. } = error {
        return refused(*protocol_error);
    }
    // The library keeps only the text of an error that occurs while it connects.
    let text = error.to_string();
    let text = WRAPPERS.iter().fold(text, |text, it| text.replace(it, ""));
    let pause = |advice: &str| Outcome::pause(&format!("Kafka: {text}; {advice}"));
    if text.contains("SaslAuthenticationFailed") || text.contains("Sasl session error") {
        pause("check the sink's SASL user name and password")
    } else if text.contains("UnsupportedSaslMechanism") || text.contains("IllegalSaslState") {
        pause("this listener does not offer the sink's SASL mechanism")
    } else if text.contains("Connection is poisoned") {
        Outcome::retry(&format!(
            "Kafka closed the connection, which it also does if the sink's TLS or SASL settings do not match the listener: {text}"
        ))
    } else {
        Outcome::retry(&trust::with_advice(&format!("Kafka: {text}")))
    }
}

fn refused(error: ProtocolError) -> Outcome {
    let reason = format!("Kafka answered {error}");
    match error {
        ProtocolError::MessageTooLarge
        | ProtocolError::RecordListTooLarge
        | ProtocolError::InvalidRecord
        | ProtocolError::InvalidTimestamp => Outcome::Rejected { reason },
        ProtocolError::TopicAuthorizationFailed | ProtocolError::ClusterAuthorizationFailed => {
            Outcome::pause(&format!(
                "{reason}; allow the sink's user to write the topic"
            ))
        }
        ProtocolError::InvalidTopicException
        | ProtocolError::InvalidRequiredAcks
        | ProtocolError::PolicyViolation
        | ProtocolError::UnsupportedForMessageFormat
        | ProtocolError::UnsupportedVersion => {
            Outcome::pause(&format!("{reason}; check the topic's configuration"))
        }
        _ => Outcome::retry(&reason),
    }
}
