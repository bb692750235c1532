//! Clears a chat for one user. Connections cache the position, so it is confirmed like a change of
//! the membership. Stored sessions do not need it.

use magpie_codec::Text;

use super::{MembershipHandler, UNCONFIRMED_MAX, Unconfirmed};
use crate::Position;
use crate::partition::command::answer::Outcome;

impl MembershipHandler<'_> {
    pub(super) fn clear(
        &mut self,
        revision: Position,
        user: &Text,
        chat: &str,
        upto: Position,
        outcome: &mut Outcome,
    ) {
        let table = &self.table;
        let Some(entry) = table.users.get(user).and_then(|it| it.get(chat)) else {
            return outcome.refused.push(revision.ordinal());
        };
        let mut terms = entry.terms();
        if upto <= terms.marker.cleared {
            return outcome.duplicates.push(revision.ordinal());
        }
        // Clients leave half of the table to the backend's changes.
        if table.unconfirmed.len() >= UNCONFIRMED_MAX / 2 {
            return outcome.conflicting.push(revision.ordinal());
        }
        let earlier = table.unconfirmed.get(user);
        let overtaking = earlier.map_or(table.confirmed, |it| it.overtaking);
        terms.marker.cleared = upto;
        self.put_membership(revision, user, chat, terms);
        self.await_confirmation(
            user,
            Unconfirmed {
                revision,
                overtaking,
            },
        );
    }
}
