//! The operator's backups: single ones, and chains that span the run.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use magpie_backup::{Header, Manifest, Name, Reader, Repository};
use magpie_restore::BackupSource;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::{RETRY_AFTER, Request};
use crate::record::Span;
use crate::story::{count, tell};
use crate::world::World;

/// The interval of the scheduled backups.
const EVERY: Duration = Duration::from_secs(7);

/// All backups of a run, as a directory would hold them.
#[derive(Clone, Default)]
pub(crate) struct Backups {
    files: BTreeMap<Name, Vec<u8>>,
    parts: BTreeMap<String, Vec<u8>>,
    /// The request's `base` for the next one.
    base: Value,
}

impl Backups {
    pub(super) fn read(directory: &Path) -> io::Result<Self> {
        let mut backups = Self::default();
        for entry in fs::read_dir(directory)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let content = fs::read(directory.join(&name))?;
            match Name::parse(&name) {
                Some(name) => backups.files.insert(name, content),
                None => backups.parts.insert(name, content),
            };
        }
        Ok(backups)
    }

    /// The newest backup with its chain.
    pub(super) fn into_source(self) -> BackupSource {
        let newest = self.newest();
        BackupSource::Stored(Box::new(self), newest)
    }

    pub(super) fn newest(&self) -> String {
        self.files
            .keys()
            .next_back()
            .expect("a backup was taken")
            .to_string()
    }

    fn add(&mut self, file: Vec<u8>, parts: Vec<Vec<u8>>, header: &Header, manifest: &Manifest) {
        let mut name = Name::parse("magpie-20270101T000000Z.backup").expect("a valid name");
        name.time += Duration::from_secs(self.files.len() as u64);
        name.is_incremental = header.base.is_some();
        let full = if name.is_incremental {
            self.base["full_indexes"].take()
        } else {
            json!(manifest.indexes())
        };
        self.base = json!({ "name": name.to_string(), "cluster_id": header.cluster.to_string(), "id": header.id, "indexes": manifest.indexes(), "full_indexes": full });
        self.parts
            .extend(header.parts().map(|it| name.part(it)).zip(parts));
        self.files.insert(name, file);
    }
}

impl Repository for Backups {
    fn list(&self) -> io::Result<Vec<Name>> {
        Ok(self.files.keys().copied().collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        let file = Name::parse(name)
            .and_then(|it| self.files.get(&it))
            .or_else(|| self.parts.get(name))
            .ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(Cursor::new(file.clone())))
    }

    fn path(&self, name: &str) -> PathBuf {
        name.into()
    }
}

/// Takes backups on a schedule, so that the chain of a restore has erasures, expiries and faults between its links. Never returns.
pub(crate) async fn follow_schedule(world: Rc<World>) {
    loop {
        extend_chain(&world).await;
        sleep(EVERY).await;
    }
}

/// Continues the run's chain, as `ctl backup --incremental` does. Returns the request that succeeded.
pub(crate) async fn extend_chain(world: &World) -> Span {
    let _turn = world.backup_turn.lock().await;
    let base = world.backups.borrow().base.clone();
    // A chain may have both kinds.
    let per_partition = world.plan.has_backup_parts && world.backups.borrow().files.len() % 4 != 2;
    let (file, header, manifest, span, parts) = loop {
        let (file, header, manifest, span) = take(
            world,
            &json!({ "base": base, "per_partition": per_partition }),
        )
        .await;
        if let Some(parts) = take_parts(world, &header, &manifest).await {
            break (file, header, manifest, span, parts);
        }
    };
    if per_partition {
        count("backup: by partition");
    }
    count(match (&header.base, base.is_null()) {
        (Some(_), _) => "backup: incremental",
        (None, false) => "backup: a chain ends",
        (None, true) => "backup: the first",
    });
    world
        .backups
        .borrow_mut()
        .add(file, parts, &header, &manifest);
    span
}

/// Takes a full backup that is not kept.
pub(crate) async fn take_backup(world: &World) -> Vec<u8> {
    take(world, &json!({})).await.0
}

/// Repeats it until it has a whole one.
async fn take(world: &World, request: &Value) -> (Vec<u8>, Header, Manifest, Span) {
    loop {
        let (span, request) = (
            Span::begin(),
            Request::new("POST", "backup").with(request.clone()),
        );
        if let Ok((200, file)) = request.send(world.any_node()).await {
            match Reader::open(&file[..]).and_then(|mut it| Ok((it.header().clone(), it.finish()?)))
            {
                Ok((header, manifest)) => return (file.into(), header, manifest, span),
                Err(error) => tell("operator", format_args!("the backup has failed: {error}")),
            }
        }
        sleep(RETRY_AFTER * 2).await;
    }
}

/// Returns `None` if one of them fails.
async fn take_parts(world: &World, header: &Header, manifest: &Manifest) -> Option<Vec<Vec<u8>>> {
    let mut parts = Vec::new();
    for (partition, index) in header.parts().zip(manifest.indexes()) {
        let request = json!({
            "cluster_id": header.cluster.to_string(), "started_ms": header.started_ms, "omits_history": false, "partition": partition.0,
            "base_index": header.base.as_ref().map(|it| it.indexes[usize::from(partition.0)]), "index": index,
        });
        let (_, part) = Request::new("POST", "backup/part")
            .with(request)
            .send(world.any_node())
            .await
            .ok()?;
        Reader::open(&part[..])
            .and_then(|mut it| it.finish())
            .ok()?;
        parts.push(part.into());
    }
    Some(parts)
}
