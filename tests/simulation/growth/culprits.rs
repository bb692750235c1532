//! Names the functions whose work has grown most between two runs of a probe, and those of its
//! longest poll.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::process::Command;

use anyhow::Context as _;

use super::Measured;

const FUNCTIONS_MAX: usize = 12;

/// The functions of this binary, by their addresses.
pub(super) struct Functions(BTreeMap<usize, String>);

impl Functions {
    pub(super) fn read() -> anyhow::Result<Self> {
        let output = Command::new("nm")
            .args(["--demangle", "--defined-only"])
            .arg(std::env::current_exe()?)
            .output()
            .context("cannot run nm, which is part of binutils")?;
        let text = String::from_utf8_lossy(&output.stdout);
        let symbols = text.lines().filter_map(|line| {
            let (address, rest) = line.split_once(' ')?;
            let (_kind, name) = rest.split_once(' ')?;
            Some((usize::from_str_radix(address, 16).ok()?, name.to_owned()))
        });
        Ok(Self(symbols.collect()))
    }

    /// Prints each function with the counts of its block that has grown most.
    pub(super) fn print_grown(&self, small: &Measured, large: &Measured) {
        let counts = large.profile.iter().filter_map(|(address, after)| {
            let before = small.profile.get(address).copied().unwrap_or(0);
            (after / 2 > before).then_some((self.name(*address)?, before, *after))
        });
        let mut grown = Vec::from_iter(counts);
        grown.sort_by_key(|(_, before, after)| Reverse(after - before));
        let mut seen = HashSet::new();
        grown.retain(|(name, ..)| seen.insert(*name));
        for (name, before, after) in grown.iter().take(FUNCTIONS_MAX) {
            println!("  {before:9} -> {after:9} {name}");
        }
    }

    pub(super) fn print_stack(&self, probe: &Measured) {
        let names = probe.stack.iter().filter_map(|it| self.name(*it));
        for name in names.take(FUNCTIONS_MAX) {
            println!("  the longest poll was in {name}");
        }
    }

    /// The function at an address, if it is ours. Iterators, collections and the methods of topics
    /// say nothing about the loop that calls them.
    fn name(&self, address: usize) -> Option<&str> {
        let (_, name) = self.0.range(..=address).next_back()?;
        let path = name.trim_start_matches('<');
        (path.starts_with("magpie_") && !path.starts_with("magpie_codec")).then_some(name)
    }
}
