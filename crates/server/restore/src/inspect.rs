//! Verifies the data directory of a stopped node by reading it as a restore would.

use std::collections::BTreeMap;
use std::path::Path;

use magpie_backup::{Contents, Group, Section};
use magpie_cluster::StoredIdentity;
use magpie_history::Span;
use magpie_state::control::ControlState;
use magpie_state::partition::PartitionState;
use magpie_state::{PartitionId, Position};

use crate::Error;
use crate::directory::{Directory, Replica};
use crate::history::Wanted;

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
    /// The number of ranges of history and sink backlogs that are neither in a file nor in the log, for each partition that has any.
    pub history_holes: BTreeMap<PartitionId, usize>,
}

/// Reads all of a directory without changing it. Its key-value store is copied to the system's temporary directory meanwhile.
///
/// # Errors
/// The directory is damaged, of a newer format, or in use.
pub fn inspect(path: &Path) -> Result<Inspected, Error> {
    let scratch = tempfile::tempdir().map_err(Error::io(std::env::temp_dir()))?;
    let directory = Directory::open(path, &scratch.path().join("db"))?;
    if let Some(damage) = &directory.missing_end {
        return Err(Error::MissingEnd(damage.clone()));
    }
    let control = directory.replica(Group::Control)?;
    let control: ControlState = control
        .map(|it| it.state())
        .transpose()?
        .unwrap_or_default();
    let partitions = control
        .cluster()
        .map_or(0, |_| control.settings().partitions);
    let (mut replicas, mut contents) = (Vec::new(), Contents::default());
    let mut history_holes = BTreeMap::new();
    contents.add_control(&control);
    for group in Group::all(partitions) {
        let Some(replica) = directory.replica(group)? else {
            continue;
        };
        let (term, index) = replica.last();
        replicas.push(Section { group, index, term });
        if let Group::Partition(partition) = group {
            let (state, damaged) = replica.partition(&mut |_| Ok(()))?;
            if let Some(cause) = damaged.cause.filter(|_| !damaged.positions.is_empty()) {
                let messages = damaged.positions.len();
                return Err(Error::Payloads {
                    group,
                    messages,
                    cause,
                });
            }
            contents.add_partition(&state);
            let holes = add_history(&replica, partition, &state, &mut contents)?;
            history_holes.extend((holes > 0).then_some((partition, holes)));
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
        history_holes,
    })
}

/// Verifies a replica's history files, and counts their messages and those that only its log has. Returns the number of holes.
fn add_history(
    replica: &Replica<'_>,
    partition: PartitionId,
    state: &PartitionState,
    contents: &mut Contents,
) -> Result<usize, Error> {
    let (store, (term, last)) = (replica.directory.history(partition, state)?, replica.last());
    let (logged, mut holes) = (replica.logged(state, term), 0);
    for wanted in Wanted::all(state) {
        let (series, mut count) = (store.series(wanted.id), 0);
        series.raise_floor(wanted.floor);
        let view = series.view();
        view.verify(|it| count += usize::from(it.position > wanted.floor && it.entry().is_some()))?;
        let unflushed = Span {
            above: view.span().upto,
            upto: Position::end_of(last).0,
        };
        let is_lost =
            unflushed.above < unflushed.upto && unflushed.intersect(logged) != Some(unflushed);
        let awaited = state.history().awaited().map_or(0, |it| it.upto.0);
        holes += view
            .holes(Span {
                above: awaited,
                ..Span::ALL
            })
            .len()
            + usize::from(is_lost);
        if let Some(span) = unflushed.intersect(logged) {
            replica.for_each_chunk(state, span, false, |_, entries| {
                count += entries.iter().filter(|it| wanted.matches(it)).count();
                Ok(())
            })?;
        }
        contents.add_series(wanted.id, count);
    }
    Ok(holes)
}
