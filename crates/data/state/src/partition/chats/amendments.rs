//! Confirms an edit or a delete that its publisher's node has verified. ADR 35 has the reasons.

use magpie_codec::AmendmentKind;

use crate::partition::messages::publish::{Dropped, MessageHandler};
use crate::partition::{PendingErasure, Rejection};
use crate::{Erasure, Position, Publish};

impl MessageHandler<'_> {
    /// Checks that the original of an edit or a delete has not been erased since it was read at `upto`. Returns the erasure of a delete.
    pub(in crate::partition) fn check_amendment(
        &mut self,
        at: Position,
        upto: Position,
        publish: &Publish,
    ) -> Result<Option<PendingErasure>, Dropped> {
        let Some(amendment) = publish.message.amendment() else {
            return Ok(None);
        };
        // The HTTP API has no client id, and the sender that it names need not be the original's.
        let user = publish.user().filter(|_| !publish.client.0.is_empty());
        let (topic, original) = (&publish.message.topic, Position(amendment.original));
        let is_erased = self.erasures.index().hides_original(
            topic.as_str().as_bytes(),
            user.map_or(&[], |it| it.as_bytes()),
            original,
        );
        magpie_failpoint::case!(
            "an edit commits after its delete",
            is_erased && amendment.kind == AmendmentKind::Edit
        );
        let rejection = match amendment.kind {
            AmendmentKind::Delete if is_erased => return Err(Dropped::Needless),
            AmendmentKind::Edit if is_erased => Rejection::OriginalErased,
            // Nothing says any more what that erasure named.
            _ if self.erasures.progress().last_forgotten > upto => Rejection::Outdated,
            AmendmentKind::Edit => return Ok(None),
            AmendmentKind::Delete => {
                let erasure = PendingErasure::new(
                    Erasure::Message(topic.compact(), original),
                    publish.published_ms,
                    user,
                );
                match self.erasures.has_capacity_for(&erasure, self.version) {
                    true => return Ok(Some(erasure)),
                    false => return Err(Dropped::Rejected(Rejection::ErasuresFull)),
                }
            }
        };
        self.scrub_again(at, publish);
        Err(Dropped::Rejected(rejection))
    }
}
