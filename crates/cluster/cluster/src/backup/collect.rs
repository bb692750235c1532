//! One attempt to collect the rows of all groups.
//!
//! The checkpoints are of different moments, and need no common one. Each includes everything that was acknowledged before the backup
//! began. What travels between partitions meanwhile is in an outbox, so it is enough that no outbox batch is lost between them.

use std::collections::HashMap;

use futures::future::{join_all, try_join_all};
use magpie_backup::{Group, Header, Progress, Section, Writer};
use magpie_history::Span;
use magpie_partitions::interface::group_ids::{CONTROL, group_of};
use magpie_state::control::ControlCommand;
use magpie_state::partition::OutboxNumbers;
use magpie_state::{NodeId, PartitionId, Position, Version};
use tokio::sync::watch;

use super::source_client::{SourceClient, Sources};
use super::spool::{self, Spool};
use super::{BackupBase, BackupError};
use crate::backup::Backups;
use crate::proto::backup_request::Step;
use crate::proto::{BackupList, BackupPin, BackupPins, BackupReply};

/// The inputs of an attempt.
pub(super) struct Attempt<'a> {
    pub(super) backups: &'a Backups,
    pub(super) sources: &'a mut Sources,
    /// The nodes that failed in earlier attempts. Their replicas are the last choice.
    pub(super) failed_nodes: &'a [NodeId],
    pub(super) started_ms: u64,
    pub(super) omits_history: bool,
    pub(super) is_per_partition: bool,
    pub(super) base: Option<&'a BackupBase>,
    pub(super) progress: &'a watch::Sender<Progress>,
}

/// The result of an attempt.
pub(super) struct Collected {
    /// It has written all sections.
    pub(super) writer: Writer<Spool>,
    /// For each partition, the positions from the end of the base to the end of its section.
    pub(super) spans: Vec<Span>,
}

/// The node whose replica is read, by Raft group.
type Chosen = HashMap<u32, NodeId>;

impl Attempt<'_> {
    pub(super) async fn run(mut self) -> Result<Collected, BackupError> {
        self.progress.send_replace(Progress {
            groups: u32::from(self.backups.partitions.count()) + 1,
            ..Progress::default()
        });
        self.backups.qos0.settle_all().await;
        let chosen = self.choose_replicas().await?;
        // Every node pauses, not only the leaders, so that a leader change does not break the pause.
        self.call_all(|_| Step::Pause(true)).await?;
        self.pin_partitions(&chosen).await?;
        self.call_all(|_| Step::Pause(false)).await?;
        // The control group comes last, so that it has the data format and the settings that the partitions' rows rely on.
        let id = self.pin_control().await?;
        self.copy(&chosen, id).await
    }

    /// Chooses a replica of each group. A follower is preferred, because a pin delays the snapshots that a leader may have to send.
    async fn choose_replicas(&mut self) -> Result<Chosen, BackupError> {
        let here = self.backups.partitions.local.node;
        let mut best = HashMap::new();
        for (node, reply) in self.call_all(|_| Step::List(BackupList {})).await? {
            let distance = self.backups.members.distance(node);
            for replica in reply.replicas {
                let has_failed = self.failed_nodes.contains(&node);
                let rank = (has_failed, distance, replica.is_leader, node != here, node);
                let best = best.entry(replica.group).or_insert(rank);
                *best = rank.min(*best);
            }
        }
        let chosen = best.into_iter().map(|(group, (.., node))| (group, node));
        let chosen: Chosen = chosen.chain([(CONTROL.0, here)]).collect();
        let mut groups = Group::all(self.backups.partitions.count());
        match groups.find(|group| !chosen.contains_key(&raft_group(*group))) {
            Some(group) => Err(self.unavailable(format!("{group} has no available replica"))),
            None => Ok(chosen),
        }
    }

    async fn pin_partitions(&mut self, chosen: &Chosen) -> Result<(), BackupError> {
        let asked = self
            .backups
            .partitions
            .all()
            .map(|it| self.backups.partitions.read_indexes(it).ask());
        let indexes = join_all(asked).await;
        let mut pins: HashMap<NodeId, BackupPins> = HashMap::new();
        for (partition, index) in (0..).map(PartitionId).zip(indexes) {
            let index = index
                .ok_or_else(|| self.unavailable(format!("partition {partition} has no quorum")))?;
            let group = group_of(partition).0;
            let wanted = pins.entry(chosen[&group]).or_default();
            wanted.pins.push(BackupPin { group, index });
        }
        let step = |node| Step::Pin(pins.remove(&node).unwrap_or_default());
        self.call_all(step).await.map(drop)
    }

    /// Returns the backup's id. A cluster that knows it has not been rolled back to before the pins.
    async fn pin_control(&mut self) -> Result<Option<String>, BackupError> {
        let control = &self.backups.control;
        let random = getrandom::u64().map_err(|error| self.unavailable(error.to_string()))?;
        let id = (control.allows(Version::BACKUP_IDS)).then(|| format!("{random:016x}"));
        // The index of either command serves as a read index. The second one changes nothing.
        let proposed = control.propose(match id.clone() {
            Some(id) => ControlCommand::BeginBackup { id },
            None => ControlCommand::MarkFounded {
                partitions: Vec::new(),
            },
        });
        let Ok((index, _)) = proposed.await else {
            return Err(self.unavailable("the control group has no quorum".to_owned()));
        };
        let group = CONTROL.0;
        let pins = vec![BackupPin { group, index }];
        let source = self.source(self.backups.partitions.local.node);
        source.call(Step::Pin(BackupPins { pins })).await?;
        Ok(id)
    }

    /// Copies the pinned rows into a new spool file, one group after the other, and checks the outbox numbers.
    async fn copy(
        &mut self,
        chosen: &Chosen,
        id: Option<String>,
    ) -> Result<Collected, BackupError> {
        let backups = self.backups;
        let progress = self.progress;
        let why_full = match self.base {
            Some(base) => base.objection(backups).await?,
            None => None,
        };
        let base = self.base.filter(|_| why_full.is_none());
        let base = base.map(BackupBase::for_header);
        let header = Header {
            id,
            why_full: why_full.map(str::to_owned),
            base: base.clone(),
            per_partition: self.is_per_partition,
            is_import: false,
            ..backups.header(self.started_ms, self.omits_history)
        };
        let mut writer = Spool::create(backups, header).await?;
        let mut numbers = OutboxNumbers::default();
        for group in Group::all(backups.partitions.count()) {
            let source = self.source(chosen[&raft_group(group)]);
            writer = copy_group(source, group, writer, &mut numbers, progress).await?;
        }
        if let Some((source, target)) = numbers.lost() {
            let problem =
                format!("records from partition {source} to partition {target} were missed");
            return Err(self.unavailable(problem));
        }
        let partitions = writer.sections().skip(1);
        let spans = partitions.enumerate().map(|(at, section)| Span {
            above: base.as_ref().map_or(0, |it| {
                Position::end_of(it.indexes[at].min(section.index)).0
            }),
            upto: Position::end_of(section.index).0,
        });
        let spans = spans.collect();
        Ok(Collected { writer, spans })
    }

    /// Runs a step on all sources concurrently.
    async fn call_all(
        &mut self,
        mut step: impl FnMut(NodeId) -> Step,
    ) -> Result<Vec<(NodeId, BackupReply)>, BackupError> {
        let mut calls = Vec::new();
        for source in &mut self.sources.open {
            let step = step(source.node);
            calls.push(async move { Ok((source.node, source.call(step).await?)) });
        }
        try_join_all(calls).await
    }

    fn source(&mut self, node: NodeId) -> &mut SourceClient {
        let source = self.sources.open.iter_mut().find(|it| it.node == node);
        source.expect("only open sources are chosen, and this node's always opens")
    }

    fn unavailable(&self, problem: String) -> BackupError {
        BackupError::Unavailable(self.sources.explain(problem))
    }
}

/// Writes the section of one group.
async fn copy_group(
    source: &mut SourceClient,
    group: Group,
    mut writer: Writer<Spool>,
    numbers: &mut OutboxNumbers,
    progress: &watch::Sender<Progress>,
) -> Result<Writer<Spool>, BackupError> {
    let mut is_first = true;
    loop {
        let reply = source.call(Step::Read(raft_group(group))).await?;
        if let Group::Partition(partition) = group {
            for row in &reply.rows {
                let seen = numbers.see(partition, &row.key, &row.value);
                seen.map_err(|error| source.failure(&error.to_string()))?;
            }
        }
        let index = reply.index;
        let term = reply.term;
        let rows = reply.rows;
        writer = spool::blocking(move || {
            if is_first {
                writer.section(Section { group, index, term })?;
            }
            for row in rows {
                writer.row(&row.key, &row.value)?;
            }
            Ok(writer)
        })
        .await?;
        is_first = false;
        let bytes = writer.output().bytes();
        progress.send_modify(|progress| progress.bytes = bytes);
        if reply.is_last {
            progress.send_modify(|progress| progress.groups_done += 1);
            return Ok(writer);
        }
    }
}

const fn raft_group(group: Group) -> u32 {
    match group {
        Group::Control => CONTROL.0,
        Group::Partition(partition) => group_of(partition).0,
    }
}
