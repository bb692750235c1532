//! The data format that this node may write.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use magpie_state::Version;

/// The cluster's data format, as far as this node has applied the control group's log. Clones share the value.
#[derive(Debug, Clone)]
pub struct ClusterFormat(Arc<AtomicU32>);

impl ClusterFormat {
    /// Starts at `version`.
    pub fn new(version: Version) -> Self {
        Self(Arc::new(version.0.into()))
    }

    /// The newest format that may be written. Costs one atomic load.
    pub fn get(&self) -> Version {
        Version(self.0.load(Ordering::Relaxed))
    }

    /// Records the format of the applied control state.
    pub fn set(&self, version: Version) {
        self.0.store(version.0, Ordering::Relaxed);
    }
}
