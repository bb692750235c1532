//! The calls of this crate.
//! The files in `/proto/delivery` document their messages.

magpie_rpc::messages!(pub(crate) use "magpie.cluster.v1");

magpie_rpc::calls! {
    impl Call {
        RetainedRequest -> RetainedReply = "/magpie.cluster.v1.Partitions/Retained", idempotent();
        NeededRequest -> NeededReply = "/magpie.cluster.v1.Partitions/Needed", idempotent();
        FetchRequest -> FetchReply = "/magpie.cluster.v1.Partitions/Fetch", idempotent();
        QueuedCopiesRequest -> QueuedCopiesReply = "/magpie.cluster.v1.Partitions/QueuedCopies",
            idempotent();
        WeighRequest -> WeighReply = "/magpie.cluster.v1.Partitions/Weigh",
            idempotent(), batched("weigh");
        SubscribedRequest -> SubscribedReply = "/magpie.cluster.v1.Partitions/Subscribed",
            idempotent();
        ShareGroupsRequest -> ShareGroupsReply = "/magpie.cluster.v1.Shares/Groups", idempotent();
        ShareLettersRequest -> ShareLettersReply = "/magpie.cluster.v1.Shares/Letters",
            idempotent();
        AwaitRequest -> AwaitReply = "/magpie.cluster.v1.Partitions/Await", idempotent();
        UnreleasedRequest -> UnreleasedReply = "/magpie.cluster.v1.Partitions/Unreleased",
            idempotent();
        FirstAttemptRequest -> FirstAttemptReply = "/magpie.cluster.v1.Partitions/FirstAttempt",
            idempotent();
        SettleRetainedRequest -> SettleRetainedReply = "/magpie.cluster.v1.Links/SettleRetained",
            idempotent();
        FlushRetainedRequest -> FlushRetainedReply = "/magpie.cluster.v1.Links/FlushRetained",
            idempotent();
        SupersedeRequest -> SupersedeReply = "/magpie.cluster.v1.Sessions/Supersede",
            idempotent(), on(Waiting);
        LoadRequest -> LoadReply = "/magpie.cluster.v1.Sessions/Load", idempotent();
        OwnedRequest -> OwnedReply = "/magpie.cluster.v1.Sessions/Owned",
            idempotent(), on(Control);
        SentRequest -> SentReply = "/magpie.cluster.v1.Sessions/Sent", idempotent(), on(Waiting);
        LeftRequest -> LeftReply = "/magpie.cluster.v1.Sessions/Left", idempotent(), on(Waiting);
        PassedRequest -> PassedReply = "/magpie.cluster.v1.Sessions/Passed",
            idempotent(), on(Control);
        SettleQos0Request -> SettleQos0Reply = "/magpie.cluster.v1.Sessions/SettleQos0",
            idempotent(), on(Waiting);
    }
    impl StreamCall {
        TailRequest -> TailChunk = "/magpie.cluster.v1.Partitions/Tail";
        DealtRequest -> DealtChunk = "/magpie.cluster.v1.Partitions/Dealt";
        LinkFrame -> LinkAck = "/magpie.cluster.v1.Links/Link";
    }
}
