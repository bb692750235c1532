//! The handlers of this crate's calls.

use std::sync::Arc;

use magpie_rpc::Handlers;

use crate::notices::ChatNotices;
use crate::{TopicMemberships, memberships, notices, push};

/// Adds the handlers of this crate's calls.
pub fn add_handlers(handlers: &mut Handlers, chats: &Arc<TopicMemberships>) {
    let groups = &Arc::new(chats.partitions.groups.clone());
    handlers.add(groups, memberships::serve::serve);
    handlers.add(groups, notices::losses::serve);
    handlers.add(groups, push::recipients::serve);
    handlers.add(chats, TopicMemberships::serve_in_effect);
    handlers.add(chats, TopicMemberships::serve_update);
    handlers.add(&chats.notices, ChatNotices::serve_notices);
    handlers.add(&chats.notices, ChatNotices::serve_presence);
}
