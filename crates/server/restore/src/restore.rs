//! The steps of a restore, and what each leaves behind when it fails.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use magpie_backup::{Contents, Group, Parts, index_by_clock};
use magpie_cluster::StoredIdentity;
use magpie_failpoint::{fail_point, wall_ms};
use magpie_raft::StoredRow;
use magpie_state::control::{ControlCommand, ControlState};
use magpie_state::partition::{self, AwaitedHistory, KnownErasures, PartitionState, Split};
use magpie_state::{
    ClusterId, NodeId, PartitionId, Position, RecordFate, StateMachine as _, Version,
};
use magpie_storage::{DataDir, UnfinishedDataDir};

use crate::backup_file::BackupFile;
use crate::directory::{Directory, Replica};
use crate::history::{Erased, NewHistory, Shortfall};
use crate::plan::{choose, common_cluster};
use crate::target::{NewGroup, Target};
use crate::{BackupSource, Choice, ErasureList, Error, MemoryNeed, Plan};

/// The distance above the sources' indexes if the clock is of no use.
const INDEX_JUMP: u64 = 1 << 36;

/// The sources of a restore.
pub struct Sources {
    /// Data directories of stopped nodes, or copies of them.
    pub directories: Vec<PathBuf>,
    /// A backup.
    pub backup: Option<BackupSource>,
    /// An export of the record of erasures.
    pub erasures: Option<ErasureList>,
    /// Leaves history and the backlogs of sinks in the backup, which must be the only source.
    pub is_state_only: bool,
}

/// A restore that has verified its sources and made its plan. Either [run](Self::run) or [cancel](Self::cancel) it.
pub struct Restore {
    loader: Loader,
    dir: UnfinishedDataDir,
}

/// The result of a restore.
#[derive(Debug)]
pub struct Restored {
    /// The id of the new cluster.
    pub cluster: ClusterId,
    /// The totals of the new directory.
    pub contents: Contents,
    /// The history and the sink backlogs of which no source had all.
    pub gaps: BTreeMap<String, Shortfall>,
    /// The number of queued messages of which no source had an intact copy.
    pub lost_messages: usize,
    /// The number of erasures that were requested after the sources were made, and are applied. That of a user counts in each partition.
    pub later_erasures: usize,
    /// Whether the new cluster awaits history from a backup.
    pub awaits_history: bool,
    /// The sources awaited history from a backup of this cluster, and the new cluster cannot take all of that.
    pub forgone_history: Option<ClusterId>,
    /// Whether this machine's clock is behind the sources or implausible. Two such restores of one source give the same ids to new messages.
    pub is_clock_wrong: bool,
}

/// The open sources, and the choice among them.
struct Loader {
    plan: Plan,
    split: Split,
    control: ControlState,
    directories: Vec<Directory>,
    backup: Option<BackupFile>,
    is_state_only: bool,
    /// By old partition.
    erasures: Vec<KnownErasures>,
}

/// The old partitions.
#[derive(Default)]
struct Loaded {
    states: Vec<PartitionState>,
    erased: Vec<Erased>,
    lost_messages: usize,
    /// The partitions that lack queued messages, each with the position of the newest.
    incomplete: Vec<(PartitionId, Position)>,
    later_erasures: usize,
    /// The cluster from whose backup one of them awaited history.
    awaited: Option<ClusterId>,
}

impl Restore {
    /// Takes `data_dir`, which must be missing or empty, and opens the sources. `partitions` is the number in the new cluster, if it changes.
    ///
    /// # Errors
    /// Any [`Error`]. If `data_dir` could be taken, no node starts on it then, and another restore accepts it.
    pub fn prepare(
        sources: Sources,
        data_dir: &Path,
        partitions: Option<u32>,
    ) -> Result<Self, Error> {
        refuse_inside(data_dir, &sources.directories)?;
        let dir = UnfinishedDataDir::create(data_dir)?;
        match Loader::open(sources, &dir.scratch(), partitions) {
            Ok(loader) => Ok(Self { loader, dir }),
            Err(error) => {
                // The first error is the one to report.
                let _ = dir.clear();
                Err(error)
            }
        }
    }

    /// Marks `data_dir` as [`prepare`](Self::prepare) does, for a restore that the caller refuses before that. `sources` are all paths
    /// that the operator named.
    ///
    /// # Errors
    /// `data_dir` is inside a source, is not empty, or cannot be written.
    pub fn refuse(sources: &[PathBuf], data_dir: &Path) -> Result<(), Error> {
        refuse_inside(data_dir, sources)?;
        UnfinishedDataDir::create(data_dir)?;
        Ok(())
    }

    /// The plan that [`run`](Self::run) follows.
    pub const fn plan(&self) -> &Plan {
        &self.loader.plan
    }

    /// Gives the new cluster this number of replicas of each partition, instead of the old one. It must be 1 to 7.
    pub const fn set_replication_factor(&mut self, factor: u8) {
        self.loader.plan.replication_factor = factor;
    }

    /// Removes the temporary files. No node starts on the new directory, and another restore accepts it.
    ///
    /// # Errors
    /// A temporary file cannot be removed.
    pub fn cancel(self) -> Result<(), Error> {
        drop(self.loader);
        Ok(self.dir.clear()?)
    }

    /// Writes the new directory. With `resume_sessions`, its sessions answer Session Present 1 from their first CONNECT on.
    ///
    /// # Errors
    /// Any [`Error`]. No node starts on the directory then, and another restore accepts it.
    pub fn run(self, resume_sessions: bool) -> Result<Restored, Error> {
        match self.loader.write(self.dir.dir(), resume_sessions) {
            Ok(restored) => {
                fail_point!("restore.written", [b""]);
                self.dir.finish(Version::NEWEST.0)?;
                Ok(restored)
            }
            Err(error) => {
                // The first error is the one to report.
                let _ = self.dir.clear();
                Err(error)
            }
        }
    }
}

impl Loader {
    fn open(sources: Sources, scratch: &Path, partitions: Option<u32>) -> Result<Self, Error> {
        let mut directories = (sources.directories.iter().enumerate())
            .map(|(number, path)| Directory::open(path, &scratch.join(number.to_string())))
            .collect::<Result<Vec<_>, _>>()?;
        Directory::prefer_forked(&mut directories);
        let parts = if sources.is_state_only {
            Parts::Skip
        } else {
            Parts::Verify
        };
        let (mut backup, of_backup) = sources
            .backup
            .map(|it| BackupFile::open(it, scratch, parts))
            .transpose()?
            .unzip();
        let cluster = common_cluster(&directories, backup.as_ref())?;

        let of_control = choose(Group::Control, &directories, backup.as_ref())?;
        let of_control = of_control.ok_or(Error::NoControlGroup)?;
        let control = load_control(&directories, backup.as_mut(), &of_control)?;
        let found = control.settings().partitions;
        let wanted = partitions.unwrap_or_else(|| found.into());
        let split = u16::try_from(wanted)
            .ok()
            .and_then(|to| Split::new(found, to));
        let split = split.ok_or(Error::Partitions { wanted, found })?;
        let mut groups = vec![(Group::Control, Some(of_control))];
        for group in Group::all(found).skip(1) {
            groups.push((group, choose(group, &directories, backup.as_ref())?));
        }
        if let Some(list) = sources
            .erasures
            .as_ref()
            .filter(|it| !it.cluster.is_related_to(cluster))
        {
            let first = backup.map_or_else(|| directories[0].path.clone(), |it| it.path);
            return Err(Error::DifferentClusters {
                first: (first, cluster),
                other: (list.source.clone(), list.cluster),
            });
        }
        let memory = memory_need(&directories, backup.as_ref(), &control, &groups[1..])?;
        let later = backup
            .as_ref()
            .map(|it| it.later_erasures(!directories.is_empty()))
            .unwrap_or_default();
        let erasure_sources = sources
            .erasures
            .iter()
            .chain(&later.lists)
            .map(|it| it.source.clone())
            .collect();
        let mut erasures = Vec::from_iter((0..found).map(|_| KnownErasures::default()));
        for list in of_backup
            .into_iter()
            .chain(later.lists)
            .chain(sources.erasures)
        {
            list.add_to(&mut erasures);
        }
        let forked = directories.iter().filter(|it| it.identity.is_forked());
        Ok(Self {
            plan: Plan {
                cluster,
                groups,
                partitions: split.partitions(),
                replication_factor: control.settings().replication_factor,
                memory,
                omits_history: directories.is_empty()
                    && backup.as_ref().is_some_and(|it| it.header.omits_history),
                is_import: backup.as_ref().is_some_and(|it| it.header.is_import),
                forked: forked.map(|it| it.path.clone()).collect(),
                fenced: directories.iter().filter_map(fence_of).collect(),
                backup_files: backup.as_ref().map_or(0, BackupFile::files),
                incomplete_backups: backup
                    .iter()
                    .filter(|_| sources.is_state_only)
                    .flat_map(BackupFile::incomplete)
                    .collect(),
                erasure_sources,
                erasure_failure: later.failure,
                lacks_erasures: later.has_hole,
            },
            split,
            control,
            directories,
            backup,
            is_state_only: sources.is_state_only,
            erasures,
        })
    }

    /// Writes everything but the directory's format, and closes all files.
    fn write(mut self, dir: &DataDir, resume_sessions: bool) -> Result<Restored, Error> {
        let target = Target::open(dir)?;
        let new_groups = Group::all(self.plan.partitions)
            .skip(1)
            .map(|group| target.begin(group));
        let mut new_groups = new_groups.collect::<Result<Vec<_>, _>>()?;
        let Loaded {
            mut states,
            erased,
            lost_messages,
            incomplete,
            later_erasures,
            awaited,
        } = self.load_partitions(&mut new_groups)?;

        let choices = self.plan.groups.iter().flat_map(|(_, choice)| choice);
        let highest = choices.map(|it| it.index).max().unwrap_or(0);
        let by_clock = index_by_clock(wall_ms(), highest);
        let index = by_clock.unwrap_or(highest + INDEX_JUMP);
        debug_assert!(
            index > highest,
            "new messages would reuse the ids of old ones"
        );
        let restore = partition::Restore {
            index,
            // No client was served after an import, so its history ends without a gap.
            resume_sessions: resume_sessions || self.plan.is_import,
        };
        for (partition, upto) in incomplete {
            partition::Restore::flag_losses(&mut states, partition, upto);
        }
        restore.apply(&mut states);
        if states.iter().any(|it| it.memberships().count() > 0) {
            // The control group's source may be older than the first membership.
            (self.control).apply(index, &ControlCommand::UseTopicMemberships.encode());
        }
        let draw = || {
            getrandom::u64()
                .map_err(io::Error::from)
                .map_err(Error::io(dir.path()))
        };
        let node = NodeId(draw()?);
        self.control.split(self.plan.partitions, index);
        self.control
            .set_replication_factor(self.plan.replication_factor);
        (self.control).restore(node, u128::from(draw()?) << 64 | u128::from(draw()?));

        let mut contents = Contents::default();
        let mut history = NewHistory::begin(
            dir.path(),
            &self.split,
            &self.plan,
            &self.control,
            &mut states,
            restore,
            &erased,
        )?;
        if !self.is_state_only {
            history.copy(&self.directories, self.backup.as_mut(), &states)?;
        }
        let gaps = history.finish(&mut states, &mut contents)?;
        let awaits_history = states.iter().any(|it| it.history().awaited().is_some());
        for (new, state) in new_groups.into_iter().zip(self.split.apply(states)) {
            contents.add_partition(&state);
            new.finish(&state, node, index)?;
        }
        contents.messages -= lost_messages;
        contents.add_control(&self.control);
        (target.begin(Group::Control)?).finish(&self.control, node, index)?;
        let cluster = self.control.cluster().ok_or(Error::NoControlGroup)?;
        StoredIdentity::create(dir, node, cluster)?;
        // The new cluster begins with one node. Without this, its clock alone would expire the messages.
        dir.save_time(self.sources_ms().unwrap_or_else(wall_ms), false);
        Ok(Restored {
            cluster,
            contents,
            gaps,
            lost_messages,
            later_erasures,
            awaits_history,
            forgone_history: awaited.filter(|_| {
                self.plan.omits_history || self.plan.groups.iter().any(|it| it.1.is_none())
            }),
            is_clock_wrong: by_clock.is_none(),
        })
    }

    /// The latest time that the sources have seen, as far as they show it.
    fn sources_ms(&self) -> Option<u64> {
        let backup = self.backup.as_ref().map(|it| it.header.started_ms);
        let choices = self.plan.groups.iter().flat_map(|(_, choice)| choice);
        let saved = self.directories.iter().filter_map(|it| it.saved_ms).max();
        let messages = || choices.filter_map(|it| it.last_message_ms).max();
        saved.or_else(messages).max(backup)
    }

    /// Loads the state of each old partition, and streams its queued messages into the new ones.
    fn load_partitions(&mut self, new: &mut [NewGroup<'_>]) -> Result<Loaded, Error> {
        debug_assert_eq!(
            self.erasures.len(),
            self.plan.groups.len() - 1,
            "a partition without its erasures would be left out"
        );
        let mut loaded = Loaded::default();
        let groups = (0..).map(PartitionId).zip(&self.plan.groups[1..]);
        for ((parent, (group, choice)), mut known) in groups.zip(std::mem::take(&mut self.erasures))
        {
            let replica = choice
                .as_ref()
                .map(|it| chosen(&self.directories, *group, it))
                .transpose()?;
            if let Some(Some(replica)) = &replica {
                replica.add_erasures_after_fork(&self.directories, &mut known)?;
            }
            let filter = known.filter().clone();
            let mut left_out = Vec::new();
            let message = &mut |mut row: StoredRow| {
                let position = PartitionState::message_of_row(&row.0).unwrap_or_default();
                if !RecordFate::of(&row.1, |it| filter.reason(it, position)).apply(&mut row.1) {
                    left_out.push(position);
                    return Ok(());
                }
                let child = self.split.place_message(parent, position, &row.1);
                new[usize::from(child.0)].put(row)
            };
            let mut state = match (replica, &mut self.backup) {
                (Some(Some(replica)), backup) => {
                    let (state, lost) =
                        load_replica(&replica, &self.directories, backup.as_mut(), message)?;
                    replica.add_erasures(&state, &mut known)?;
                    loaded.lost_messages += lost.len();
                    loaded
                        .incomplete
                        .extend(lost.last().map(|it| (parent, *it)));
                    state
                }
                (Some(None), Some(backup)) => backup.partition(*group, message)?,
                _ => {
                    loaded.incomplete.push((parent, Position(u64::MAX)));
                    PartitionState::default()
                }
            };
            for child in self.split.children(parent) {
                new[usize::from(child.0)].write_batch()?;
            }
            let end = Position::end_of(choice.as_ref().map_or(0, |it| it.index));
            loaded.later_erasures += known.count_above(end);
            loaded.erased.push(Erased {
                filter: known.filter().clone(),
                unrecorded: state.unrecorded_erasure(),
                cleared: state.pending_erasures().progress().cleared,
            });
            loaded.awaited = loaded
                .awaited
                .or_else(|| Some(state.history().awaited()?.cluster));
            if let Some(BackupFile { header, .. }) =
                self.backup.as_ref().filter(|_| self.is_state_only)
            {
                state.await_history(Some(AwaitedHistory {
                    cluster: header.cluster,
                    started_ms: header.started_ms,
                    nodes: self.control.members().len() as u64,
                    upto: end,
                    unrecorded: state.unrecorded_erasure(),
                }));
            }
            known.apply(&mut state, end, &left_out, wall_ms());
            loaded.states.push(state);
        }
        Ok(loaded)
    }
}

/// Loads a partition from a directory, and takes its damaged messages from the other sources. Also returns those that none of them has.
fn load_replica(
    replica: &Replica<'_>,
    directories: &[Directory],
    backup: Option<&mut BackupFile>,
    message: &mut dyn FnMut(StoredRow) -> Result<(), Error>,
) -> Result<(PartitionState, BTreeSet<Position>), Error> {
    let (state, mut damaged) = replica.partition(message)?;
    for other in directories
        .iter()
        .filter(|it| it.path != replica.directory.path)
    {
        if !damaged.positions.is_empty()
            && let Some(other) = other.replica(replica.group)?
        {
            other.make_up_for(replica, &mut damaged, message)?;
        }
    }
    if let Some(backup) = backup
        && backup.section(replica.group).is_some()
        && !damaged.positions.is_empty()
    {
        let mut copy = |row| damaged.take(row, |_| true).map_or(Ok(()), &mut *message);
        backup.partition(replica.group, &mut copy)?;
    }
    Ok((state, damaged.positions))
}

/// Loads the control group from its chosen source.
fn load_control(
    directories: &[Directory],
    backup: Option<&mut BackupFile>,
    choice: &Choice,
) -> Result<ControlState, Error> {
    let control: ControlState = match (chosen(directories, Group::Control, choice)?, backup) {
        (Some(replica), _) => replica.state()?,
        (None, Some(backup)) => backup.control()?,
        (None, None) => ControlState::default(),
    };
    if control.cluster().is_none() {
        return Err(Error::NoControlGroup);
    }
    Ok(control)
}

/// The memory that the control group and the chosen sources of the partitions need.
fn memory_need(
    directories: &[Directory],
    backup: Option<&BackupFile>,
    control: &ControlState,
    partitions: &[(Group, Option<Choice>)],
) -> Result<MemoryNeed, Error> {
    let mut memory = MemoryNeed::of_control(control.memory());
    for (partition, (group, choice)) in (0..).map(PartitionId).zip(partitions) {
        let Some(choice) = choice else { continue };
        let need = match chosen(directories, *group, choice)? {
            Some(replica) => Some(replica.memory()?),
            None => backup.and_then(|it| it.memory.get(&partition).copied()),
        };
        memory = memory.and(need.unwrap_or_default());
    }
    Ok(memory)
}

/// The path of a directory on which no node may start again, and the reason. A fork is reported apart.
fn fence_of(directory: &Directory) -> Option<(PathBuf, String)> {
    let fence = directory.identity.fenced.as_ref();
    let fence = fence.filter(|_| !directory.identity.is_forked());
    let why = directory.missing_end.as_ref().or(fence)?;
    Some((directory.path.clone(), why.clone()))
}

/// The replica that a choice names; `None` if it names the backup.
fn chosen<'a>(
    directories: &'a [Directory],
    group: Group,
    choice: &Choice,
) -> Result<Option<Replica<'a>>, Error> {
    let directory = directories.iter().find(|it| it.path == choice.source);
    directory.map_or(Ok(None), |it| it.replica(group))
}

/// Refuses a new directory within a source, before anything is created there.
fn refuse_inside(data_dir: &Path, sources: &[PathBuf]) -> Result<(), Error> {
    let absolute = std::path::absolute(data_dir).map_err(Error::io(data_dir))?;
    let existing = absolute.ancestors().find_map(|it| it.canonicalize().ok());
    let contains = |source: &&PathBuf| {
        let pair = source.canonicalize().ok().zip(existing.as_ref());
        pair.is_some_and(|(source, existing)| existing.starts_with(source))
    };
    let outer = sources.iter().find(contains);
    outer.map_or(Ok(()), |source| Err(Error::InsideSource(source.clone())))
}
