//! The last check of a delivery: its message may have been erased while it waited in a tail, a read or the queue.

use std::sync::Arc;

use magpie_codec::{Message, QoS};
use magpie_session::{Delivery, Token};
use magpie_state::{ErasedBy, PartitionId, Position};

use crate::origin::Origin;

/// A delivery that has left the inbox. A session accepts it only after its check:
///
/// ```no_run
/// fn send(next: magpie_inbox::Unchecked, session: &mut magpie_session::Connection, now: std::time::Instant) {
///     if let Ok(delivery) = next.check(|_, _, _| None) {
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
    /// Returns the delivery. If its message is erased, it has the remains of that.
    ///
    /// # Errors
    /// Nothing remains. The caller must [complete](crate::Inbox::handle_done) the token, if there is one.
    #[inline]
    pub fn check(
        self,
        erased_by: impl FnOnce(PartitionId, Position, &Message) -> Option<ErasedBy>,
    ) -> Result<Delivery, Option<Token>> {
        let Self(mut delivery) = self;
        let origin = Origin::from(delivery.token);
        if let Some((partition, position)) = origin.in_log()
            && let Some(reason) = erased_by(partition, position, &delivery.message)
        {
            let Some(remains) = reason.remains(&delivery.message) else {
                let is_open = delivery.qos > QoS::AtMostOnce || matches!(origin, Origin::Shared(_));
                return Err(is_open.then_some(delivery.token));
            };
            delivery.message = Arc::new(remains);
        }
        Ok(delivery)
    }
}
