//! The `Backups` service, through which the coordinator of a backup uses this node's [`Source`].

use magpie_partitions::proto::{BackupReply, BackupRequest, backups_server};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::backup::Backups;
use crate::backup::source::Source;

pub(crate) struct BackupService(pub(crate) Backups);

#[tonic::async_trait]
impl backups_server::Backups for BackupService {
    type CollectStream = ReceiverStream<Result<BackupReply, Status>>;

    async fn collect(
        &self,
        request: Request<Streaming<BackupRequest>>,
    ) -> Result<Response<Self::CollectStream>, Status> {
        let source = Source::open(self.0.clone()).await?;
        let (replies, outgoing) = mpsc::channel(1);
        let stop = self.0.partitions.stop.clone();
        magpie_task::spawn(async move {
            tokio::select! {
                () = serve(source, request.into_inner(), &replies) => {}
                () = replies.closed() => {}
                () = stop.cancelled() => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

/// Answers requests until the call ends.
async fn serve(
    mut source: Source,
    mut requests: Streaming<BackupRequest>,
    replies: &mpsc::Sender<Result<BackupReply, Status>>,
) {
    while let Ok(Some(BackupRequest { step: Some(step) })) = requests.message().await {
        if replies.send(source.handle(step).await).await.is_err() {
            return;
        }
    }
}
