//! Decides what a reason code of the other broker means for the sink. Its Reason String is not shown: it may quote a message or a secret.

use magpie_codec::ReasonCode::{self, *};

use crate::Failure;
use crate::FailureKind::{Refused, RejectedBatch, RejectedEvent, Temporary};

pub(super) fn of_connack(code: ReasonCode) -> Failure {
    let (kind, advice) = match code {
        UnspecifiedError
        | ImplementationSpecificError
        | ServerUnavailable
        | ServerBusy
        | QuotaExceeded
        | ConnectionRateExceeded
        | UseAnotherServer => (Temporary, ""),
        BadUserNameOrPassword | NotAuthorized | Banned | BadAuthenticationMethod => (
            Refused,
            "; check the sink's user name, password and client certificate",
        ),
        ClientIdentifierNotValid => (
            Refused,
            "; it must allow client ids that begin with magpie-",
        ),
        _ => (Refused, ""),
    };
    kind.because(format!(
        "the broker refused the connection with {}{advice}",
        name(code)
    ))
}

/// False for the codes that name another cause. Repeating a wrong password, for one, may lock the login. Some brokers answer NotAuthorized
/// to any CONNECT that they refuse.
pub(super) const fn may_concern_properties(code: ReasonCode) -> bool {
    !matches!(
        code,
        BadUserNameOrPassword
            | Banned
            | ServerUnavailable
            | ServerBusy
            | QuotaExceeded
            | ConnectionRateExceeded
    )
}

pub(super) fn of_puback(code: ReasonCode) -> Failure {
    let (kind, advice) = match code {
        // Mosquitto sends PacketTooLarge, which the specification does not list here.
        TopicNameInvalid | PayloadFormatInvalid | PacketTooLarge => (RejectedEvent, ""),
        NotAuthorized => (Refused, PERMISSION),
        _ => (Temporary, ""),
    };
    kind.because(format!("the broker answered {}{advice}", name(code)))
}

/// For a DISCONNECT while messages are in flight.
pub(super) fn of_disconnect(code: ReasonCode) -> Failure {
    let (kind, advice) = match code {
        MalformedPacket | ProtocolError | TopicNameInvalid | PacketTooLarge
        | PayloadFormatInvalid | RetainNotSupported => (RejectedBatch, ""),
        NotAuthorized => (Refused, PERMISSION),
        QoSNotSupported | ServerMoved => (Refused, ""),
        _ => (Temporary, ""),
    };
    kind.because(format!(
        "the broker disconnected with {}{advice}",
        name(code)
    ))
}

const PERMISSION: &str = "; allow the sink's user to publish to its topics";

fn name(code: ReasonCode) -> String {
    format!("0x{:02X} {code:?}", code as u8)
}
