//! Maps each partition query to its reply type, its gRPC method, and the function that serves it.

use magpie_rpc::{MESSAGE_BYTES_MAX, PeerChannel};
use tonic::{Request, Response, Status};

use crate::partitions::groups::Groups;
use crate::partitions::query::Query;
use crate::proto;

macro_rules! questions {
    ($($question:ident -> $answer:ident: $call:ident, $serve:path;)*) => {$(
        impl Query for proto::$question {
            type Answer = proto::$answer;

            async fn send(
                request: Request<Self>,
                to: PeerChannel,
            ) -> Result<Response<Self::Answer>, Status> {
                proto::partitions_client::PartitionsClient::new(to)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .$call(request)
                    .await
            }

            async fn answer(self, groups: &Groups) -> Result<Self::Answer, Status> {
                $serve(groups, self).await
            }
        }
    )*};
}

questions! {
    ReadIndexRequest -> ReadIndexReply: read_index, crate::partitions::read_index::serve;
    FirstAttemptRequest -> FirstAttemptReply: first_attempt, crate::sessions::first_attempt::serve;
    ScheduledRequest -> ScheduledReply: scheduled, crate::topics::scheduled::list::serve;
    RetainedRequest -> RetainedReply: retained, crate::topics::retained::read::serve;
    TopicMembershipsRequest -> TopicMembershipsReply: topic_memberships, crate::sessions::topic_memberships::serve;
    HistoryReadRequest -> HistoryReadReply: history_read, crate::history::read::serve;
    HistoryCopyRequest -> HistoryCopyReply: history_copy, crate::history::repair::serve;
    HistoryExportRequest -> HistoryExportReply: history_export, crate::history::export::serve;
    HistoryStatusRequest -> HistoryStatusReply: history_status, crate::history::serve_status;
    SinkStatusRequest -> SinkStatusReply: sink_status, crate::sinks::status::serve;
    SkipMessageRequest -> SkipMessageReply: skip_message, crate::sinks::blocked::serve_skip;
    SinkSkipsRequest -> SinkSkipsReply: sink_skips, crate::sinks::status::serve_skips;
    ErasureStatusRequest -> ErasureStatusReply: erasure_status, crate::erasure::lead::serve_status;
    ErasureRecordRequest -> ErasureRecordReply: erasure_record, crate::erasure::record::serve;
    NeededRequest -> NeededReply: needed, crate::queued::undelivered::serve;
    FetchRequest -> FetchReply: fetch, crate::queued::fetch::serve;
    QueuedCopiesRequest -> QueuedCopiesReply: queued_copies, crate::queued::repair::serve;
    WeighRequest -> WeighReply: weigh, crate::queued::session_size::serve;
    SubscribedRequest -> SubscribedReply: subscribed, crate::share::serve_subscribed;
    AwaitRequest -> AwaitReply: r#await, crate::sessions::queued_events::serve;
    RecipientsRequest -> RecipientsReply: recipients, crate::sessions::push::recipients::serve;
}
