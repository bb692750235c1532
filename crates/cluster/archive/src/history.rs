//! Message history across replicas. [`Archive`](crate::replica::Archive) writes each replica's files; this module does the rest.
//!
//! | module | runs on | job |
//! |---|---|---|
//! | `lead` | the leader | copies the rules from the control group, and raises the floors |
//! | `expiry` | the leader | chooses the floors |
//! | `maintain` | every replica | merges and deletes runs, and writes their directories |
//! | `verify` | every node | finds damaged files |
//! | `repair` | every replica | fills holes from other replicas |
//! | `give_up` | every node | ends the wait for missing files |
//! | `fill` | the leader | fills the holes that await a backup |
//! | `read` | any complete replica | serves pages and counts |
//! | `kinds` | any node | selects the messages of a page by their properties |
//! | `backwards` | any complete replica | chooses the series for a page backwards |
//! | `export` | any complete replica | serves backups |

mod backwards;
pub(crate) mod completeness;
mod deleted;
mod expiry;
pub(crate) mod export;
pub(crate) mod fill;
pub(crate) mod give_up;
mod handle;
pub(crate) mod kinds;
mod lead;
pub mod maintain;
pub mod read;
pub(crate) mod repair;
mod slots;
mod verify;
pub(crate) mod window;

use std::sync::Arc;

use magpie_control::{ControlGroup, Members};
use magpie_partitions::Partitions;
use tokio::sync::Semaphore;

use crate::replica::blocking;
pub use handle::{History, HistoryUsage};

/// The background work on history. Cheap to clone.
#[derive(Clone)]
struct HistoryTasks {
    partitions: Partitions,
    control: ControlGroup,
    members: Members,
    rewrites: Arc<Semaphore>,
}

impl HistoryTasks {
    /// Starts the expiry and the verification, which run until the node stops.
    fn start(self) {
        let Partitions { groups, stop, .. } = &self.partitions;
        groups.lead(stop, self.clone(), Self::lead);
        magpie_task::spawn(
            stop.clone()
                .run_until_cancelled_owned(self.clone().verify()),
        );
    }

    /// Maintains the files of each replica on this node, until the node stops.
    async fn tend(self) {
        let Partitions { groups, stop, .. } = &self.partitions;
        groups
            .tend(stop, |partition, _| self.clone().maintain(partition))
            .await;
    }

    /// A partition's share of a budget.
    fn share_of(&self, bytes: u64) -> u64 {
        bytes
            / u64::from(
                self.control
                    .state(|state| state.settings().partitions.max(1)),
            )
    }
}
