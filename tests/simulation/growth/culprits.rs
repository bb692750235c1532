//! Names the functions whose work has grown most between two runs of a probe.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::process::Command;

use super::Measured;

/// The blocks to look up. Most of them are those of iterators and collections.
const BLOCKS_MAX: usize = 4000;
const FUNCTIONS_MAX: usize = 12;

pub(super) fn print(small: &Measured, large: &Measured) {
    let counts = large.profile.iter().map(|(address, count)| {
        let before = small.profile.get(address).copied().unwrap_or(0);
        (*address, before, *count)
    });
    let mut grown = Vec::from_iter(counts.filter(|(_, before, after)| after / 2 > *before));
    grown.sort_by_key(|(_, before, after)| Reverse(after - before));
    grown.truncate(BLOCKS_MAX);
    let names = match function_names(grown.iter().map(|it| it.0)) {
        Ok(names) => names,
        Err(error) => return println!("  addr2line cannot name the functions: {error}"),
    };
    let mut seen = HashSet::new();
    let ours = names.iter().zip(grown).filter(|(name, _)| {
        // The methods of topics and ids say nothing about the loop that calls them.
        let name = name.trim_start_matches('<');
        name.starts_with("magpie_") && !name.starts_with("magpie_codec") && seen.insert(name)
    });
    for (name, (_, before, after)) in ours.take(FUNCTIONS_MAX) {
        println!("  {before:9} -> {after:9} {name}");
    }
}

fn function_names(addresses: impl Iterator<Item = usize>) -> std::io::Result<Vec<String>> {
    let output = Command::new("addr2line")
        .args(["--functions", "--demangle", "--exe"])
        .arg(std::env::current_exe()?)
        .args(addresses.map(|it| format!("{it:#x}")))
        .stdin(std::process::Stdio::null())
        .output()?;
    // Each name is followed by a line with its file, which a build without debug information lacks.
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().step_by(2).map(str::to_owned).collect())
}
