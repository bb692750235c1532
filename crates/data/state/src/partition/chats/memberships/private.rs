//! The text that a user keeps on a membership. Like a marker, it goes to no other partition and
//! needs no confirmation, so it delays no request of the backend.

use super::{MembershipHandler, Rejection};
use crate::partition::limits::memory::Headroom;
use crate::{Position, TextChange};

impl MembershipHandler<'_> {
    /// Returns whether the text has changed.
    pub(super) fn set_private(
        &mut self,
        at: Position,
        (user, chat): (&str, &str),
        text: TextChange,
        headroom: Headroom,
    ) -> Result<bool, Rejection> {
        let users = &self.table.users;
        let entry = users.get(user).and_then(|it| it.get(chat));
        let mut terms = entry.ok_or(Rejection::NoMember)?.terms();
        let before = terms.texts.private.clone();
        text.apply_to(&mut terms.texts.private);
        if terms.texts.private == before {
            return Ok(false);
        }
        if !headroom.admits(users.growth(user, chat, &terms)) {
            return Err(Rejection::MemoryFull);
        }
        self.put_membership(at, user, chat, terms);
        Ok(true)
    }
}
