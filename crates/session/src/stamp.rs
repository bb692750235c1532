//! Message ids and timestamps, which only the broker may set.

use magpie_codec::{ID_PROPERTY, MessageProperties, ReasonCode, TIME_PROPERTY};

use crate::violation::Violation;

/// The refusal for a client's message that [claims](is_forged) to have an id or a timestamp.
pub(crate) const FORGED: Violation = Violation::new(
    ReasonCode::ImplementationSpecificError,
    "user properties magpie-id and magpie-time are reserved for the broker",
);

/// Whether a client's message carries its own id or timestamp property, which receivers would mistake for the broker's.
pub(crate) fn is_forged(properties: Option<&MessageProperties>) -> bool {
    let pairs = properties.map_or(&[][..], |properties| &properties.user_properties);
    pairs
        .iter()
        .any(|(name, _)| matches!(&**name, ID_PROPERTY | TIME_PROPERTY))
}
