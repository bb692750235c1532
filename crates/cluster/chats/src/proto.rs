//! The calls of this crate.
//! The files in `/proto/chats` document their messages.

magpie_rpc::messages!(pub(crate) use "magpie.cluster.v1");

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
