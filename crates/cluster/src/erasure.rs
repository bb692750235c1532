//! Removes erased messages from logs, stores and files. Readers hide them from the commit of the erasure on. ADR 26 has the procedure.
//!
//! | module | runs on | job |
//! |---|---|---|
//! | `recent` | every node | hides messages that are already on their way to a client |
//! | `schedule` | a partition's leader | decides when a batch of erasures is due |
//! | `lead` | a partition's leader | releases a batch, and forgets it when all replicas are done |
//! | `scrub` | every node | clears the disk |
//! | `record` | a partition's leader | trims and serves the record of completed erasures |

pub(crate) mod lead;
pub(crate) mod recent;
pub(crate) mod record;
mod schedule;
mod scrub;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::Config;
use crate::control::ControlPlane;
use crate::partitions::groups::Groups;

/// The background work on erasures. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Eraser {
    pub(crate) config: Arc<Config>,
    pub(crate) groups: Groups,
    pub(crate) control: ControlPlane,
    /// Keeps merges and copies of history files away during a scrub.
    pub(crate) rewrites: Arc<Semaphore>,
}

impl Eraser {
    /// Runs until `stop`.
    pub(crate) async fn run(self, stop: CancellationToken) {
        self.groups.lead(&stop, self.clone(), Self::lead);
        self.groups.lead(&stop, self.clone(), Self::trim_record);
        stop.run_until_cancelled(self.scrub()).await;
    }
}
