//! The calls of history and sinks, and their handlers.

use std::sync::Arc;

use magpie_rpc::Handlers;

use crate::sinks::skips::SinkSkips;
use crate::{Sinks, history, placement, sinks};

magpie_rpc::messages!(pub mod proto = "magpie.cluster.v1");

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
        SinkSkipsRequest -> SinkSkipsReply = "/magpie.cluster.v1.Partitions/SinkSkips",
            idempotent();
    }
}

/// Adds the handlers of this crate's calls.
pub fn add_handlers(handlers: &mut Handlers, all_sinks: &Sinks) {
    let groups = &Arc::new(all_sinks.partitions.groups.clone());
    handlers.add(groups, history::export::serve);
    handlers.add(groups, history::fill::serve);
    handlers.add(groups, history::give_up::serve);
    handlers.add(groups, history::read::serve);
    handlers.add(groups, history::repair::serve);
    handlers.add(groups, placement::serve_status);
    handlers.add(groups, sinks::blocked::serve_skip);
    handlers.add(groups, sinks::status::serve);
    handlers.add(&all_sinks.skips, SinkSkips::serve);
}
