//! A client's protocol violation, represented as data.

use magpie_codec::ReasonCode;

use crate::CloseCause;

/// The client broke a protocol rule or exceeded an announced limit. A violation closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) reason: ReasonCode,
    /// A description for the Reason String and the log.
    pub(crate) what: &'static str,
}

impl Violation {
    pub(crate) const fn new(reason: ReasonCode, what: &'static str) -> Self {
        Self { reason, what }
    }

    pub(crate) const fn protocol_error(what: &'static str) -> Self {
        Self::new(ReasonCode::ProtocolError, what)
    }
}

impl From<Violation> for CloseCause {
    fn from(violation: Violation) -> Self {
        Self::Violation {
            reason: violation.reason,
            what: violation.what,
        }
    }
}
