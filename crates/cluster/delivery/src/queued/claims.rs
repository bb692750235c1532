//! Determines for which users the messages of a topic are queued.

use magpie_access::{Limits, Snapshot, User};
use magpie_codec::TopicName;
use magpie_partitions::index::Span;
use magpie_state::Position;
use magpie_state::partition::{Need, Tally};

/// Two claims suffice to tell the messages that only one user needs from shared ones.
const EARLIEST_MAX: usize = 2;
/// Longer user names are cut, which bounds the size of a reply.
const NAME_BYTES_MAX: usize = 256;

/// All sessions of one user.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    /// Empty for the clients without a user name, and for the share groups.
    pub(super) user: String,
    /// True for the share groups, and for a stored user that is a superuser or exempt from limits.
    pub(super) is_backend: bool,
}

/// The holders that need a topic's oldest messages, and the first backend, in ascending order. Each
/// needs all messages above its position.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Claims(pub(super) Vec<(Position, Holder)>);

impl Claims {
    /// Adds the claim of one subscription.
    pub(super) fn add_need(&mut self, need: &Need<'_>, access: &Snapshot) {
        let is_backend = |user: &User| user.is_superuser || user.limits == Limits::EXEMPT;
        let user = need.user().unwrap_or_default();
        self.add(
            need.above(),
            user,
            access.user(user).is_some_and(is_backend),
        );
    }

    pub(super) fn add(&mut self, above: Position, user: &str, is_backend: bool) {
        let user = user[..user.floor_char_boundary(NAME_BYTES_MAX)].to_owned();
        let holder = Holder { user, is_backend };
        match self.0.iter_mut().find(|(_, known)| *known == holder) {
            Some((known, _)) => *known = above.min(*known),
            None => self.0.push((above, holder)),
        }
        self.0.sort_unstable();
        let backend = self.0.iter().position(|(_, it)| it.is_backend);
        let late_backend = backend.filter(|at| *at >= EARLIEST_MAX);
        let late_backend = late_backend.map(|at| self.0.remove(at));
        self.0.truncate(EARLIEST_MAX);
        self.0.extend(late_backend);
    }

    /// Divides the topic where its holders change. The first span has none: its messages are only
    /// in flight, or no longer needed.
    pub(super) fn spans(&self, topic: &TopicName) -> Vec<(Vec<Holder>, Span)> {
        let span = |count: usize| {
            let (earlier, later) = self.0.split_at(count);
            let mut holders = Vec::from_iter(earlier.iter().map(|(_, it)| it.clone()));
            holders.sort_unstable();
            let span = Span {
                topic: topic.clone(),
                after: earlier.last().map_or(Position::START, |(above, _)| *above),
                upto: later
                    .first()
                    .map_or(Position(u64::MAX), |(above, _)| *above),
            };
            (holders, span)
        };
        (0..=self.0.len()).map(span).collect()
    }
}

impl Tally for Claims {
    fn merge(&mut self, other: &Self) {
        for (above, holder) in &other.0 {
            self.add(*above, &holder.user, holder.is_backend);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_sessions_of_one_user_hide_neither_another_user_nor_a_backend() {
        let mut claims = Claims::default();
        claims.add(Position(90), "db", true);
        for (above, user) in [
            (70, "cy"),
            (12, "eve"),
            (10, "eve"),
            (11, "eve"),
            (50, "ann"),
        ] {
            claims.add(Position(above), user, false);
        }
        let spans = claims.spans(&"a".try_into().expect("a topic"));
        let described = spans.iter().map(|(holders, span)| {
            let users = Vec::from_iter(holders.iter().map(|it| &*it.user));
            (span.after.0, span.upto.0, users)
        });
        let expected = [
            (0, 10, vec![]),
            (10, 50, vec!["eve"]),
            (50, 90, vec!["ann", "eve"]),
            (90, u64::MAX, vec!["ann", "db", "eve"]),
        ];
        assert_eq!(Vec::from_iter(described), expected);
    }
}
