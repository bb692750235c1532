//! The requests of a fill to the running cluster, with their retries.

use magpie_cluster::history_proto::history_fill_reply::Outcome;
use magpie_cluster::history_proto::history_fill_request::Step;
use magpie_cluster::history_proto::{HistoryFillReply, HistoryFillRequest};
use magpie_state::PartitionId;
use prost::Message as _;

use crate::Error;

/// A request fails after this many attempts, which take at least two minutes.
const ATTEMPTS_MAX: u32 = 240;

/// The way to the cluster, and to the operator.
pub trait RunningCluster: Sync {
    /// Sends a body to `POST /restore/history`, and returns that of the response.
    ///
    /// # Errors
    /// There is no successful response.
    fn call(&self, body: &[u8]) -> Result<Vec<u8>, CallError>;

    /// Waits for half a second.
    fn pause(&self);

    /// Reports progress.
    fn report(&self, event: RefillEvent);
}

/// Why a request has failed.
#[derive(Debug)]
pub struct CallError {
    /// The cause, for the operator.
    pub message: String,
    /// Whether a retry may succeed.
    pub is_temporary: bool,
}

/// The progress of a fill.
#[derive(Debug)]
pub enum RefillEvent {
    /// It pauses for this reason.
    Waiting(String),
    /// A pass begins, which reads files of this total size.
    Pass(u64),
    /// It has read or skipped this many further bytes.
    Read(u64),
}

pub(super) struct Calls<'a> {
    pub(super) cluster: &'a dyn RunningCluster,
    /// The id of the backup's cluster.
    pub(super) source: String,
    /// The number of partitions in the running cluster.
    pub(super) partitions: u16,
    /// Tells this fill's pieces from those of another.
    pub(super) token: u64,
}

impl<'a> Calls<'a> {
    pub(super) fn new(cluster: &'a dyn RunningCluster) -> Result<Self, Error> {
        let token = getrandom::u64().map_err(|error| Error::Refill(error.to_string()))?;
        Ok(Self {
            cluster,
            source: String::new(),
            partitions: 0,
            token,
        })
    }

    pub(super) fn status(&self, partition: PartitionId) -> Result<HistoryFillReply, Error> {
        self.call(partition, None)
    }

    /// Repeats a step until the leader is ready for it. Returns whether it has had its effect.
    pub(super) fn step(&self, partition: PartitionId, step: &Step) -> Result<bool, Error> {
        loop {
            let reply = self.call(partition, Some(step.clone()))?;
            match reply.outcome() {
                Outcome::Later => self.wait(format!("partition {partition}: {}", reply.reason)),
                outcome => return Ok(outcome == Outcome::Done),
            }
        }
    }

    /// Repeats a request until it is answered. A refusal is an error.
    pub(super) fn call(
        &self,
        partition: PartitionId,
        step: Option<Step>,
    ) -> Result<HistoryFillReply, Error> {
        let body = HistoryFillRequest {
            partition: partition.0.into(),
            cluster: self.source.clone(),
            step,
            partitions: self.partitions.into(),
        }
        .encode_to_vec();
        let mut attempts = 0;
        let reply = loop {
            attempts += 1;
            match self.cluster.call(&body) {
                Ok(reply) => break HistoryFillReply::decode(&reply[..]),
                Err(error) if error.is_temporary && attempts < ATTEMPTS_MAX => {
                    self.wait(error.message)
                }
                Err(error) => return Err(Error::Refill(error.message)),
            }
        };
        let reply = reply.map_err(|_| {
            Error::Refill("the response is not from a node of this release".to_owned())
        })?;
        match reply.outcome() {
            Outcome::Refused => Err(Error::Refill(format!(
                "partition {partition} refuses the history: {}",
                reply.reason
            ))),
            _ => Ok(reply),
        }
    }

    pub(super) fn wait(&self, reason: String) {
        self.cluster.report(RefillEvent::Waiting(reason));
        self.cluster.pause();
    }
}
