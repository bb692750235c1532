//! Authentication of incoming calls: server interceptors that check the metadata written by `identity`.
//!
//! An accepted call carries its [`Peer`] to the handler. This module does not know the membership; `control` adds that check with
//! [`Guard::set_doorkeeper`].

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use magpie_state::{ClusterId, Incarnation, NodeId, NodeIncarnation, Version};
use parking_lot::Mutex;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use super::admitted::{Admitted, Connection};
use super::identity::{Identity, PEER, SECOND_SECRET, SECRET, Secret, Secrets};
use super::refused::RefusedCallers;

/// Each distinct pair of caller and reason is logged once. After this many pairs, new ones are not logged, which bounds memory.
const REFUSALS_LOGGED_MAX: usize = 64;

/// The calling node, as its metadata describes it. Handlers get it with [`Peer::of`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// The caller's cluster; `None` if it has not joined one yet.
    pub cluster: Option<ClusterId>,
    /// The caller's id.
    pub node: NodeId,
    /// The caller's incarnation, which reveals a superseded process.
    pub incarnation: Incarnation,
    /// The node that the caller meant to reach; `None` if it knew only an address.
    pub target: Option<NodeId>,
    /// The newest data format that the caller can read.
    pub newest: Version,
}

impl Peer {
    /// Returns the caller of `request`.
    ///
    /// # Errors
    /// The service is not wrapped in a guard, which is a bug.
    pub fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let peer = request.extensions().get().copied();
        peer.ok_or_else(|| Status::internal("the call was not authenticated by a guard"))
    }

    /// The caller's node and incarnation.
    pub const fn id(&self) -> NodeIncarnation {
        NodeIncarnation {
            node: self.node,
            incarnation: self.incarnation,
        }
    }
}

/// How the secrets of an accepted call compare with this node's. It holds nothing that is derived from a secret's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerSecrets {
    /// Whether the caller's first secret is this node's first. If not, the two depend on a second secret.
    pub is_first_equal: bool,
    /// Whether the caller has a second secret.
    pub has_second: bool,
}

/// An additional check of members, with which `control` rejects superseded incarnations. The error is the reason.
type Doorkeeper = Box<dyn Fn(&Peer) -> Result<(), String> + Send + Sync>;

/// Authenticates incoming calls, through the interceptors that it creates. Cheap to clone.
#[derive(Clone)]
pub struct Guard {
    inner: Arc<CallerChecks>,
}

struct CallerChecks {
    identity: Arc<Identity>,
    doorkeeper: ArcSwapOption<Doorkeeper>,
    logged: Mutex<HashSet<String>>,
    admitted: Admitted,
    refused: RefusedCallers,
}

impl Guard {
    /// Creates a guard that checks calls against this node's `identity`.
    pub fn new(identity: Arc<Identity>) -> Self {
        Self {
            inner: Arc::new(CallerChecks {
                identity,
                doorkeeper: ArcSwapOption::empty(),
                logged: Mutex::default(),
                admitted: Admitted::default(),
                refused: RefusedCallers::default(),
            }),
        }
    }

    /// Replaces the secrets that this node presents and accepts, and closes the incoming connections that have presented neither.
    pub fn set_secrets(&self, first: Secret, second: Option<Secret>) {
        magpie_metrics::CLUSTER_SECRETS.set(if second.is_some() { 2.0 } else { 1.0 });
        let secrets = &self.inner.identity.secrets;
        secrets.store(Arc::new(Secrets { first, second }));
        self.inner.admitted.recheck(&secrets.load());
        // A node that a rotation leaves behind must be reported, even if an earlier caller had a wrong secret.
        self.inner.logged.lock().clear();
    }

    /// Whether this node has a second secret.
    pub fn has_second_secret(&self) -> bool {
        self.inner.identity.secrets.load().second.is_some()
    }

    /// Compares the secrets that an accepted call has presented with this node's current ones.
    pub fn compare_secrets<T>(&self, request: &Request<T>) -> PeerSecrets {
        let own = self.inner.identity.secrets.load();
        let metadata = request.metadata();
        let first = metadata.get(SECRET);
        PeerSecrets {
            is_first_equal: first.is_some_and(|it| own.first.matches(it.as_encoded_bytes())),
            has_second: metadata.contains_key(SECOND_SECRET),
        }
    }

    /// The callers that were refused for their secret in the last seconds, by the node id that they claim.
    pub fn refused_callers(&self) -> BTreeMap<NodeId, IpAddr> {
        self.inner.refused.recent()
    }

    /// Sets a check that members must pass after those of the secret, the cluster and the target. It runs on every call and must not block.
    pub fn set_doorkeeper(
        &self,
        check: impl Fn(&Peer) -> Result<(), String> + Send + Sync + 'static,
    ) {
        self.inner.doorkeeper.store(Some(Arc::new(Box::new(check))));
    }

    /// Runs the [additional check](Self::set_doorkeeper). A stream can repeat it for each of its messages.
    ///
    /// # Errors
    /// The caller is refused.
    pub fn ask_doorkeeper(&self, peer: &Peer) -> Result<(), Status> {
        let doorkeeper = self.inner.doorkeeper.load();
        let outcome = doorkeeper.as_ref().map_or(Ok(()), |check| check(peer));
        outcome.map_err(Status::permission_denied)
    }

    /// An interceptor for services between members. A call must have the right secret, come from the same cluster, name this node as its
    /// target, and pass the [additional check](Self::set_doorkeeper).
    pub fn members(&self) -> MemberGuard {
        MemberGuard(self.clone())
    }

    /// An interceptor for services that nodes call before they have joined a cluster. A call must have the right secret, and must not name
    /// another node as its target.
    pub fn strangers(&self) -> StrangerGuard {
        StrangerGuard(self.clone())
    }

    pub(crate) fn admit(&self, request: &Request<()>, member: bool) -> Result<Peer, Status> {
        let refuse = |caller: &dyn ToString, status: Status| {
            self.log_once(&caller.to_string(), &status);
            Err(status)
        };
        let identity = &self.inner.identity;
        let header = request.metadata().get(PEER);
        let peer = header.and_then(|value| parse(value.to_str().ok()?));
        if !self.has_secret(request) {
            let connection = request.extensions().get::<Arc<Connection>>();
            if let Some((peer, remote)) = peer.zip(connection.and_then(|it| it.remote)) {
                self.inner.refused.record(peer.node, remote);
            }
            return refuse(
                &"unknown",
                Status::unauthenticated("the cluster secret does not match"),
            );
        }
        let Some(peer) = peer else {
            return refuse(
                &"unknown",
                Status::invalid_argument("the magpie-peer header is missing or malformed"),
            );
        };
        let targets_another_node = peer.target.is_some_and(|target| target != identity.node);
        if !member && !targets_another_node {
            return Ok(peer);
        }
        let Some(cluster) = identity.cluster() else {
            let status = Status::failed_precondition("this node belongs to no cluster yet");
            // Members call a founding or joining node before it has stored the cluster id, and retry.
            // A node that has lost its data has a new id, so the calls for its old one are logged.
            if peer.target == Some(identity.node) {
                return Err(status);
            }
            return refuse(&peer.node, status);
        };
        if peer.cluster != Some(cluster) {
            return refuse(
                &peer.node,
                Status::failed_precondition(format!("this node belongs to cluster {cluster}")),
            );
        }
        if peer.target != Some(identity.node) {
            return refuse(
                &peer.node,
                Status::failed_precondition(format!("this is node {}", identity.node)),
            );
        }
        match self.ask_doorkeeper(&peer) {
            Ok(()) => Ok(peer),
            Err(status) => refuse(&peer.node, status),
        }
    }

    fn has_secret(&self, request: &Request<()>) -> bool {
        let values = [SECRET, SECOND_SECRET].map(|key| request.metadata().get(key));
        let presented = values.iter().flatten().map(|it| it.as_encoded_bytes());
        let secrets = &self.inner.identity.secrets;
        let is_accepted = secrets.load().accept(presented.clone());
        if let Some(connection) = request.extensions().get::<Arc<Connection>>() {
            if is_accepted {
                self.inner.admitted.record(connection, presented, secrets)
            } else {
                connection.refused()
            }
        }
        is_accepted
    }

    fn log_once(&self, caller: &str, refusal: &Status) {
        let mut logged = self.inner.logged.lock();
        if logged.len() < REFUSALS_LOGGED_MAX
            && logged.insert(format!("{caller} {}", refusal.message()))
        {
            tracing::warn!(
                peer = caller,
                reason = refusal.message(),
                "rejected a call from another node"
            );
        }
    }
}

/// See [`Guard::members`].
#[derive(Clone)]
pub struct MemberGuard(Guard);

impl Interceptor for MemberGuard {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let peer = self.0.admit(&request, true)?;
        request.extensions_mut().insert(peer);
        Ok(request)
    }
}

/// See [`Guard::strangers`].
#[derive(Clone)]
pub struct StrangerGuard(Guard);

impl Interceptor for StrangerGuard {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let peer = self.0.admit(&request, false)?;
        request.extensions_mut().insert(peer);
        Ok(request)
    }
}

/// Parses the value of the [`PEER`] header. Further fields are ignored, so that later releases can add some.
fn parse(header: &str) -> Option<Peer> {
    let mut words = header.split(' ');
    let mut word = || words.next();
    let cluster = word()?;
    let node = word()?;
    let counter = word()?;
    let nonce = word()?;
    let target = word()?;
    let number = |hex: &str| u64::from_str_radix(hex, 16).ok();
    Some(Peer {
        cluster: match cluster {
            "-" => None,
            hex => Some(ClusterId(u128::from_str_radix(hex, 16).ok()?)),
        },
        node: NodeId(number(node)?),
        incarnation: Incarnation {
            counter: number(counter)?,
            nonce: number(nonce)?,
        },
        target: match target {
            "-" => None,
            hex => Some(NodeId(number(hex)?)),
        },
        newest: Version(u32::from_str_radix(word()?, 16).ok()?),
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Credentials;

    fn identity(node: u64, cluster: Option<u128>, secret: &[u8]) -> Arc<Identity> {
        let incarnation = Incarnation {
            counter: 3,
            nonce: u64::MAX,
        };
        let identity = Identity::new(NodeId(node), incarnation, Secret::new(secret));
        if let Some(cluster) = cluster {
            assert!(identity.join(ClusterId(cluster)));
        }
        identity
    }

    /// Returns the results of the member and the stranger interceptor of node 2 in cluster 7 for a call from node 1.
    fn call(
        cluster: Option<u128>,
        secret: &[u8],
        target: Option<u64>,
    ) -> [Result<Peer, Status>; 2] {
        let guard = Guard::new(identity(2, Some(7), b"secret"));
        let mut credentials = Credentials::new(identity(1, cluster, secret), target.map(NodeId));
        let request = credentials.call(Request::new(())).unwrap();
        let peer = |request: Result<Request<()>, Status>| {
            request.map(|request| *request.extensions().get::<Peer>().unwrap())
        };
        let copy = || {
            let mut copy = Request::new(());
            *copy.metadata_mut() = request.metadata().clone();
            copy
        };
        [
            peer(guard.members().call(copy())),
            peer(guard.strangers().call(copy())),
        ]
    }

    #[test]
    fn a_member_is_admitted_and_named() {
        let [member, _] = call(Some(7), b"secret", Some(2));
        let peer = member.unwrap();
        assert_eq!((peer.node, peer.target), (NodeId(1), Some(NodeId(2))));
        assert_eq!(
            (peer.incarnation.counter, peer.incarnation.nonce),
            (3, u64::MAX)
        );
        assert_eq!(peer.cluster, Some(ClusterId(7)));
    }

    #[test]
    fn what_does_not_match_is_refused() {
        for (cluster, secret, target, code) in [
            (
                Some(8),
                &b"secret"[..],
                Some(2),
                tonic::Code::FailedPrecondition,
            ),
            (None, b"secret", Some(2), tonic::Code::FailedPrecondition),
            (Some(7), b"secret", Some(3), tonic::Code::FailedPrecondition),
            (Some(7), b"secret", None, tonic::Code::FailedPrecondition),
            (Some(7), b"secrex", Some(2), tonic::Code::Unauthenticated),
            (Some(7), b"secret2", Some(2), tonic::Code::Unauthenticated),
        ] {
            let [member, stranger] = call(cluster, secret, target);
            assert_eq!(member.unwrap_err().code(), code);
            // The stranger interceptor needs only the secret, unless the call targets another node.
            let is_welcome = secret == b"secret" && target != Some(3);
            assert_eq!(stranger.is_ok(), is_welcome);
        }
    }

    #[test]
    fn only_an_early_call_to_a_joining_node_is_refused_without_a_warning() {
        for (own_cluster, secret, target, warnings) in [
            (None, b"secret", 2, 0),
            (None, b"secret", 3, 1),
            (None, b"secrex", 2, 1),
            (Some(8), b"secret", 2, 1),
        ] {
            let guard = Guard::new(identity(2, own_cluster, b"secret"));
            let mut caller = Credentials::new(identity(1, Some(7), secret), Some(NodeId(target)));
            let request = caller.call(Request::new(())).unwrap();
            assert!(guard.members().call(request).is_err());
            assert_eq!(guard.inner.logged.lock().len(), warnings);
        }
    }

    /// A node with one or two secrets, each one letter of `secrets`.
    fn with_secrets(guard: Guard, secrets: &str) -> Guard {
        let mut secrets = secrets.as_bytes().chunks(1).map(Secret::new);
        guard.set_secrets(secrets.next().unwrap(), secrets.next());
        guard
    }

    fn accepts(server: &Guard, connection: &Arc<Connection>, secrets: &str) -> bool {
        let caller = identity(1, Some(7), b"");
        with_secrets(Guard::new(Arc::clone(&caller)), secrets);
        let mut credentials = Credentials::new(caller, Some(NodeId(2)));
        let mut request = credentials.call(Request::new(())).unwrap();
        request.extensions_mut().insert(Arc::clone(connection));
        server.members().call(request).is_ok()
    }

    #[test]
    fn nodes_need_one_secret_in_common() {
        for (server, caller, expected) in [
            ("no", "o", true),
            ("o", "no", true),
            ("no", "on", true),
            ("n", "no", true),
            ("n", "o", false),
            ("no", "xy", false),
        ] {
            let guard = with_secrets(Guard::new(identity(2, Some(7), b"")), server);
            let connection = Connection::new(CancellationToken::new(), None);
            assert_eq!(
                accepts(&guard, &connection, caller),
                expected,
                "{server} {caller}"
            );
        }
    }

    #[test]
    fn a_connection_is_closed_when_its_ends_have_no_secret_in_common() {
        let guard = with_secrets(Guard::new(identity(2, Some(7), b"")), "o");
        let closed = [(); 3].map(|()| CancellationToken::new());
        let [behind, rotated, ahead] = closed.clone().map(|it| Connection::new(it, None));
        for connection in [&behind, &rotated, &ahead] {
            assert!(accepts(&guard, connection, "o"));
        }
        assert!(accepts(&guard, &rotated, "no"));
        assert!(!accepts(&guard, &ahead, "n"));
        let closed = || closed.each_ref().map(CancellationToken::is_cancelled);
        let guard = with_secrets(guard, "no");
        assert_eq!(closed(), [false, false, true]);
        with_secrets(guard, "n");
        assert_eq!(closed(), [true, false, true]);
    }

    #[test]
    fn a_derived_key_follows_the_first_secret() {
        let rotated = identity(1, None, b"o");
        with_secrets(Guard::new(Arc::clone(&rotated)), "no");
        let key = |secret| identity(2, None, secret).derive_key("test");
        assert_eq!(rotated.derive_key("test"), key(b"n"));
        assert_ne!(key(b"n"), key(b"o"));
    }

    #[test]
    fn a_call_without_headers_is_refused() {
        let guard = Guard::new(identity(2, Some(7), b""));
        let refused = guard.strangers().call(Request::new(())).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unauthenticated);
    }

    #[test]
    fn the_doorkeeper_has_the_last_word() {
        let guard = Guard::new(identity(2, Some(7), b""));
        guard.set_doorkeeper(|peer| Err(format!("{} is fenced", peer.node)));
        let mut credentials = Credentials::new(identity(1, Some(7), b""), Some(NodeId(2)));
        let request = credentials.call(Request::new(())).unwrap();
        let refused = guard.members().call(request).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::PermissionDenied);
    }
}
