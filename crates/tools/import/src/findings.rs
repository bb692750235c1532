//! Collects the problems and warnings of all passes, in bounded memory.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use crate::Error;

const LISTED_MAX: usize = 100;
const LINE_BITS: u32 = 40;

/// A line of a source. Origins ascend in the order of the input, and are never 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin(pub(crate) u64);

impl Origin {
    pub(crate) const fn first_of(source: usize) -> Self {
        Self((source as u64) << LINE_BITS | 1)
    }

    pub(crate) const fn line(self) -> u64 {
        self.0 % (1 << LINE_BITS)
    }
}

/// One malformed rule leaves all its messages without a rule, so conflicts are listed last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Malformed,
    Conflict,
}

#[derive(Default)]
struct Problems {
    count: u64,
    listed: BTreeSet<(Kind, Origin, String)>,
}

pub(crate) struct Findings {
    sources: Vec<String>,
    problems: Mutex<Problems>,
    /// The number of lines that each warning applies to, and the first of them.
    warnings: Mutex<BTreeMap<&'static str, (u64, Origin)>>,
}

impl Findings {
    pub(crate) fn new(sources: Vec<String>) -> Self {
        Self {
            sources,
            problems: Mutex::default(),
            warnings: Mutex::default(),
        }
    }

    /// Refuses a line that is wrong in itself.
    pub(crate) fn malformed(&self, origin: Origin, cause: String) {
        self.refuse(Kind::Malformed, origin, cause);
    }

    /// Refuses a line that does not fit the others.
    pub(crate) fn conflict(&self, origin: Origin, cause: impl Into<String>) {
        self.refuse(Kind::Conflict, origin, cause.into());
    }

    /// Refuses the later of two lines that define the same thing.
    pub(crate) fn duplicate(&self, one: Origin, other: Origin, what: &str) {
        let first = self.locate(one.min(other));
        self.conflict(one.max(other), format!("duplicate {what}: see {first}"));
    }

    pub(crate) fn warn(&self, origin: Origin, what: &'static str) {
        let mut warnings = self.warnings.lock();
        let (count, first) = warnings.entry(what).or_insert((0, origin));
        *count += 1;
        *first = origin.min(*first);
    }

    pub(crate) fn has_problems(&self) -> bool {
        self.problems.lock().count > 0
    }

    /// Returns the warnings, unless there are problems.
    pub(crate) fn finish(&self) -> Result<Vec<String>, Error> {
        let Problems { count, listed } = std::mem::take(&mut *self.problems.lock());
        if count > 0 {
            let describe = |(_, origin, cause)| format!("{}: {cause}", self.locate(origin));
            let listed = listed.into_iter().map(describe).collect();
            return Err(Error::Invalid { count, listed });
        }
        let warnings = std::mem::take(&mut *self.warnings.lock());
        let describe =
            |(what, (count, first))| format!("{what}: {count}, first at {}", self.locate(first));
        Ok(warnings.into_iter().map(describe).collect())
    }

    fn refuse(&self, kind: Kind, origin: Origin, cause: String) {
        let mut problems = self.problems.lock();
        problems.count += 1;
        problems.listed.insert((kind, origin, cause));
        if problems.listed.len() > LISTED_MAX {
            problems.listed.pop_last();
        }
    }

    fn locate(&self, origin: Origin) -> String {
        let source = &self.sources[(origin.0 >> LINE_BITS) as usize];
        format!("{source}:{}", origin.line())
    }
}
