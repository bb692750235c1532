//! The reasons for which authentication refuses a client.

/// Why a client is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// The user name or password is wrong or unknown (MQTT 5: 0x86).
    BadCredentials,
    /// The same, and the password begins or ends with whitespace, which is the likely cause (0x86).
    PaddedPassword,
    /// A token is invalid, for this reason (0x86).
    BadToken(&'static str),
    /// Credentials are missing, or a SCRAM proof is wrong (0x87).
    NotAuthorized,
    /// The authentication queue is full (0x89).
    Busy,
    /// The HTTP authenticator or the key set is unavailable (0x88).
    Unavailable,
    /// The HTTP authenticator's response for this client is invalid, for this reason (0x88).
    BadAnswer(&'static str),
}
