//! The calls of this crate.
//! The files in `/proto/cluster` document their messages.

magpie_rpc::messages!(pub(crate) use "magpie.cluster.v1");

magpie_rpc::calls! {
    impl Call {
        ErasureStatusRequest -> ErasureStatusReply = "/magpie.cluster.v1.Partitions/ErasureStatus",
            idempotent();
        ErasureRecordRequest -> ErasureRecordReply = "/magpie.cluster.v1.Partitions/ErasureRecord",
            idempotent();
        ScheduledRequest -> ScheduledReply = "/magpie.cluster.v1.Partitions/Scheduled",
            idempotent();
        CopiesRequest -> CopiesReply = "/magpie.cluster.v1.Partitions/Copies", idempotent();
        ListRequest -> ListReply = "/magpie.cluster.v1.Sessions/List", idempotent();
        HideRequest -> HideReply = "/magpie.cluster.v1.Sessions/Hide", idempotent(), on(Waiting);
        AskRequest -> AskReply = "/magpie.cluster.v1.Operators/Ask", on(Operators);
    }
    impl StreamCall {
        BackupRequest -> BackupReply = "/magpie.cluster.v1.Backups/Collect",
            on(Operators), unlimited_replies();
    }
}
