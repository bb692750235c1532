//! A type is as small as its subject, however many files its `impl` blocks are spread over.
//!
//! The source is read as text, and must be formatted by rustfmt. Types that have the same name in
//! one crate are counted together.

use std::collections::BTreeMap;

use super::source::is_test;
use super::tree::{fail_on, sources};

const METHODS_MAX: usize = 90;

#[test]
fn no_type_has_too_many_methods() {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for file in sources().filter(|file| !is_test(file)) {
        let (krate, _) = file.path.split_once("/src/").expect("a source file");
        for (name, count) in inherent_impls(&file.text) {
            *counts.entry(format!("{krate}: {name}")).or_default() += count;
        }
    }
    assert!(counts["crates/data/state: PartitionState"] > 0);
    let found: Vec<String> = counts
        .iter()
        .filter(|(_, count)| **count > METHODS_MAX)
        .map(|(name, count)| format!("{name} has {count} methods"))
        .collect();
    fail_on(&found, "give each subject its own state and methods");
}

#[test]
fn only_inherent_methods_are_counted() {
    let text = "
impl<F: Fn() -> Vec<u8>> super::Reader<F>
where
    F: Send,
{
    /// A fn in a comment.
    pub(in crate::log) const fn first() {
        fn nested() {}
    }
    async fn second(&self) {}
}
impl Drop for Writer {
    fn drop(&mut self) {}
}
impl Writer {
    fn third() {}
}
trait Flush {
    fn flush();
}";
    let expected = [("Reader".to_owned(), 2), ("Writer".to_owned(), 1)];
    assert_eq!(Vec::from_iter(inherent_impls(text)), expected);
}

/// The type and the number of functions of each top-level `impl` block without a trait.
fn inherent_impls(text: &str) -> impl Iterator<Item = (String, usize)> {
    text.split("\nimpl").skip(1).filter_map(|block| {
        let (header, rest) = block.split_once('{')?;
        let (body, _) = rest.split_once("\n}")?;
        let items = body.lines().filter_map(|line| line.strip_prefix("    "));
        let functions = items.filter(|it| !it.starts_with([' ', '/']) && it.contains("fn "));
        Some((inherent_type(header)?, functions.count()))
    })
}

/// The name of the type in the header of an `impl` block; `None` if it implements a trait.
fn inherent_type(header: &str) -> Option<String> {
    let mut header = header.replace("->", "");
    while let Some(start) = header.rfind('<') {
        let end = start + header[start..].find('>')?;
        header.replace_range(start..=end, "");
    }
    let mut words = header.split_whitespace();
    let name = words.next()?.rsplit("::").next()?;
    (words.next() != Some("for")).then(|| name.to_owned())
}
