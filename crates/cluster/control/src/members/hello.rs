//! The `hello` call, with which a node learns the identity of the node at an address.

use std::time::Duration;

use magpie_partitions::Config;
use magpie_rpc::PeerChannel;
use magpie_state::control::Member;
use magpie_state::{ClusterId, NodeIncarnation, Version};
use tonic::Code;

use super::Members;
use crate::identity_file::Founding;
use crate::proto;
use crate::proto::{cluster_of, from_json, to_json};

const LOG: &str = "magpie_cluster::control::formation";

/// The timeout of a call to a seed.
pub(crate) const HELLO_WITHIN: Duration = Duration::from_secs(1);

/// A node's reply to `hello`.
pub(crate) struct NodeInfo {
    pub(crate) seed: String,
    pub(crate) member: Member,
    pub(crate) seeds: Vec<String>,
    pub(crate) cluster: Option<ClusterId>,
    /// The clusters from which its cluster was restored.
    pub(crate) replaced: Vec<ClusterId>,
    pub(crate) founding: Option<Founding>,
    pub(crate) newest: Version,
    pub(crate) places: Vec<proto::Place>,
    /// Whether it accepts clients.
    pub(crate) is_ready: bool,
    /// Whether its cluster has a quorum, and does not list this node.
    pub(crate) is_caller_unknown: bool,
    /// Its setting `cluster_id`.
    pub(crate) required_cluster: Option<ClusterId>,
}

impl NodeInfo {
    pub(crate) const fn id(&self) -> NodeIncarnation {
        NodeIncarnation {
            node: self.member.id,
            incarnation: self.member.incarnation,
        }
    }
}

/// Why `hello` got no reply.
pub(crate) struct NoReply {
    /// The reason, for the operator.
    pub(crate) why: String,
    pub(crate) is_secret_refused: bool,
}

impl From<&str> for NoReply {
    fn from(why: &str) -> Self {
        Self {
            why: why.to_owned(),
            is_secret_refused: false,
        }
    }
}

impl Members {
    /// Requests a seed's identity, and records whether it refuses this node's secret.
    pub(crate) async fn ask_seed(
        &self,
        seed: &str,
        channel: &PeerChannel,
    ) -> Result<NodeInfo, NoReply> {
        let answer = hello(&self.node.config, seed, channel, None).await;
        let has_refused = answer.as_ref().is_err_and(|it| it.is_secret_refused);
        self.peers.seed_answered(seed, has_refused);
        answer
    }
}

/// Requests the identity of the node at an address; a member passes its own as `here`.
pub(crate) async fn hello(
    config: &Config,
    seed: &str,
    channel: &PeerChannel,
    here: Option<&Member>,
) -> Result<NodeInfo, NoReply> {
    let request = proto::HelloRequest {
        member: here.map(to_json).unwrap_or_default().into(),
    };
    let within = config.for_call(HELLO_WITHIN);
    let reply = magpie_rpc::call(channel.clone(), request, Some(within)).await;
    let reply = reply.map_err(|cause| {
        tracing::debug!(target: LOG, seed, %cause, "seed does not answer");
        NoReply {
            why: cause.to_string(),
            is_secret_refused: cause.code() == Some(Code::Unauthenticated),
        }
    })?;
    Ok(NodeInfo {
        seed: seed.to_owned(),
        member: from_json(&reply.member).map_err(|_| "its answer cannot be read")?,
        seeds: reply.seeds,
        cluster: cluster_of(&reply.cluster),
        replaced: (reply.replaced.iter())
            .filter_map(|it| cluster_of(it))
            .collect(),
        founding: Founding::from_bytes(&reply.founding).ok(),
        newest: Version(reply.newest),
        places: reply.places,
        is_ready: reply.is_ready == Some(true),
        is_caller_unknown: reply.is_caller_unknown,
        required_cluster: cluster_of(&reply.required_cluster),
    })
}
