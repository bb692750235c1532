//! Copies history and the backlogs of sinks into the new directory.
//!
//! Each series begins as one hole, from its floor to the end of its partition's chosen source. Every source then fills what it can, the newest
//! first. A source from before an erasure that is missing from the record fills nothing, because its erased messages cannot be told from the
//! others. The remaining holes become gaps, as does the range between the old log and the new one. Only those that a running
//! cluster is to fill from a backup stay open.

mod series;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use magpie_backup::{Contents, Group, Piece};
use magpie_cluster::{archived_of, history_dir};
use magpie_failpoint::wall_ms;
use magpie_history::{Cache, Entry, Span, StoreFiles, View};
use magpie_state::control::ControlState;
use magpie_state::partition::{
    DigestFilter, HistoryCommand, HistoryFloor, HistoryGap, PartitionCommand, PartitionState,
    Restore, SeriesSpec, SinkProgress, Split,
};
use magpie_state::{PartitionId, Position, StateMachine as _};

use crate::backup_file::BackupFile;
use crate::directory::{Directory, Replica, filtered};
use crate::{Choice, Coverage, Error, Plan};
use series::NewSeries;

/// A series of a partition, and the messages that belong in it.
pub(crate) struct Wanted {
    pub(crate) id: u64,
    /// It has the messages above this position.
    pub(crate) floor: u64,
    spec: SeriesSpec,
}

/// Where the sources lack a part of a rule's history or a sink's backlog.
#[derive(Debug, Default)]
pub struct Shortfall {
    /// The old partitions.
    pub partitions: BTreeSet<PartitionId>,
    /// Whether a source was left out there, because it may have messages that were erased later.
    pub has_outdated_source: bool,
}

/// Identifies the erased messages of an old partition.
pub(crate) struct Erased {
    pub(crate) filter: DigestFilter,
    /// The last erasure of messages that the filter lacks, according to the chosen source.
    pub(crate) unrecorded: Position,
    /// The erasures of topics and users above this position are still pending there.
    pub(crate) cleared: Position,
}

/// The series of all old partitions, while they are copied.
pub(crate) struct NewHistory<'a> {
    parents: Vec<Parent<'a>>,
    control: &'a ControlState,
    restore: Restore,
    /// Whether rules are expected to have no history.
    omits_history: bool,
}

struct Parent<'a> {
    id: PartitionId,
    choice: Option<&'a Choice>,
    series: Vec<NewSeries<'a>>,
    /// See [`Erased::unrecorded`].
    erased: Position,
    cleared: Position,
    /// Whether a source was left out because it is older than that.
    has_outdated_source: bool,
    /// The directories' files of each series, as they were read. These know which runs are damaged.
    read: BTreeMap<u64, Vec<View>>,
}

impl Wanted {
    pub(crate) fn all(state: &PartitionState) -> Vec<Self> {
        let wanted = |spec: SeriesSpec| Self {
            id: spec.id,
            floor: Position::end_of(spec.floor).0,
            spec,
        };
        state.series().into_iter().map(wanted).collect()
    }

    /// Whether the series collects this message of the log.
    pub(crate) fn matches(&self, entry: &Entry<'_>) -> bool {
        let topic = std::str::from_utf8(entry.topic)
            .ok()
            .and_then(|it| it.try_into().ok());
        let index = Position(entry.position).index();
        let is_qos0 = archived_of(entry).is_qos0();
        topic.is_some_and(|topic| self.spec.takes(index, &topic, is_qos0))
    }
}

impl<'a> NewHistory<'a> {
    /// Gives the restored `states` the rules of the restored `control` group, and begins their series in the data directory `dir`.
    /// `erased` has an entry for each.
    pub(crate) fn begin(
        dir: &'a Path,
        split: &'a Split,
        plan: &'a Plan,
        control: &'a ControlState,
        states: &mut [PartitionState],
        restore: Restore,
        erased: &[Erased],
    ) -> Result<Self, Error> {
        let index = restore.index;
        let rules =
            PartitionCommand::History(HistoryCommand::Rules(control.history().clone())).encode();
        let mut parents = Vec::new();
        for ((id, state), (_, choice)) in (0..).map(PartitionId).zip(states).zip(&plan.groups[1..])
        {
            state.apply(index, &rules);
            let erased = &erased[usize::from(id.0)];
            let stores = split.children(id).map(|child| {
                StoreFiles::open(history_dir(dir, child), &Cache::default())
                    .map(|it| filtered(it, state, erased.filter.clone()))
            });
            let stores = stores.collect::<Result<Vec<_>, _>>()?;
            let last = choice.as_ref().map_or(0, |it| it.index);
            let begin = |wanted| NewSeries::begin(wanted, dir, &stores, (split, id), last, index);
            parents.push(Parent {
                id,
                choice: choice.as_ref(),
                series: Wanted::all(state)
                    .into_iter()
                    .map(begin)
                    .collect::<Result<_, _>>()?,
                erased: erased.unrecorded,
                cleared: erased.cleared,
                has_outdated_source: false,
                read: BTreeMap::new(),
            });
        }
        Ok(Self {
            parents,
            control,
            restore,
            omits_history: plan.omits_history,
        })
    }

    /// Fills the series from all sources.
    pub(crate) fn copy(
        &mut self,
        directories: &[Directory],
        backup: Option<&mut BackupFile>,
        states: &[PartitionState],
    ) -> Result<(), Error> {
        let copy_directories = |parents: &mut [Parent<'_>], is_backup_newer: bool| {
            let parents = parents.iter_mut().zip(states);
            let mut parents = parents.filter(|(it, _)| it.is_from_backup() == is_backup_newer);
            parents.try_for_each(|(parent, state)| parent.copy_directories(directories, state))
        };
        copy_directories(&mut self.parents, false)?;
        if let Some(backup) = backup {
            while let Some(piece) = backup.next_piece()? {
                if let Some(parent) = self.parents.get_mut(usize::from(piece.partition.0)) {
                    parent.copy_piece(backup, piece)?;
                }
            }
        }
        copy_directories(&mut self.parents, true)
    }

    /// Closes the remaining holes, and records in `states` which messages the history lacks.
    pub(crate) fn finish(
        self,
        states: &mut [PartitionState],
        contents: &mut Contents,
    ) -> Result<BTreeMap<String, Shortfall>, Error> {
        let (mut shortfalls, now_ms) = (BTreeMap::<String, Shortfall>::new(), wall_ms());
        for (mut parent, state) in self.parents.into_iter().zip(states) {
            let (awaited, mut is_awaited) =
                (state.history().awaited().map_or(0, |it| it.upto.0), false);
            for mut series in parent.series {
                let rule = series.wanted.id;
                if !self.omits_history || SinkProgress::sink_of_series(rule).is_some() {
                    is_awaited |= series.leave_open(awaited);
                }
                // Nothing will read the backlog of a sink that the control group lacks.
                let name = match (
                    SinkProgress::sink_of_series(rule),
                    &series.wanted.spec.filters[..],
                ) {
                    (Some(sink), _) => self
                        .control
                        .sinks()
                        .owner_of(sink)
                        .map(|it| format!("the backlog of the sink {}", it.name)),
                    (None, [filter]) if !self.omits_history => {
                        Some(format!("the history of {}", filter.as_str()))
                    }
                    (None, _) => None,
                };
                if let Some(name) = name.filter(|_| series.lacks_messages()) {
                    let shortfall = shortfalls.entry(name).or_default();
                    shortfall.partitions.insert(parent.id);
                    shortfall.has_outdated_source |= parent.has_outdated_source;
                }
                let mut gaps =
                    series.close(&parent.read.remove(&rule).unwrap_or_default(), now_ms)?;
                contents.add_series(rule, series.messages());
                // The old cluster may have accepted messages after the sources were made, unless the operator rules that out.
                if !self.restore.resume_sessions {
                    gaps.push(series.jump(now_ms));
                }
                let floor = match self.omits_history || series.is_new() {
                    true => HistoryFloor {
                        index: self.restore.index,
                        time_ms: now_ms,
                    },
                    false => series.dropped,
                };
                // These have no effect on a sink, whose floor is its cursor.
                let gaps = gaps
                    .into_iter()
                    .map(|gap| HistoryCommand::Gap { rule, gap });
                for command in gaps.chain([HistoryCommand::Floor { rule, floor }]) {
                    state.apply(
                        self.restore.index,
                        &PartitionCommand::History(command).encode(),
                    );
                }
            }
            state.await_history(state.history().awaited().filter(|_| is_awaited));
        }
        Ok(shortfalls)
    }
}

impl Parent<'_> {
    fn is_from_backup(&self) -> bool {
        self.choice
            .is_some_and(|it| matches!(it.coverage, Coverage::Backup { .. }))
    }

    /// Copies the current piece of a backup.
    fn copy_piece(&mut self, backup: &mut BackupFile, piece: Piece) -> Result<(), Error> {
        let Some(series) = self
            .series
            .iter_mut()
            .find(|it| it.wanted.id == piece.series)
        else {
            return Ok(());
        };
        if let Some(time_ms) = piece.dropped_ms {
            let index = Position(piece.upto).index();
            series.dropped = HistoryFloor { index, time_ms };
        } else if let Some(until_ms) = piece.lost_until_ms {
            let (above, upto) = (Position(piece.above), Position(piece.upto));
            series.lost.push(HistoryGap {
                above,
                upto,
                until_ms,
            });
        } else if backup.are_erasures_known(self.id, self.erased) {
            series.fill(piece.span(), |push| backup.for_each_entry(push))?;
        } else {
            self.has_outdated_source = true;
        }
        Ok(())
    }

    /// Copies from the files and the log of each replica. `state` is that of the chosen source.
    fn copy_directories(
        &mut self,
        directories: &[Directory],
        state: &PartitionState,
    ) -> Result<(), Error> {
        let Some(choice) = self.choice else {
            return Ok(());
        };
        let replicas = directories
            .iter()
            .map(|it| it.replica(Group::Partition(self.id)).transpose());
        let mut replicas: Vec<_> = replicas.flatten().collect::<Result<_, _>>()?;
        let is_chosen = |replica: &Replica<'_>| replica.directory.path == choice.source;
        replicas.sort_by_key(|it| (is_chosen(it), it.last()));
        for replica in replicas.iter().rev() {
            let store = replica.directory.history(self.id, state)?;
            let is_current = store.is_clear_of(magpie_history::Erased {
                recent: self.erased.0,
                old: self.erased.min(self.cleared).0,
            });
            self.has_outdated_source |= !is_current && !store.ids().is_empty();
            for series in self.series.iter_mut().filter(|_| is_current) {
                let view = store.series(series.wanted.id).view();
                series.copy_files(&view)?;
                self.read.entry(series.wanted.id).or_default().push(view);
            }
            if self.series.iter().all(|it| it.holes().is_empty()) {
                break;
            }
            match is_chosen(replica) {
                true => self.copy_log(replica, state, choice.term)?,
                false => self.copy_log(replica, &replica.state()?, choice.term)?,
            }
        }
        Ok(())
    }

    fn copy_log(
        &mut self,
        replica: &Replica<'_>,
        state: &PartitionState,
        newest_term: u64,
    ) -> Result<(), Error> {
        let mut logged = replica.logged(state, newest_term);
        logged.above = logged.above.max(Position::end_of(self.erased.index()).0);
        // A sink's backlog has the client ids of the publishers, and history does not.
        for has_clients in [false, true] {
            let all = self.series.iter_mut();
            let mut all: Vec<_> = all
                .filter(|it| it.wanted.spec.has_clients == has_clients)
                .collect();
            let holes = all.iter().flat_map(|it| it.holes());
            let Some(above) = holes
                .filter_map(|it| it.intersect(logged))
                .map(|it| it.above)
                .min()
            else {
                continue;
            };
            let missing = Span { above, ..logged };
            replica.for_each_chunk(state, missing, has_clients, |span, entries| {
                all.iter_mut().try_for_each(|series| {
                    let matching: Vec<_> = entries
                        .iter()
                        .filter(|it| series.wanted.matches(it))
                        .collect();
                    series.fill(span, |push| matching.into_iter().try_for_each(push))
                })
            })?;
        }
        Ok(())
    }
}
