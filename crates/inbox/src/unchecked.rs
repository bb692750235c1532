//! The last check of a delivery: its message may have been erased while it waited in a tail, a read or the queue.

use magpie_codec::{Message, QoS};
use magpie_session::{Delivery, Token};
use magpie_state::{PartitionId, Position};

use crate::origin::Origin;

/// A delivery that has left the inbox. A session accepts it only after its check:
///
/// ```no_run
/// fn send(next: magpie_inbox::Unchecked, session: &mut magpie_session::Connection, now: std::time::Instant) {
///     if let Ok(delivery) = next.check(|_, _, message| message.topic.as_str() == "erased") {
///         session.handle_delivery(delivery, now);
///     }
/// }
/// ```
///
/// ```compile_fail,E0308
/// fn send(next: magpie_inbox::Unchecked, session: &mut magpie_session::Connection, now: std::time::Instant) {
///     session.handle_delivery(next, now);
/// }
/// ```
pub struct Unchecked(pub(crate) Delivery);

impl Unchecked {
    /// Returns the delivery, unless its message `is_erased`.
    ///
    /// # Errors
    /// The message is erased. The caller must [complete](crate::Inbox::handle_done) the token, if there is one.
    #[inline]
    pub fn check(
        self,
        is_erased: impl FnOnce(PartitionId, Position, &Message) -> bool,
    ) -> Result<Delivery, Option<Token>> {
        let Self(delivery) = self;
        let origin = Origin::from(delivery.token);
        match origin.in_log() {
            Some((partition, position)) if is_erased(partition, position, &delivery.message) => {
                let is_open = delivery.qos > QoS::AtMostOnce || matches!(origin, Origin::Shared(_));
                Err(is_open.then_some(delivery.token))
            }
            _ => Ok(delivery),
        }
    }
}
