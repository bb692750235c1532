//! Maps Reason Codes to those that a packet can carry. The node may answer with any code, but each packet type allows only some.

use magpie_codec::{PacketType, ReasonCode};

/// Returns `reason` if `packet` can carry it, and otherwise Unspecified Error or Success [MQTT-3.2.2-8], [MQTT-3.4.2-1], [MQTT-3.5.2-1], [MQTT-3.9.3-2],
/// [MQTT-3.11.3-2], [MQTT-3.14.2-1].
pub(crate) const fn carried_by(packet: PacketType, reason: ReasonCode) -> ReasonCode {
    if reason.is_valid_in(packet) {
        reason
    } else if reason.is_error() {
        ReasonCode::UnspecifiedError
    } else {
        ReasonCode::Success
    }
}
