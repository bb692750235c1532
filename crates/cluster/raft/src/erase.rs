//! Deletes the data of replicas that this node no longer has.

use std::io;

use magpie_storage::{GroupId, Log};
use tokio::sync::oneshot;

use super::checkpoint::{self, Stores};

/// Deletes the log, the vote and the checkpoint of a group that is not running. This node must no longer be a member: without its stored
/// vote, it could vote twice in one term.
///
/// # Errors
/// The log or the store fails.
pub async fn erase(log: &Log, stores: &Stores, group: GroupId) -> io::Result<()> {
    let (done, removed) = oneshot::channel();
    // Remove the log first, in case of a crash in between. A purged log without its checkpoint cannot be opened.
    log.remove_group(group, move |outcome| drop(done.send(outcome)))
        .map_err(io::Error::other)?;
    removed
        .await
        .map_err(io::Error::other)?
        .map_err(io::Error::other)?;
    let stores = stores.clone();
    magpie_task::spawn_blocking(move || checkpoint::remove(&stores, group))
        .await
        .map_err(io::Error::other)?
}

/// Completes each [`erase`] that a crash has interrupted. Call it before the `erasable` groups start. Blocks.
///
/// # Errors
/// The store fails.
pub fn erase_remains(log: &Log, stores: &Stores, erasable: fn(GroupId) -> bool) -> io::Result<()> {
    let logged = log.groups();
    let groups = checkpoint::groups(stores).into_iter();
    let mut remains = groups.filter(|group| erasable(*group) && !logged.contains(group));
    remains.try_for_each(|group| checkpoint::remove(stores, group))
}
