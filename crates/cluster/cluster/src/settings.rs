//! Reads and replaces the stored cluster-wide settings, and puts their values into effect.
//!
//! `magpie_node` knows the individual settings and this node's file, and decides the values.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use magpie_control::ControlGroup;
use magpie_partitions::Partitions;
use magpie_state::NodeId;
use magpie_state::control::{ControlCommand, MemberState, SharedSettings};
use tokio::sync::watch;

use crate::{ClusterSettings, Error};

/// The cluster-wide settings.
pub struct SettingsStore {
    partitions: Partitions,
    control: ControlGroup,
    /// The revision that this node uses.
    installed: watch::Sender<u64>,
}

/// The part of the local control state that decides the settings.
#[derive(PartialEq, Eq)]
pub struct SettingsView {
    /// The values, and the files of the nodes.
    pub stored: Arc<SharedSettings>,
    /// The nodes whose files count. An emptied member votes again when it returns.
    pub members: BTreeMap<NodeId, MemberState>,
    /// Whether it has everything that was committed before this node started.
    pub is_current: bool,
}

impl SettingsStore {
    pub(crate) fn new(partitions: &Partitions, control: &ControlGroup) -> Self {
        Self {
            partitions: partitions.clone(),
            control: control.clone(),
            installed: watch::Sender::new(0),
        }
    }

    /// Reads the local replica.
    pub fn view(&self) -> SettingsView {
        self.control.state(|state| {
            let members = || state.counted_members();
            SettingsView {
                stored: Arc::clone(state.shared_settings()),
                members: members().map(|it| (it.id, it.state)).collect(),
                is_current: members().any(|it| it.node_incarnation() == self.partitions.local),
            }
        })
    }

    /// Resolves when the view differs from `seen`.
    pub async fn changed(&self, seen: &SettingsView) {
        let mut applied = self.control.applied();
        while self.view() == *seen {
            // The sender lives in `self`.
            let _ = applied.changed().await;
        }
    }

    /// Commits a changed copy of the stored settings, and returns its new revision.
    ///
    /// # Errors
    /// [`Error::Refused`] if the stored ones have changed since the copy was made; otherwise as
    /// for any command of the control group.
    pub fn replace(&self, mut next: SharedSettings) -> BoxFuture<'_, Result<u64, Error>> {
        Box::pin(async move {
            next.revision += 1;
            let revision = next.revision;
            self.control
                .commit(ControlCommand::SetSharedSettings(next))
                .await?;
            Ok(revision)
        })
    }

    /// Makes this node use the values of a revision.
    pub fn install(&self, settings: ClusterSettings, revision: u64) {
        self.partitions.config.settings.set(settings);
        self.installed.send_replace(revision);
    }

    /// Resolves when this node uses that revision or a later one.
    pub async fn installed(&self, revision: u64) {
        // The sender lives in `self`.
        let _ = self
            .installed
            .subscribe()
            .wait_for(|it| *it >= revision)
            .await;
    }

    /// See [`ClusterSettings::is_provisional`].
    pub fn is_provisional(&self) -> bool {
        self.partitions.config.settings.get().is_provisional
    }
}
