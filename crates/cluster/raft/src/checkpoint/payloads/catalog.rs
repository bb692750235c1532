//! The catalog in memory: the location of each live record, and the files that are damaged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use magpie_state::Position;
use magpie_storage::Location;

use super::page::{Entry, Page};

/// Readers see it as of the last durable checkpoint.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// A page has the records from its key up to the next key.
    pub(super) pages: BTreeMap<Position, Page>,
    pub(super) damaged: BTreeMap<u32, Damage>,
    /// The damaged files that an operator has declared lost.
    pub(super) given_up: BTreeSet<u32>,
    /// The files for which another error was logged, such as a missing permission.
    pub(super) unreadable: BTreeSet<u32>,
    /// Where the search for more damage continues, if one is running.
    pub(super) verify_from: Option<Position>,
    /// The length of all files.
    pub(super) file_bytes: u64,
}

/// The state of a damaged file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Damage {
    /// A record could not be read.
    Found,
    /// The intact records were moved, so all that remain are damaged.
    Isolated,
}

impl Catalog {
    /// The page whose range has this position.
    pub(super) fn page_of(&self, position: Position) -> Option<(Position, &Page)> {
        let (first, page) = self.pages.range(..=position).next_back()?;
        Some((*first, page))
    }

    pub(super) fn location(&self, position: Position) -> Option<Location> {
        let entries = &self.page_of(position)?.1.entries;
        let found = entries.binary_search_by_key(&position, |it| it.position);
        Some(entries[found.ok()?].location)
    }

    /// The records above a position, ascending; `None` stands for all.
    pub(super) fn after(&self, after: Option<Position>) -> impl Iterator<Item = &Entry> {
        let first = after.and_then(|after| self.page_of(after));
        let from = first.map_or(Bound::Unbounded, |(first, _)| Bound::Included(first));
        let pages = self.pages.range((from, Bound::Unbounded));
        let entries = pages.flat_map(|(_, page)| &page.entries);
        entries.skip_while(move |entry| Some(entry.position) <= after)
    }

    /// The records in a file, by ascending position.
    pub(super) fn in_file(&self, file: u32) -> impl Iterator<Item = &Entry> {
        let pages = self.pages.values();
        let pages = pages.filter(move |page| page.files.contains(&file));
        let entries = pages.flat_map(|page| &page.entries);
        entries.filter(move |entry| entry.location.file == file)
    }

    pub(super) fn one_record_per_file(&self) -> BTreeMap<u32, Position> {
        let mut records = BTreeMap::new();
        for page in self.pages.values() {
            // Most pages are in one file, so few of their entries are visited.
            if !page.files.clone().all(|file| records.contains_key(&file)) {
                records.extend(
                    page.entries
                        .iter()
                        .map(|it| (it.location.file, it.position)),
                );
            }
        }
        records
    }

    pub(super) fn files_with(&self, damage: Damage) -> impl Iterator<Item = u32> {
        let files = self.damaged.iter().filter(move |(_, it)| **it == damage);
        files.map(|(file, _)| *file)
    }
}
