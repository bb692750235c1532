//! Lets the coordinator of a backup use this node's [`Source`].

use magpie_rpc::Incoming;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

use super::Backups;
use super::source::Source;
use crate::proto::{BackupReply, BackupRequest};

pub(crate) async fn serve(
    backups: &Backups,
    request: Request<Incoming<BackupRequest>>,
) -> Result<ReceiverStream<Result<BackupReply, Status>>, Status> {
    let source = Source::open(backups.clone()).await?;
    let (replies, outgoing) = mpsc::channel(1);
    let stop = backups.partitions.stop.clone();
    magpie_task::spawn(async move {
        tokio::select! {
            () = answer_each(source, request.into_inner(), &replies) => {}
            () = replies.closed() => {}
            () = stop.cancelled() => {}
        }
    });
    Ok(ReceiverStream::new(outgoing))
}

/// Answers requests until the call ends.
async fn answer_each(
    mut source: Source,
    mut requests: Incoming<BackupRequest>,
    replies: &mpsc::Sender<Result<BackupReply, Status>>,
) {
    while let Ok(Some(BackupRequest { step: Some(step) })) = requests.message().await {
        if replies.send(source.handle(step).await).await.is_err() {
            return;
        }
    }
}
