//! Verifies the data directory of a stopped node by reading it as a restore would.

use std::path::Path;

use magpie_backup::{Contents, Group, Section};
use magpie_cluster::StoredIdentity;
use magpie_state::control::ControlState;

use crate::Error;
use crate::directory::Directory;

/// The summary of a data directory.
#[derive(Debug)]
pub struct Inspected {
    /// Its node and cluster.
    pub identity: StoredIdentity,
    /// The node's name, if the control group has recorded it.
    pub node_name: Option<String>,
    /// The data format that it is marked with.
    pub data_format: u32,
    /// The number of partitions in the cluster; 0 if the node does not know it yet.
    pub partitions: u16,
    /// Each group that has a replica here, with its last log entry.
    pub replicas: Vec<Section>,
    /// The totals of those replicas.
    pub contents: Contents,
}

/// Reads all of a directory without changing it. Its key-value store is copied to the system's temporary directory meanwhile.
///
/// # Errors
/// The directory is damaged, of a newer format, or in use.
pub fn inspect(path: &Path) -> Result<Inspected, Error> {
    let scratch = tempfile::tempdir().map_err(Error::io(std::env::temp_dir()))?;
    let directory = Directory::open(path, &scratch.path().join("db"))?;
    let control = directory.replica(Group::Control)?;
    let control: ControlState = control
        .map(|it| it.state())
        .transpose()?
        .unwrap_or_default();
    let partitions = control
        .cluster()
        .map_or(0, |_| control.settings().partitions);
    let (mut replicas, mut contents) = (Vec::new(), Contents::default());
    contents.add_control(&control);
    for group in Group::all(partitions) {
        let Some(replica) = directory.replica(group)? else {
            continue;
        };
        let (term, index) = replica.last();
        replicas.push(Section { group, index, term });
        if group != Group::Control {
            contents.add_partition(&replica.partition(&mut |_| Ok(()))?);
        }
    }
    let member = control.members().get(&directory.identity.node);
    Ok(Inspected {
        identity: directory.identity.clone(),
        node_name: member.map(|it| it.name.clone()),
        data_format: directory.format,
        partitions,
        replicas,
        contents,
    })
}
