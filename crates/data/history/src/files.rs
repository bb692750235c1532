//! The runs and directories of a series at one moment. It finds the runs of a topic without a visit to each.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::directory::Directory;
use crate::run::{Run, Shared};
use crate::{Error, Span};

/// Up to this many runs are cheaper to ask than their directory.
const ASKED_DIRECTLY_MAX: usize = 2;

#[derive(Clone)]
pub(crate) struct Files {
    /// Ascending and disjoint, as are the directories.
    pub(crate) runs: Vec<Arc<Run>>,
    pub(crate) directories: Vec<Arc<Directory>>,
    pub(crate) shared: Arc<Shared>,
    /// The spans of adjacent intact runs, as of this count of [damages](Shared::damages).
    intact: Vec<Span>,
    has_damage: bool,
    damages: u64,
}

/// Adjacent runs, by their numbers in [`Files::runs`].
pub(crate) struct Section<'a> {
    pub(crate) runs: Range<usize>,
    /// It covers all of them.
    pub(crate) directory: Option<&'a Directory>,
}

impl Files {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self {
            runs: Vec::new(),
            directories: Vec::new(),
            shared: Arc::clone(shared),
            intact: Vec::new(),
            has_damage: false,
            damages: 0,
        }
    }

    /// Changes the lists. Views that were taken before keep theirs.
    pub(crate) fn edit<T>(self: &mut Arc<Self>, change: impl FnOnce(&mut Self) -> T) -> T {
        let files = Arc::make_mut(self);
        // Damage that is found during the change counts as new.
        files.damages = files.shared.damages.load(Ordering::Acquire);
        let result = change(files);
        files.intact = files.find_intact();
        files.has_damage = files.runs.iter().any(|it| it.is_damaged());
        result
    }

    /// Whether one of the runs may be known to be damaged.
    pub(crate) fn may_have_damage(&self) -> bool {
        self.has_damage || self.has_new_damage()
    }

    fn has_new_damage(&self) -> bool {
        self.shared.damages.load(Ordering::Acquire) != self.damages
    }

    /// The spans of adjacent intact runs, ascending.
    pub(crate) fn intact(&self) -> Vec<Span> {
        match self.has_new_damage() {
            true => self.find_intact(),
            false => self.intact.clone(),
        }
    }

    fn find_intact(&self) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        for run in self.runs.iter().filter(|it| !it.is_damaged()) {
            match spans.last_mut() {
                Some(last) if last.upto == run.summary.span.above => {
                    last.upto = run.summary.span.upto
                }
                _ => spans.push(run.summary.span),
            }
        }
        spans
    }

    /// The numbers of the runs that overlap a span.
    pub(crate) fn overlapping(&self, span: Span) -> Range<usize> {
        let start = self
            .runs
            .partition_point(|it| it.summary.span.upto <= span.above);
        start
            ..self
                .runs
                .partition_point(|it| it.summary.span.above < span.upto)
                .max(start)
    }

    pub(crate) fn runs_in(&self, span: Span) -> &[Arc<Run>] {
        &self.runs[self.overlapping(span)]
    }

    pub(crate) fn directories_in(&self, span: Span) -> &[Arc<Directory>] {
        let start = self
            .directories
            .partition_point(|it| it.span().upto <= span.above);
        &self.directories[start
            ..self
                .directories
                .partition_point(|it| it.span().above < span.upto)
                .max(start)]
    }

    /// Whether a run is still part of the series.
    pub(crate) fn has(&self, run: &Arc<Run>) -> bool {
        self.runs_in(run.summary.span)
            .iter()
            .any(|it| Arc::ptr_eq(it, run))
    }

    /// The runs that overlap a span, oldest first, in sections with and without a directory.
    pub(crate) fn sections(&self, span: Span) -> Vec<Section<'_>> {
        let (mut rest, mut sections) = (self.overlapping(span), Vec::new());
        for directory in self
            .directories_in(span)
            .iter()
            .filter(|it| !it.file.is_damaged())
        {
            let (runs, covered) = (&self.runs[rest.clone()], directory.span());
            let start =
                rest.start + runs.partition_point(|it| it.summary.span.above < covered.above);
            let end = rest.start + runs.partition_point(|it| it.summary.span.upto <= covered.upto);
            if end > start + ASKED_DIRECTLY_MAX {
                sections.push(Section {
                    runs: rest.start..start,
                    directory: None,
                });
                sections.push(Section {
                    runs: start..end,
                    directory: Some(directory),
                });
                rest.start = end;
            }
        }
        sections.push(Section {
            runs: rest,
            directory: None,
        });
        sections
    }

    /// The numbers of a section's runs that may have a topic or a [sender](crate::directory::sender_key), ascending. Without a readable
    /// directory, all of them may.
    pub(crate) fn candidates(
        &self,
        section: &Section<'_>,
        key: &[u8],
    ) -> Result<Vec<usize>, Error> {
        match section.directory.map(|it| it.spans_of(key)) {
            Some(Ok(spans)) => {
                let numbers = spans.into_iter().flat_map(|it| self.overlapping(it));
                let mut numbers = Vec::from_iter(numbers.filter(|it| section.runs.contains(it)));
                numbers.dedup();
                Ok(numbers)
            }
            None | Some(Err(Error::Damaged { .. } | Error::Closed)) => {
                Ok(section.runs.clone().collect())
            }
            Some(Err(error)) => Err(error),
        }
    }
}
