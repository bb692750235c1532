//! The summary of a stopped node's data directory.

use std::path::Path;

use magpie_backup::Contents;
use serde::Serialize;

use super::{group_name, print_contents};

/// A verified data directory. The field names appear in the JSON output.
#[derive(Serialize)]
pub(super) struct DirectorySummary {
    kind: &'static str,
    cluster_id: Option<String>,
    node_id: String,
    node_name: Option<String>,
    /// Why no node may start on the directory.
    fenced: Option<String>,
    data_format: u32,
    partitions: u16,
    #[serde(flatten)]
    contents: Contents,
    /// The ranges of history that the directory lacks.
    history_holes: usize,
    /// The partitions of those ranges.
    incomplete_partitions: Vec<u16>,
    /// The groups that have a replica here.
    groups: Vec<ReplicaSummary>,
}

#[derive(Serialize)]
struct ReplicaSummary {
    group: String,
    index: u64,
    term: u64,
}

impl DirectorySummary {
    pub(super) fn read(path: &Path) -> Result<Self, magpie_restore::Error> {
        let found = magpie_restore::inspect(path)?;
        let groups = found.replicas.iter().map(|it| ReplicaSummary {
            group: group_name(it.group),
            index: it.index,
            term: it.term,
        });
        Ok(Self {
            kind: "data_directory",
            cluster_id: found.identity.cluster.map(|it| it.to_string()),
            node_id: found.identity.node.to_string(),
            node_name: found.node_name,
            fenced: found.identity.fenced,
            data_format: found.data_format,
            partitions: found.partitions,
            contents: found.contents,
            history_holes: found.history_holes.values().sum(),
            incomplete_partitions: found.history_holes.keys().map(|it| it.0).collect(),
            groups: groups.collect(),
        })
    }

    pub(super) fn print(&self) {
        let name = self.node_name.as_deref().unwrap_or("unnamed");
        let replicas: Vec<_> = self.groups.iter().map(|it| it.group.as_str()).collect();
        match self.history_holes {
            0 => println!("The data directory is intact.\n"),
            _ => println!("The data directory lacks a part of its history.\n"),
        }
        println!(
            "cluster            {}",
            self.cluster_id.as_deref().unwrap_or("none")
        );
        println!("node               {name} ({})", self.node_id);
        if let Some(why) = &self.fenced {
            println!("fenced             {why}");
        }
        println!("data format        {}", self.data_format);
        println!("partitions         {}", self.partitions);
        println!("replicas           {}", replicas.join(", "));
        print_contents(&self.contents);
    }

    /// # Errors
    /// The directory at `path`, which was read, lacks a part of its history.
    pub(super) fn check_complete(self, path: &Path) -> Result<(), magpie_restore::Error> {
        let (path, partitions) = (path.to_owned(), self.incomplete_partitions);
        match partitions.is_empty() {
            true => Ok(()),
            false => Err(magpie_restore::Error::HistoryMissing { path, partitions }),
        }
    }
}
