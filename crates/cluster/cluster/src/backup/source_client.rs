//! The coordinator's handles to the [`Source`] on each node, its own included.

use std::time::Duration;

use magpie_rpc::{CallError, Incoming, StreamCall as _};
use magpie_state::NodeId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::BackupError;
use super::source::Source;
use crate::backup::Backups;
use crate::proto::backup_request::Step;
use crate::proto::{BackupReply, BackupRequest};

/// The timeout for opening a source. It is longer than a source waits for the previous backup.
const OPEN_WITHIN: Duration = Duration::from_secs(5);
/// The timeout of a step. Pinning takes longest, because it writes checkpoints. A dead node breaks its connection much earlier.
const STEP_WITHIN: Duration = Duration::from_secs(120);

/// The nodes that take part in a backup.
#[derive(Default)]
pub(super) struct Sources {
    pub(super) open: Vec<SourceClient>,
    /// Why other reachable nodes do not take part.
    pub(super) absent: Vec<String>,
}

/// A handle to one node's source.
pub(super) struct SourceClient {
    pub(super) node: NodeId,
    name: String,
    link: Link,
}

enum Link {
    Local(Box<Source>),
    Remote(mpsc::Sender<BackupRequest>, Incoming<BackupReply>),
}

impl Sources {
    /// Opens a source on every reachable node that supports backups.
    pub(super) async fn open(backups: &Backups) -> Result<Self, BackupError> {
        let mut nodes = backups.members.reachable_others();
        nodes.push(backups.partitions.local.node);
        // All coordinators use the same order, so exactly one of two concurrent backups succeeds.
        nodes.sort_unstable();
        let open_within = backups.partitions.config.for_call(OPEN_WITHIN);
        let mut sources = Self::default();
        for node in nodes {
            let name = backups.control.name_of(node);
            match within(open_within, Link::open(backups, node)).await {
                Ok(link) => sources.open.push(SourceClient { node, name, link }),
                Err(status) if status.code() == Code::AlreadyExists => {
                    return Err(BackupError::Busy(name));
                }
                Err(_) => sources.absent.push(format!("{name} does not answer")),
            }
        }
        Ok(sources)
    }

    /// Releases the other nodes. This node stays reserved, which still keeps other backups out.
    pub(super) fn close_remote(&mut self) {
        self.open.retain(|it| matches!(it.link, Link::Local(_)));
    }

    /// Adds the absent nodes to the description of a problem that they may have caused.
    pub(super) fn explain(&self, problem: String) -> String {
        if self.absent.is_empty() {
            problem
        } else {
            format!("{problem} ({})", self.absent.join(", "))
        }
    }
}

impl SourceClient {
    /// Runs one step on the node.
    pub(super) async fn call(&mut self, step: Step) -> Result<BackupReply, BackupError> {
        let reply = within(STEP_WITHIN, self.link.call(step)).await;
        reply.map_err(|status| self.failure(status.message()))
    }

    /// Blames this node for the failure of an attempt.
    pub(super) fn failure(&self, why: &str) -> BackupError {
        BackupError::Source(self.node, format!("{} failed: {why}", self.name))
    }
}

impl Link {
    async fn open(backups: &Backups, node: NodeId) -> Result<Self, Status> {
        if node == backups.partitions.local.node {
            return Source::open(backups.clone())
                .await
                .map(|it| Self::Local(Box::new(it)));
        }
        let purpose = BackupRequest::METHOD.purpose;
        let channel = backups.partitions.channels.to(node, purpose);
        let (requests, outgoing) = mpsc::channel(1);
        let replies = magpie_rpc::open(channel, ReceiverStream::new(outgoing), None).await;
        Ok(Self::Remote(
            requests,
            replies.map_err(CallError::into_status)?,
        ))
    }

    async fn call(&mut self, step: Step) -> Result<BackupReply, Status> {
        match self {
            Self::Local(source) => source.handle(step).await,
            Self::Remote(requests, replies) => {
                // If the call has ended, the reply says why.
                let _ = requests.send(BackupRequest { step: Some(step) }).await;
                let reply = replies.message().await?;
                reply.ok_or_else(|| Status::unavailable("it is stopping"))
            }
        }
    }
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let result = tokio::time::timeout(limit, call).await;
    result.unwrap_or_else(|_| Err(Status::deadline_exceeded("it did not answer in time")))
}
