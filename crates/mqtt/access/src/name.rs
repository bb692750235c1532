//! User names and client ids, as operators write them.

use magpie_codec::{Text, TextError};

/// The longest user name or client id in an ACL rule, a ban or a user. A client with a longer name never matches one exactly.
pub const NAME_BYTES_MAX: usize = 1024;

/// Why a text is not a valid name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The text has no characters.
    #[error("a name must have at least one character")]
    Empty,
    /// More than [`NAME_BYTES_MAX`].
    #[error("a name must have at most {NAME_BYTES_MAX} bytes")]
    TooLong,
    /// The text is not a valid MQTT string, so no client can have this name.
    #[error("no client can have this name: {0}")]
    NotMqtt(#[from] TextError),
}

/// Checks that the tables can store this user name or client id.
///
/// # Errors
/// The name is empty, too long, or not a valid MQTT string.
pub fn check_name(name: &str) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty);
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(NameError::TooLong);
    }
    Text::try_from(name)?;
    Ok(())
}
