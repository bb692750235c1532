//! Removes erased messages from logs, stores and files. Readers hide them from the commit of the erasure on. ADR 26 has the procedure.
//!
//! | module | runs on | job |
//! |---|---|---|
//! | `requests` | any node | commits erasures, and reports their progress |
//! | `copies` | any node | finds what is left of a message that history does not have |
//! | `notices` | any node | announces erasures to devices |
//! | `former_chats` | a partition's leader | announces an erased user wherever history has their messages |
//! | `remains` | a partition's leader | publishes erased deletes and edits again, for readers that would miss them |
//! | `batches` | every node | starts the batches that no request asks for |
//! | `pages` | any node | reads the record of erasures |
//! | `recent` | every node | hides messages that are already on their way to a client |
//! | `lead` | a partition's leader | releases a batch, and forgets it when all replicas are done |
//! | `scrub` | every node | clears the disk |
//! | `old_history` | every node | rewrites old history files for erased topics and users |
//! | `record` | a partition's leader | trims and serves the record of completed erasures |

mod batches;
pub(crate) mod copies;
mod former_chats;
pub(crate) mod lead;
mod notices;
mod old_history;
pub(crate) mod pages;
pub(crate) mod recent;
pub(crate) mod record;
mod remains;
pub(crate) mod requests;
mod scrub;

use std::sync::Arc;

use magpie_archive::history::History;
use magpie_chats::TopicMemberships;
use magpie_control::{ControlGroup, ControlPlane, Disk, Members};
use magpie_delivery::qos0::Qos0Buffers;
use magpie_delivery::retained::Retained;
use magpie_partitions::Partitions;
use magpie_partitions::replica_task::Partition;
use tokio::sync::Semaphore;

use recent::RecentErasures;

/// Erases messages, and tracks their removal from the disks. Cheap to clone.
#[derive(Clone)]
pub struct Eraser {
    partitions: Partitions,
    control: ControlGroup,
    members: Members,
    disk: Disk,
    retained: Retained,
    qos0: Qos0Buffers,
    history: History,
    memberships: Arc<TopicMemberships>,
    /// Rewrites of history files take turns with merges and copies.
    rewrites: Arc<Semaphore>,
    /// One partition at a time searches its history for former chats.
    searches: Arc<Semaphore>,
    recent_erasures: Arc<RecentErasures>,
}

impl Eraser {
    /// The partitions that this node leads.
    fn led(&self) -> impl Iterator<Item = Partition> {
        let replicas = self.partitions.groups.partitions().into_iter();
        replicas.map(|(_, group)| group).filter(|it| it.is_leader())
    }

    /// Creates the handle; it starts no task.
    pub(crate) fn new(
        partitions: &Partitions,
        plane: &ControlPlane,
        history: &History,
        retained: Retained,
        qos0: Qos0Buffers,
        memberships: Arc<TopicMemberships>,
    ) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            members: plane.members.clone(),

            disk: plane.disk.clone(),
            retained,
            qos0,
            history: history.clone(),
            memberships,
            rewrites: Arc::clone(&history.rewrites),
            searches: Arc::new(Semaphore::new(1)),
            recent_erasures: Arc::default(),
        }
    }

    /// Runs the tasks of the leaders and of this node's disk, until the node stops.
    pub(crate) async fn run(self) {
        let Partitions { groups, stop, .. } = &self.partitions;
        groups.lead(stop, self.clone(), Self::lead);
        groups.lead(stop, self.clone(), Self::trim_record);
        groups.lead(stop, self.clone(), Self::announce_in_former_chats);
        let clearing = async { tokio::join!(self.scrub(), self.erase_old_history()) };
        stop.run_until_cancelled(clearing).await;
    }
}
