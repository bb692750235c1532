//! The calls of this crate, and their handlers.

use std::sync::Arc;

use magpie_rpc::Handlers;

use crate::notices::ChatNotices;
use crate::{TopicMemberships, memberships, notices, push};

magpie_rpc::messages!(pub(crate) mod proto = "magpie.cluster.v1");

magpie_rpc::calls! {
    impl Call {
        TopicMembershipsRequest -> TopicMembershipsReply = "/magpie.cluster.v1.Partitions/TopicMemberships",
            idempotent(), batched("topic_memberships");
        ChangedChatsRequest -> ChangedChatsReply = "/magpie.cluster.v1.Partitions/ChangedChats",
            idempotent();
        RecipientsRequest -> RecipientsReply = "/magpie.cluster.v1.Partitions/Recipients",
            idempotent(), batched("recipients");
        UpdateMembershipsRequest -> UpdateMembershipsReply = "/magpie.cluster.v1.Sessions/UpdateMemberships",
            idempotent(), on(Waiting);
        InEffectRequest -> InEffectReply = "/magpie.cluster.v1.Sessions/MembershipsInEffect",
            idempotent(), on(Waiting);
        ChatNotices -> ChatNoticesReply = "/magpie.cluster.v1.Sessions/NotifyChats", on(Waiting);
        PresenceRequest -> PresenceReply = "/magpie.cluster.v1.Sessions/Presence",
            idempotent(), on(Waiting);
    }
}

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
