//! The control group as this node sees it: the applied state, and copies of the facts that are read for every call or message.
//!
//! [`forward`](proposals) proposes commands to it.

pub(crate) mod currency;
pub(crate) mod every_node;
pub(crate) mod filter_changes;
pub(crate) mod proposals;
pub(crate) mod stale_routes;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use magpie_codec::IdScheme;
use magpie_raft::{ClusterFormat, Observer};
use magpie_rpc::CallStreams;
use magpie_state::control::{ControlState, MemberState, Service, Settings};
use magpie_state::{HistoryRule, Incarnation, NodeId, NodeIncarnation, Version};
use magpie_task::OpaqueArc;
use tokio::sync::watch;

use self::filter_changes::FilterChanges;
use crate::proto::ControlIndexRequest;
use crate::this_node::ThisNode;

/// Reads and changes the replicated control state. Cheap to clone.
#[derive(Clone)]
pub struct ControlGroup {
    pub(crate) node: OpaqueArc<ThisNode>,
    view: OpaqueArc<View>,
    /// The streams on which this node asks the leader for read indexes.
    pub(crate) reads: OpaqueArc<CallStreams<ControlIndexRequest>>,
}

/// The incarnation and state of each member.
pub(crate) type Incarnations = BTreeMap<NodeId, (Incarnation, MemberState)>;

/// Copies of the applied state, which can be read without locking it.
struct View {
    /// The empty state that readers see until the control group runs.
    blank: ControlState,
    id_scheme: OnceLock<IdScheme>,
    applied: watch::Sender<u64>,
    settings: watch::Sender<Option<Settings>>,
    format: ClusterFormat,
    uses_topic_memberships: watch::Sender<bool>,
    has_history_rules: AtomicBool,
    has_chat_rules: AtomicBool,
    /// The history rules that have restrictions.
    restricting_rules: ArcSwap<Vec<HistoryRule>>,
    changes: Arc<FilterChanges>,
    incarnations: Arc<ArcSwap<Incarnations>>,
}

impl ControlGroup {
    /// Also installs the check of callers, which depends on the state.
    pub(crate) fn new(node: OpaqueArc<ThisNode>) -> Self {
        let view = OpaqueArc::new(View {
            blank: ControlState::default(),
            id_scheme: OnceLock::new(),
            applied: watch::Sender::new(0),
            settings: watch::Sender::new(None),
            format: ClusterFormat::new(Version::FIRST),
            uses_topic_memberships: watch::Sender::new(false),
            has_history_rules: AtomicBool::new(false),
            has_chat_rules: AtomicBool::new(false),
            restricting_rules: ArcSwap::default(),
            changes: Arc::default(),
            incarnations: Arc::default(),
        });
        let reads = OpaqueArc::default();
        let this = Self { node, view, reads };
        this.set_doorkeeper();
        this
    }

    /// Reads the locally applied control state, which is empty until the group runs.
    pub fn state<R>(&self, read: impl FnOnce(&ControlState) -> R) -> R {
        match self.node.groups.control() {
            Some(control) => control.with_state(read),
            None => read(&self.view.blank),
        }
    }

    /// Watches the locally applied index of the control log. It only increases.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.view.applied.subscribe()
    }

    /// Resolves when `index` of the control log is applied locally. Never resolves if the node stops first.
    pub async fn wait_applied(&self, index: u64) {
        let mut applied = self.applied();
        if applied.wait_for(|applied| *applied >= index).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// The cluster's settings, once they are known.
    pub fn settings(&self) -> watch::Receiver<Option<Settings>> {
        self.view.settings.subscribe()
    }

    /// Whether an incarnation is known to be declared down or superseded. Cheap enough to call for every batch.
    pub fn has_ended(&self, id: NodeIncarnation) -> bool {
        let incarnations = self.view.incarnations.load();
        incarnations.get(&id.node).is_some_and(|(known, state)| {
            if id.incarnation == *known {
                *state == MemberState::Down
            } else {
                id.incarnation.counter <= known.counter
            }
        })
    }

    /// The topics whose routes have changed. The node's subscription table records its changes there too.
    pub fn changes(&self) -> &Arc<FilterChanges> {
        &self.view.changes
    }

    /// Whether the applied control state makes every CONNECT read its user's topic memberships.
    pub fn uses_topic_memberships(&self) -> &watch::Sender<bool> {
        &self.view.uses_topic_memberships
    }

    /// Whether the applied control state has a history rule.
    pub fn has_history_rules(&self) -> bool {
        self.view.has_history_rules.load(Ordering::Relaxed)
    }

    /// Whether chats are on, by `cluster.chats` or by the flag of a history rule.
    pub fn has_chats(&self) -> bool {
        self.view.has_chat_rules.load(Ordering::Relaxed) || self.node.config.settings.get().chats
    }

    /// Reads the history rules that have restrictions, without a lock.
    pub fn restricting_rules<R>(&self, read: impl FnOnce(&[HistoryRule]) -> R) -> R {
        read(&self.view.restricting_rules.load())
    }

    /// The part of a message id that identifies this cluster.
    pub fn id_scheme(&self) -> IdScheme {
        if let Some(id_scheme) = self.view.id_scheme.get() {
            return *id_scheme;
        }
        let id_scheme = IdScheme::new(self.node.file.cluster().unwrap_or_default().0);
        let Some(splits) = self.state(|state| state.cluster().map(|_| state.splits())) else {
            return id_scheme;
        };
        // The few splits never change while a cluster runs. Leaking them once keeps the id scheme `Copy`.
        *self
            .view
            .id_scheme
            .get_or_init(|| id_scheme.with_splits(splits.leak()))
    }

    /// Whether the cluster has reached a data format, so that this node may write its features. Costs one atomic load.
    pub fn allows(&self, version: Version) -> bool {
        self.format().get() >= version
    }

    /// Resolves when the cluster has reached the floor of the data format.
    pub(crate) async fn until_floor(&self) {
        // The sender is in `self`.
        let _ = self
            .applied()
            .wait_for(|_| self.allows(Version::FLOOR))
            .await;
    }

    /// The cluster's data format, against which this node's Raft groups and streams check what they write.
    pub fn format(&self) -> &ClusterFormat {
        &self.view.format
    }

    /// A member's name, or its id if it is not a member.
    pub fn name_of(&self, node: NodeId) -> String {
        self.state(|state| {
            let member = state.members().get(&node);
            member.map_or_else(|| node.to_string(), |member| member.name.clone())
        })
    }

    /// The service state of an incarnation; the default unless it is the current one.
    pub fn service_of(&self, id: NodeIncarnation) -> Service {
        self.state(|state| match state.members().get(&id.node) {
            Some(member) if member.incarnation == id.incarnation => state.service(id.node),
            _ => Service::default(),
        })
    }

    pub(crate) fn is_only_member(&self) -> bool {
        self.view.incarnations.load().len() == 1
    }

    /// A hash that changes whenever a member's incarnation or state does.
    pub(crate) fn incarnations_hash(&self) -> u64 {
        use std::hash::{BuildHasher as _, Hash as _, Hasher as _};
        let mut hasher = foldhash::fast::FixedState::default().build_hasher();
        for (node, (incarnation, state)) in self.view.incarnations.load().iter() {
            (node, incarnation, *state == MemberState::Up).hash(&mut hasher);
        }
        hasher.finish()
    }

    /// The observer that the group must be started with.
    pub(crate) fn observer(&self) -> Arc<dyn Observer<ControlState>> {
        self.view.changes.clone()
    }

    /// Copies the settings, and returns the members if the cluster is formed.
    pub(crate) fn copy_settings(&self) -> Option<Incarnations> {
        let (incarnations, settings) = self.state(|state| {
            let members = state.members().values();
            let members = members.map(|member| (member.id, (member.incarnation, member.state)));
            (
                Incarnations::from_iter(members),
                state.cluster().map(|_| state.settings().clone()),
            )
        });
        self.view.settings.send_if_modified(|known| {
            let changed = *known != settings;
            *known = settings;
            changed
        });
        (!incarnations.is_empty()).then_some(incarnations)
    }

    /// Copies the other facts. `members_changed` runs before readers see different incarnations.
    pub(crate) fn copy_facts(
        &self,
        incarnations: Incarnations,
        members_changed: impl FnOnce(&Incarnations),
    ) {
        let view = &*self.view;
        if **view.incarnations.load() != incarnations {
            members_changed(&incarnations);
            view.incarnations.store(Arc::new(incarnations));
        }
        view.format.set(self.state(ControlState::version));
        let is_used = self.state(ControlState::uses_topic_memberships);
        let flag = &view.uses_topic_memberships;
        flag.send_if_modified(|known| std::mem::replace(known, is_used) != is_used);
        let has_rules = self.state(|state| !state.history().rules.is_empty());
        view.has_history_rules.store(has_rules, Ordering::Relaxed);
        self.state(|state| {
            let rules = state.history().rules.iter();
            let has_chats = rules.clone().any(|it| it.has_chats);
            view.has_chat_rules.store(has_chats, Ordering::Relaxed);
            let restricting = rules.filter(|it| !it.restrictions.is_empty());
            if !restricting.clone().eq(view.restricting_rules.load().iter()) {
                view.restricting_rules
                    .store(Arc::new(restricting.cloned().collect()));
            }
        });
    }

    /// Wakes the callers that wait for this index.
    pub(crate) fn set_applied(&self, index: u64) {
        self.view.applied.send_replace(index);
    }

    /// Installs the check that rejects calls from ended incarnations, from nodes that cannot read the cluster's data format, and
    /// from older releases while this node is below the floor.
    fn set_doorkeeper(&self) {
        let incarnations = Arc::clone(&self.view.incarnations);
        let format = self.format().clone();
        let file = self.node.file.clone();
        let newest = self.node.newest();
        self.node.guard.set_doorkeeper(move |peer| {
            if peer.newest < newest && file.is_below_floor() {
                return Err(String::from(
                    "this node cannot run beside an older release in so old a data format: see its log",
                ));
            }
            let version = format.get();
            if peer.newest < version {
                return Err(version.refuses(peer.newest));
            }
            let incarnations = incarnations.load();
            let Some((known, state)) = incarnations.get(&peer.node) else {
                // The caller may be a new member whose join is not applied here yet.
                return Ok(());
            };
            let theirs = peer.incarnation;
            if theirs.counter < known.counter
                || (theirs.counter == known.counter && theirs != *known)
            {
                return Err(format!("node {} has a newer incarnation", peer.node));
            }
            if theirs == *known && *state == MemberState::Down {
                return Err(format!(
                    "this incarnation of node {} was declared down",
                    peer.node
                ));
            }
            Ok(())
        });
    }
}
