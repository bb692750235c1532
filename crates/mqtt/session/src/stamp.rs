//! Message ids, timestamps and notices of erasures, which only the broker may set.

use magpie_codec::{ERASED_PROPERTY, ID_PROPERTY, MessageProperties, ReasonCode, TIME_PROPERTY};

use crate::violation::Violation;

/// The refusal for a client's message that [claims](is_forged) to have one of them.
pub(crate) const FORGED: Violation = Violation::new(
    ReasonCode::ImplementationSpecificError,
    "user properties magpie-id, magpie-time and magpie-erased are reserved for the broker",
);

/// Whether a client's message carries one of these properties, which receivers would mistake for the broker's.
pub(crate) fn is_forged(properties: Option<&MessageProperties>) -> bool {
    let pairs = properties.map_or(&[][..], |properties| &properties.user_properties);
    pairs
        .iter()
        .any(|(name, _)| matches!(&**name, ID_PROPERTY | TIME_PROPERTY | ERASED_PROPERTY))
}
