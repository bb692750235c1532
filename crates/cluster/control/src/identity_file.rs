//! The node's persistent identity, in `node.json`: its id, its incarnation and its cluster.
//!
//! The file is read before any Raft group starts. It also holds the fence mark, which prevents a stale or diverged data directory from
//! being used again.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use magpie_partitions::{Config, StartError};
use magpie_state::control::{Member, Settings};
use magpie_state::{ClusterId, Incarnation, NodeId, Version};
use magpie_storage::{DataDir, StoppedDataDir};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const LOG: &str = "magpie_cluster::control::identity_file";

const FILE: &str = "node.json";

/// The identity file of an open data directory. Cheap to clone. Every change is on disk before it takes effect.
#[derive(Clone)]
pub struct IdentityFile {
    inner: Arc<OpenIdentityFile>,
}

struct OpenIdentityFile {
    dir: Arc<DataDir>,
    previous: Incarnation,
    format: AtomicU32,
    content: Mutex<Content>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    node: NodeId,
    /// The incarnation that wrote the file.
    incarnation: Incarnation,
    cluster: Option<ClusterId>,
    founding: Option<Founding>,
    /// The members' addresses when this node joined, used until the control state has been replicated here.
    addresses: Vec<(NodeId, String)>,
    /// Why this directory must not be used again.
    fenced: Option<String>,
}

/// The founding record, on which the founders of a cluster agree before any of them starts its control group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Founding {
    /// Generated at random by the founder with the lowest id.
    pub(crate) cluster: ClusterId,
    /// The settings of that founder.
    pub(crate) settings: Settings,
    /// All founders, ordered by id.
    pub(crate) members: Vec<Member>,
    /// The newest data format that all founders can read.
    #[serde(default, skip_serializing_if = "Version::is_first")]
    pub(crate) version: Version,
}

/// The wire form of a [`Founding`] from data format 2 on. Release 0.1.0 cannot parse it, which keeps it out of such a cluster.
#[derive(Serialize, Deserialize)]
struct Newer {
    newer: Founding,
}

impl Founding {
    /// Encodes the record for the other founders.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let bytes = match self.version.is_first() {
            true => serde_json::to_vec(self),
            false => serde_json::to_vec(&Newer {
                newer: self.clone(),
            }),
        };
        bytes.expect("plain data always has a JSON form")
    }

    /// The reverse of [`to_bytes`](Self::to_bytes).
    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<Self, serde_json::Error> {
        let newer = serde_json::from_slice(bytes).map(|newer: Newer| newer.newer);
        newer.or_else(|_| serde_json::from_slice(bytes))
    }
}

impl IdentityFile {
    /// Reads or generates the identity, and begins a new incarnation, which is on disk when this returns. Blocks.
    ///
    /// # Errors
    /// [`StartError::DataDir`] for a fenced or unreadable file; [`StartError::NoRoom`], [`StartError::Disk`] or [`StartError::Config`] if
    /// it cannot be written.
    pub fn open(dir: Arc<DataDir>) -> Result<Self, StartError> {
        let path = dir.path().join(FILE);
        let stored = dir.read_file(FILE).map_err(cannot)?;
        let mut content = match stored {
            Some(bytes) => serde_json::from_slice(&bytes).map_err(|error| {
                StartError::DataDir(format!(
                    "{}: damaged: it is not a node's identity ({error})",
                    path.display()
                ))
            })?,
            // This file is written first, so a log or a store without it has lost its identity.
            None if dir.has_log().map_err(cannot)? || dir.has_store() => {
                return Err(StartError::DataDir(format!(
                    "{}: the file is missing, although the data directory has a log or a store",
                    path.display()
                )));
            }
            None => Content::new(NodeId(draw()?), None),
        };
        if let Some(why) = &content.fenced {
            return Err(StartError::DataDir(fenced(&dir, why)));
        }
        let previous = content.incarnation;
        let format = AtomicU32::new(dir.format().map_err(cannot)?);
        content.incarnation = Incarnation {
            counter: previous.counter + 1,
            nonce: draw()?,
        };
        let file = Self {
            inner: Arc::new(OpenIdentityFile {
                dir,
                previous,
                format,
                content: Mutex::new(content.clone()),
            }),
        };
        file.write(&content).map_err(cannot)?;
        Ok(file)
    }

    pub(crate) fn dir(&self) -> &Arc<DataDir> {
        &self.inner.dir
    }

    /// The id that this node drew at its first start.
    pub fn node(&self) -> NodeId {
        self.inner.content.lock().node
    }

    /// Whether the file on disk is now that of another node. Blocks.
    pub fn is_foreign(&self) -> bool {
        let stored = self.inner.dir.read_file(FILE).ok().flatten();
        let stored = serde_json::from_slice::<Content>(&stored.unwrap_or_default());
        stored.is_ok_and(|it| it.node != self.node())
    }

    /// The incarnation of this start.
    pub fn incarnation(&self) -> Incarnation {
        self.inner.content.lock().incarnation
    }

    /// The previous incarnation; its counter is 0 if there was none.
    pub(crate) fn previous(&self) -> Incarnation {
        self.inner.previous
    }

    /// The data format that the directory is marked with. A release that does not support it refuses to open the directory.
    pub fn format(&self) -> Version {
        Version(self.inner.format.load(Ordering::Relaxed))
    }

    /// Whether the directory belongs to a cluster whose format is too old to serve clients.
    pub(crate) fn is_below_floor(&self) -> bool {
        self.format() < Version::FLOOR && self.cluster().is_some()
    }

    /// Marks the directory with a data format. The mark is on disk when this returns. Blocks.
    pub(crate) fn set_format(&self, version: Version) -> Result<(), magpie_storage::Error> {
        self.inner.dir.set_format(version.0)?;
        self.inner.format.store(version.0, Ordering::Relaxed);
        Ok(())
    }

    /// The cluster, once it is known.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.inner.content.lock().cluster
    }

    /// The founding record, if this node is a founder.
    pub(crate) fn founding(&self) -> Option<Founding> {
        self.inner.content.lock().founding.clone()
    }

    /// The members' addresses when this node joined.
    pub(crate) fn addresses(&self) -> Vec<(NodeId, String)> {
        self.inner.content.lock().addresses.clone()
    }

    /// Records that this node is a founder. Blocks.
    pub(crate) fn set_founding(&self, founding: Founding) -> Result<(), magpie_storage::Error> {
        self.set_format(founding.version)?;
        self.change(|content| {
            content.cluster = Some(founding.cluster);
            content.founding = Some(founding);
        })
    }

    /// Records that this node joined a cluster with the given data format. Blocks.
    pub(crate) fn set_joined(
        &self,
        cluster: ClusterId,
        addresses: Vec<(NodeId, String)>,
        version: Version,
    ) -> Result<(), magpie_storage::Error> {
        self.set_format(version)?;
        self.change(|content| {
            content.cluster = Some(cluster);
            content.addresses = addresses;
        })
    }

    /// Marks the directory so that every later start fails. Returns the message for the operator, even if the mark could not be written.
    /// Blocks.
    pub fn fence(&self, why: &str) -> String {
        let written = self.change(|content| content.fenced = Some(why.to_owned()));
        if let Err(error) = written {
            tracing::error!(target: LOG, %error, "cannot mark the data directory as fenced");
        }
        fenced(&self.inner.dir, why)
    }

    fn change(&self, change: impl FnOnce(&mut Content)) -> Result<(), magpie_storage::Error> {
        let mut content = self.inner.content.lock();
        let mut new = content.clone();
        change(&mut new);
        self.write(&new)?;
        *content = new;
        Ok(())
    }

    fn write(&self, content: &Content) -> Result<(), magpie_storage::Error> {
        content.write(&self.inner.dir)
    }
}

impl Content {
    /// The identity of a node that has never started.
    fn new(node: NodeId, cluster: Option<ClusterId>) -> Self {
        Self {
            node,
            incarnation: Incarnation::default(),
            cluster,
            founding: None,
            addresses: Vec::new(),
            fenced: None,
        }
    }

    fn write(&self, dir: &DataDir) -> Result<(), magpie_storage::Error> {
        let bytes = serde_json::to_vec_pretty(self).expect("plain data always has a JSON form");
        dir.write_file(FILE, &bytes)
    }
}

/// The identity in the data directory of a node that is not running.
#[derive(Debug, Clone)]
pub struct StoredIdentity {
    /// The node's id.
    pub node: NodeId,
    /// Its cluster, if it has formed or joined one.
    pub cluster: Option<ClusterId>,
    /// Why no node may start on the directory again.
    pub fenced: Option<String>,
}

impl StoredIdentity {
    /// Reads the identity of a stopped node.
    ///
    /// # Errors
    /// The file cannot be read. The kind is [`InvalidData`](io::ErrorKind::InvalidData) if it is missing or damaged.
    pub fn read(dir: &StoppedDataDir) -> io::Result<Self> {
        let damaged = |what| io::Error::new(io::ErrorKind::InvalidData, what);
        let bytes = dir.read_file(FILE).map_err(io::Error::other)?;
        let bytes = bytes.ok_or_else(|| damaged(format!("{FILE} is missing")))?;
        let content: Content = serde_json::from_slice(&bytes).map_err(|error| {
            damaged(format!(
                "{FILE} is damaged: it is not a node's identity ({error})"
            ))
        })?;
        Ok(Self {
            node: content.node,
            cluster: content.cluster,
            fenced: content.fenced,
        })
    }

    /// Gives a restored directory the identity of a member that has never started.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn create(
        dir: &DataDir,
        node: NodeId,
        cluster: ClusterId,
    ) -> Result<(), magpie_storage::Error> {
        Content::new(node, Some(cluster)).write(dir)
    }
}

/// Refuses a start that can never reach the cluster that the setting `cluster_id` names. It creates no file, so a mount point without its
/// volume stays empty. Blocks.
pub fn check_required_cluster(config: &Config) -> Result<(), StartError> {
    let Some(required) = config.required_cluster() else {
        return Ok(());
    };
    let stored = match std::fs::read(config.data_dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        read => match read.map(|bytes| serde_json::from_slice::<Content>(&bytes)) {
            Ok(Ok(content)) => content.cluster,
            // Opening the directory reports why the file is unusable.
            _ => return Ok(()),
        },
    };
    let problem = match stored {
        Some(cluster) if cluster != required => format!(
            "belongs to cluster {cluster}. Check that the right volume is mounted; after a restore, set cluster_id to the new id, and move the old \
             data directories away"
        ),
        None if config.seeds.is_empty() => String::from(
            "holds no cluster, and there are no seeds to join. Check that its volume is mounted, or that the restore has succeeded; to form a new \
             cluster, remove cluster_id",
        ),
        _ => return Ok(()),
    };
    let dir = config.data_dir.display();
    Err(StartError::Config(format!(
        "cluster_id is {required}, but the data directory {dir} {problem}"
    )))
}

/// Refuses a member's data directory whose log was deleted. With a new log, the node would take back its votes and acknowledged messages.
pub fn check_log(dir: &DataDir) -> Result<(), StartError> {
    let stored = dir.read_file(FILE).map_err(cannot)?.unwrap_or_default();
    // A node creates its log before it joins a cluster.
    match serde_json::from_slice(&stored).is_ok_and(|it: Content| it.cluster.is_some()) {
        true => dir.check_log().map_err(cannot),
        false => Ok(()),
    }
}

/// A random number from the operating system.
pub(crate) fn draw() -> Result<u64, StartError> {
    getrandom::u64().map_err(|error| {
        StartError::Config(format!(
            "cannot get random numbers from the system: {error}"
        ))
    })
}

fn cannot(error: magpie_storage::Error) -> StartError {
    StartError::classify(&error, error.to_string())
}

fn fenced(dir: &DataDir, why: &str) -> String {
    format!(
        "{}: this data directory must not be started again: {why}",
        dir.path().display()
    )
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn open(path: &std::path::Path) -> Result<IdentityFile, StartError> {
        IdentityFile::open(Arc::new(DataDir::open(path, Version::NEWEST.0).unwrap()))
    }

    #[test]
    fn each_start_is_a_new_life_of_the_same_node() {
        let dir = tempfile::tempdir().unwrap();
        let first = open(dir.path()).unwrap();
        let (node, incarnation) = (first.node(), first.incarnation());
        assert_eq!((first.previous().counter, incarnation.counter), (0, 1));
        drop(first);
        let second = open(dir.path()).unwrap();
        assert_eq!(second.node(), node);
        assert_eq!(second.previous(), incarnation);
        assert_eq!(second.incarnation().counter, 2);
        assert_ne!(second.incarnation().nonce, incarnation.nonce);
    }

    #[test]
    fn a_fenced_directory_is_not_started_again() {
        let dir = tempfile::tempdir().unwrap();
        let message = open(dir.path()).unwrap().fence("an old copy");
        assert!(message.contains("an old copy"));
        assert!(matches!(
            open(dir.path()).err(),
            Some(StartError::DataDir(text)) if text == message
        ));
    }

    #[test]
    fn the_cluster_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let first = open(dir.path()).unwrap();
        let founding = Founding {
            cluster: ClusterId(u128::MAX - 7),
            settings: Settings::default(),
            members: Vec::new(),
            version: Version::FIRST,
        };
        first.set_founding(founding.clone()).unwrap();
        drop(first);
        let second = open(dir.path()).unwrap();
        assert_eq!(second.cluster(), Some(founding.cluster));
        assert_eq!(second.founding(), Some(founding));
    }

    #[test]
    fn a_missing_file_is_not_taken_for_a_blank_node() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path()).unwrap());
        std::fs::write(dir.path().join("log/1.log"), "").unwrap();
        std::fs::remove_file(dir.path().join(FILE)).unwrap();
        let error = open(dir.path()).err();
        assert!(matches!(error, Some(StartError::DataDir(_))));
    }

    #[test]
    fn a_damaged_file_is_not_taken_for_a_blank_node() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path()).unwrap());
        std::fs::write(dir.path().join(FILE), "{}").unwrap();
        assert!(matches!(
            open(dir.path()).err(),
            Some(StartError::DataDir(_))
        ));
    }
}
