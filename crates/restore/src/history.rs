//! Copies history and the backlogs of sinks into the new directory.
//!
//! Each series begins as one hole, from its floor to the end of its partition's chosen source. Every source then fills what it can. The newest
//! comes first, because an older one may still have messages that were erased.

mod series;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use magpie_backup::{Contents, Group};
use magpie_cluster::history_dir;
use magpie_failpoint::wall_ms;
use magpie_history::{Entry, Span, Store, View};
use magpie_state::control::ControlState;
use magpie_state::partition::{
    HistoryCommand, PartitionCommand, PartitionState, SeriesSpec, SinkProgress, Split,
};
use magpie_state::{Erasures, PartitionId, Position, StateMachine as _};

use crate::backup_file::BackupFile;
use crate::directory::{Directory, Replica};
use crate::{Choice, Coverage, Error, Plan};
use series::NewSeries;

/// A series of a partition, and the messages that belong in it.
pub(crate) struct Wanted {
    pub(crate) id: u64,
    /// It has the messages above this position.
    pub(crate) floor: u64,
    spec: SeriesSpec,
    erasures: Erasures,
}

/// The series of all old partitions, while they are copied.
pub(crate) struct NewHistory<'a> {
    parents: Vec<Parent<'a>>,
    control: &'a ControlState,
    /// The index after which the new logs begin.
    index: u64,
    /// Whether rules are expected to have no history.
    omits_history: bool,
}

struct Parent<'a> {
    id: PartitionId,
    choice: Option<&'a Choice>,
    series: Vec<NewSeries<'a>>,
    /// The directories' files of each series, as they were read. These know which runs are damaged.
    read: BTreeMap<u64, Vec<View>>,
}

impl Wanted {
    pub(crate) fn all(state: &PartitionState) -> Vec<Self> {
        let wanted = |spec: SeriesSpec| Self {
            id: spec.id,
            floor: Position::end_of(spec.floor).0,
            spec,
            erasures: state.erasures().clone(),
        };
        state.series().into_iter().map(wanted).collect()
    }

    /// Whether the series collects this message of the log.
    pub(crate) fn matches(&self, entry: &Entry<'_>) -> bool {
        let topic = std::str::from_utf8(entry.topic)
            .ok()
            .and_then(|it| it.try_into().ok());
        topic.is_some_and(|topic| self.spec.takes(Position(entry.position).index(), &topic))
    }

    /// Whether a collected message is neither dropped nor erased.
    pub(crate) fn keeps(&self, entry: &Entry<'_>) -> bool {
        entry.position > self.floor
            && !self
                .erasures
                .hides(entry.topic, entry.sender, Position(entry.position))
    }
}

impl<'a> NewHistory<'a> {
    /// Gives the restored `states` the rules of the restored `control` group, and begins their series in the data directory `dir`.
    pub(crate) fn begin(
        dir: &'a Path,
        split: &'a Split,
        plan: &'a Plan,
        control: &'a ControlState,
        states: &mut [PartitionState],
        index: u64,
    ) -> Result<Self, Error> {
        let rules =
            PartitionCommand::History(HistoryCommand::Rules(control.history().clone())).encode();
        let mut parents = Vec::new();
        for ((id, state), (_, choice)) in (0..).map(PartitionId).zip(states).zip(&plan.groups[1..])
        {
            state.apply(index, &rules);
            let stores = split
                .children(id)
                .map(|child| Store::open(history_dir(dir, child)));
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
                read: BTreeMap::new(),
            });
        }
        Ok(Self {
            parents,
            control,
            index,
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
                let series = self
                    .parents
                    .get_mut(usize::from(piece.partition.0))
                    .into_iter();
                let mut series = series.flat_map(|it| &mut it.series);
                match (
                    series.find(|it| it.wanted.id == piece.series),
                    piece.dropped_ms,
                ) {
                    (Some(series), Some(time_ms)) => {
                        series.note_dropped(Position(piece.upto), time_ms)
                    }
                    (Some(series), None) => {
                        series.fill(piece.span(), |push| backup.for_each_entry(push))?
                    }
                    (None, _) => {}
                }
            }
        }
        copy_directories(&mut self.parents, true)
    }

    /// Closes the remaining holes, and raises the floors in `states` to where the history is complete. Returns the series that lack messages.
    pub(crate) fn finish(
        self,
        states: &mut [PartitionState],
        contents: &mut Contents,
    ) -> Result<BTreeMap<String, BTreeSet<PartitionId>>, Error> {
        let mut gaps: BTreeMap<String, BTreeSet<PartitionId>> = BTreeMap::new();
        for (mut parent, state) in self.parents.into_iter().zip(states) {
            for mut series in parent.series {
                let rule = series.wanted.id;
                // Nothing will read the backlog of a sink that the control group lacks.
                let name = match (
                    SinkProgress::sink_of_series(rule),
                    &series.wanted.spec.filters[..],
                ) {
                    (Some(sink), _) => self
                        .control
                        .sinks()
                        .with_id(sink)
                        .map(|it| format!("the backlog of the sink {}", it.name)),
                    (None, [filter]) if !self.omits_history => {
                        Some(format!("the history of {}", filter.as_str()))
                    }
                    (None, _) => None,
                };
                if let Some(name) = name.filter(|_| series.lacks_messages()) {
                    gaps.entry(name).or_default().insert(parent.id);
                }
                let floor =
                    series.close(&parent.read.remove(&rule).unwrap_or_default(), wall_ms())?;
                contents.add_series(rule, series.messages());
                // This has no effect on a sink, whose floor is its cursor.
                state.apply(
                    self.index,
                    &PartitionCommand::History(HistoryCommand::Floor { rule, floor }).encode(),
                );
            }
        }
        Ok(gaps)
    }
}

impl Parent<'_> {
    fn is_from_backup(&self) -> bool {
        self.choice
            .is_some_and(|it| matches!(it.coverage, Coverage::Backup { .. }))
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
            let store = replica.directory.history(self.id)?;
            for series in &mut self.series {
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
        let logged = replica.logged(state, newest_term);
        let holes = self.series.iter().flat_map(NewSeries::holes);
        let Some(above) = holes
            .filter_map(|it| it.intersect(logged))
            .map(|it| it.above)
            .min()
        else {
            return Ok(());
        };
        replica.for_each_chunk(state, Span { above, ..logged }, |span, entries| {
            self.series.iter_mut().try_for_each(|series| {
                let matching: Vec<_> = entries
                    .iter()
                    .filter(|it| series.wanted.matches(it))
                    .collect();
                series.fill(span, |push| matching.into_iter().try_for_each(push))
            })
        })
    }
}
