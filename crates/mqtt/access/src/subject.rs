//! The client that an ACL check is about.

use std::sync::Arc;

use magpie_codec::Text;

use crate::OwnRules;

/// A connection, a session or a will, as ACL rules see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The authenticated user name; `None` for an anonymous client.
    pub username: Option<Text>,
    /// The client id, which the client chose.
    pub client_id: Text,
    /// ACL rules do not apply to a superuser.
    pub is_superuser: bool,
    /// The ACL that came with the credentials. With one, even an empty one, the client needs a rule for everything it does, also in a cluster
    /// without rules.
    pub own_rules: Option<Arc<OwnRules>>,
}

impl Subject {
    /// An anonymous client.
    pub const fn anonymous(client_id: Text) -> Self {
        Self {
            username: None,
            client_id,
            is_superuser: false,
            own_rules: None,
        }
    }

    /// A user's client.
    pub const fn user(username: Text, client_id: Text) -> Self {
        Self {
            username: Some(username),
            client_id,
            is_superuser: false,
            own_rules: None,
        }
    }
}
