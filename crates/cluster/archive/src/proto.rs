//! The calls of history and sinks.
//! The files in `/proto/archive` document their messages.

magpie_rpc::messages!(pub use "magpie.cluster.v1");

magpie_rpc::calls! {
    impl Call {
        GiveUpFilesRequest -> GiveUpFilesReply = "/magpie.cluster.v1.Partitions/GiveUpFiles";
        HistoryReadRequest -> HistoryReadReply = "/magpie.cluster.v1.Partitions/HistoryRead",
            idempotent(), batched("history_read");
        HistoryCopyRequest -> HistoryCopyReply = "/magpie.cluster.v1.Partitions/HistoryCopy",
            idempotent();
        HistoryExportRequest -> HistoryExportReply = "/magpie.cluster.v1.Partitions/HistoryExport",
            idempotent();
        HistoryFillRequest -> HistoryFillReply = "/magpie.cluster.v1.Partitions/HistoryFill",
            idempotent();
        HistoryStatusRequest -> HistoryStatusReply = "/magpie.cluster.v1.Partitions/HistoryStatus",
            idempotent();
        SinkStatusRequest -> SinkStatusReply = "/magpie.cluster.v1.Partitions/SinkStatus",
            idempotent();
        SkipMessageRequest -> SkipMessageReply = "/magpie.cluster.v1.Partitions/SkipMessage";
        SinkLettersRequest -> SinkLettersReply = "/magpie.cluster.v1.Partitions/SinkLetters";
        SinkSkipsRequest -> SinkSkipsReply = "/magpie.cluster.v1.Partitions/SinkSkips",
            idempotent();
    }
}
