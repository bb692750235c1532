//! This node's identity, and the gRPC metadata that presents it and the cluster secret in every outgoing call.
//!
//! `guard` parses and checks that metadata on the receiving node.

use std::fmt::Write as _;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use hmac::{Hmac, Mac as _};
use magpie_state::{ClusterId, Incarnation, NodeId, Version};
use sha2::Sha256;
use subtle::ConstantTimeEq as _;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// Metadata key that identifies the caller. Its value is a list of hex numbers separated by spaces: cluster id, node id, incarnation
/// counter, incarnation nonce, target node id, and the newest data format that the caller can read. An unknown cluster or target is `-`.
pub(super) const PEER: &str = "magpie-peer";
/// Metadata key of the cluster secret. Its value is `s` followed by the secret in hex.
pub(super) const SECRET: &str = "magpie-secret";
/// Metadata key of the second secret during a rotation, in the same form.
pub(super) const SECOND_SECRET: &str = "magpie-second-secret";

/// The shared secret of a cluster. It does not implement `Debug`, so that it cannot end up in a log.
#[derive(Clone)]
pub struct Secret(MetadataValue<Ascii>);

impl Secret {
    /// Encodes the configured secret as a metadata value.
    pub fn new(secret: &[u8]) -> Self {
        let mut hex = String::with_capacity(secret.len() * 2 + 1);
        // A header value must not be empty. The prefix allows an empty secret, which a single node on loopback may have.
        hex.push('s');
        for byte in secret {
            write!(hex, "{byte:02x}").expect("writing to a String cannot fail");
        }
        Self(MetadataValue::try_from(hex).expect("hex digits form a valid header"))
    }

    fn is_empty(&self) -> bool {
        self.0.len() == 1
    }

    /// Compares in constant time: the duration depends only on the length.
    pub(super) fn matches(&self, header: &[u8]) -> bool {
        self.0.as_bytes().ct_eq(header).into()
    }
}

/// The secrets that a node presents and accepts. Two nodes trust each other if they have one in common, so nodes can rotate in any order.
pub(super) struct Secrets {
    pub(super) first: Secret,
    pub(super) second: Option<Secret>,
}

impl Secrets {
    /// Whether one of the values that a caller presents is one of these secrets.
    pub(super) fn accept<'a>(&self, mut presented: impl Iterator<Item = &'a [u8]>) -> bool {
        presented.any(|value| {
            self.first.matches(value) | self.second.as_ref().is_some_and(|it| it.matches(value))
        })
    }
}

impl Identity {
    /// Derives a key for `purpose` from the first cluster secret, so all nodes of the cluster get the same key and outsiders cannot compute
    /// it. The key changes when the secret is rotated. A single node without a secret derives it from its node id.
    pub fn derive_key(&self, purpose: &str) -> [u8; 32] {
        let secret = &self.secrets.load().first;
        let mut mac = Hmac::<Sha256>::new_from_slice(secret.0.as_bytes())
            .expect("HMAC takes keys of any length");
        mac.update(purpose.as_bytes());
        if secret.is_empty() {
            mac.update(&self.node.0.to_le_bytes());
        }
        mac.finalize().into_bytes().into()
    }
}

/// The identity that this node presents in every call, and against which it checks incoming calls.
pub struct Identity {
    /// The node's id, which survives restarts.
    pub node: NodeId,
    /// The current run of the node's process.
    pub incarnation: Incarnation,
    /// The newest data format that this node can read.
    pub newest: Version,
    pub(super) secrets: ArcSwap<Secrets>,
    cluster: OnceLock<ClusterId>,
}

impl Identity {
    /// Creates an identity without a cluster; [`join`](Self::join) sets it.
    pub fn new(node: NodeId, incarnation: Incarnation, secret: Secret) -> Arc<Self> {
        Self::knowing(Version::NEWEST, node, incarnation, secret)
    }

    /// Like [`new`](Self::new), for a node that reads data formats up to `newest`.
    pub fn knowing(
        newest: Version,
        node: NodeId,
        incarnation: Incarnation,
        secret: Secret,
    ) -> Arc<Self> {
        Arc::new(Self {
            node,
            incarnation,
            newest,
            secrets: ArcSwap::from_pointee(Secrets {
                first: secret,
                second: None,
            }),
            cluster: OnceLock::new(),
        })
    }

    /// The cluster that this node has joined. Until there is one, [`Guard::members`](crate::Guard::members) rejects all calls to and from
    /// this node.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// Sets the cluster for the rest of the process's run. Returns `false`, and changes nothing, if the node has already joined a different
    /// one.
    pub fn join(&self, cluster: ClusterId) -> bool {
        *self.cluster.get_or_init(|| cluster) == cluster
    }
}

/// A client interceptor that adds this node's identity, the target node and the cluster secret to every call.
#[derive(Clone)]
pub struct Credentials {
    identity: Arc<Identity>,
    target: Option<NodeId>,
    /// The identity header, cached once the cluster is known and it can no longer change. Cloning it only increments a reference count.
    peer: Arc<OnceLock<MetadataValue<Ascii>>>,
}

impl Credentials {
    /// `target` is the node to call, or `None` if only its address is known.
    pub(super) fn new(identity: Arc<Identity>, target: Option<NodeId>) -> Self {
        Self {
            identity,
            target,
            peer: Arc::default(),
        }
    }

    fn build(&self) -> MetadataValue<Ascii> {
        let identity = &self.identity;
        let cluster = identity
            .cluster()
            .map_or_else(|| "-".to_owned(), |id| id.to_string());
        let target = self
            .target
            .map_or_else(|| "-".to_owned(), |id| id.to_string());
        let peer = format!(
            "{cluster} {} {:x} {:016x} {target} {:x}",
            identity.node,
            identity.incarnation.counter,
            identity.incarnation.nonce,
            identity.newest.0
        );
        MetadataValue::try_from(peer).expect("hex digits and spaces form a valid header")
    }

    fn add(&self, metadata: &mut MetadataMap) {
        let peer = if self.identity.cluster().is_some() {
            self.peer.get_or_init(|| self.build()).clone()
        } else {
            self.build()
        };
        metadata.insert(PEER, peer);
        let secrets = self.identity.secrets.load();
        metadata.insert(SECRET, secrets.first.0.clone());
        if let Some(second) = &secrets.second {
            metadata.insert(SECOND_SECRET, second.0.clone());
        }
    }
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        self.add(request.metadata_mut());
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    /// A comparison that stopped at the first difference would be thousands of times faster when the first byte is wrong.
    #[test]
    fn how_much_of_a_secret_is_right_does_not_show_in_the_time() {
        let secret = Secret::new(&[7; 1 << 18]);
        let right = secret.0.as_bytes().to_vec();
        assert!(secret.matches(&right));
        let last = right.len() - 1;
        let time = |wrong_at: usize| {
            let mut header = right.clone();
            header[wrong_at] ^= 1;
            let times = (0..20).map(|_| {
                let began = Instant::now();
                assert!(!secret.matches(&header));
                began.elapsed()
            });
            times.min().unwrap_or(Duration::MAX)
        };
        let (early, late) = (time(1), time(last));
        assert!(late < early * 10, "{early:?} {late:?}");
    }
}
