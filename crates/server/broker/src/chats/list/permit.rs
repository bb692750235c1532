//! The permissions that decide a chat's row.

use magpie_access::{Action, Modes, Policy, Subject};
use magpie_cluster::HistoryWindow;
use magpie_codec::{QoS, Text};
use magpie_state::{Position, TopicMembership, VisibleHistory};

/// A user's permissions in a chat that no rule hides.
pub(in crate::chats) struct Permit {
    /// The history that the user may read.
    pub(in crate::chats) windows: Vec<HistoryWindow>,
    /// Whether a rule denies publishing, whatever the membership allows.
    pub(in crate::chats) is_silenced: bool,
}

/// The HTTP API applies the cluster's rules as to a client of the user without a client id.
pub(in crate::chats) fn subject_of(policy: &Policy, user: &Text) -> Subject {
    Subject {
        is_superuser: policy.user(user).is_some_and(|it| it.is_superuser),
        ..Subject::user(user.clone(), Text::default())
    }
}

/// Whether a rule denies the subject the messages that chat clients publish.
pub(in crate::chats) fn is_silenced(policy: &Policy, subject: &Subject, chat: &str) -> bool {
    let modes = policy.undenied(subject, Action::Publish, chat);
    !modes.contains(QoS::AtLeastOnce, false)
}

/// The [`own_windows`] that no rule denies; `None` if one denies the whole chat.
pub(super) fn undenied_windows(
    policy: &Policy,
    subject: &Subject,
    membership: &TopicMembership,
) -> Option<Vec<HistoryWindow>> {
    let chat = membership.filter.as_str();
    if policy.hides(subject, chat) {
        return None;
    }
    if policy.undenied(subject, Action::History, chat) == Modes::NONE {
        return Some(Vec::new());
    }
    Some(own_windows(membership))
}

/// The history that a membership alone lets its user read.
pub(super) fn own_windows(membership: &TopicMembership) -> Vec<HistoryWindow> {
    let above = match membership.options.history {
        VisibleHistory::None => return Vec::new(),
        VisibleHistory::Joined => membership.joined(),
        VisibleHistory::All => Position::START,
    };
    vec![HistoryWindow {
        above,
        ..HistoryWindow::ALL
    }]
}
