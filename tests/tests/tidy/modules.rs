//! Imports point one way inside a crate, too.
//!
//! The graph has a node for each top-level module, and an edge for each `crate::` or `super::` path in code that is not a test. A name that
//! the crate's root re-exports counts for the module that defines it. The source is read as text, and must be formatted by rustfmt.
//!
//! The messenger's folder spans the layers of its crate. A module `chats::x` therefore counts for
//! the top-level module `x`, if there is one.

use std::collections::{BTreeMap, BTreeSet};

use super::arrows::CLUSTER;
use super::tree::{File, fail_on, short_path, sources};

/// The most top-level modules that one cycle may have in any other crate.
const CYCLE_MAX: usize = 5;

/// Each top-level module of a crate, and those that it imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

#[test]
fn the_crates_above_partitions_have_no_import_cycle() {
    let (crates, mut found) = (crates(), Vec::new());
    assert!(
        graph(&crates["control"])["health"].contains("group"),
        "the imports were not found"
    );
    // In `partitions`, the handle starts the streams and the read indexes, which use it.
    for krate in &CLUSTER[1..] {
        let graph = graph(&crates[*krate]);
        found.extend(
            cycles(&graph)
                .iter()
                .map(|cycle| format!("{krate}: {}", describe(&graph, cycle))),
        );
    }
    fail_on(&found, "see the order of the modules in the crate's lib.rs");
}

#[test]
fn no_crate_has_a_large_import_cycle() {
    let mut found = Vec::new();
    for (krate, files) in crates() {
        // MQTT's packet types and the enum of all packets name each other.
        if krate == "codec" {
            continue;
        }
        let graph = graph(&files);
        let large = cycles(&graph)
            .into_iter()
            .filter(|cycle| cycle.len() > CYCLE_MAX);
        found.extend(large.map(|cycle| format!("{krate}: {}", describe(&graph, &cycle))));
    }
    fail_on(
        &found,
        "move what these modules share into a module below them",
    );
}

#[test]
fn imports_are_found_in_every_spelling() {
    let files = [
        (
            "lib.rs",
            "mod a;\nmod b;\n#[cfg(test)]\nmod fake;\npub mod c;\nmod d;\n\npub use b::{inner::Old as Bee, Wasp};\npub use d::*;",
        ),
        (
            "a.rs",
            "use crate::{\n    Bee,\n    c::{self, deep::{d, X}},\n};\n// crate::d::Y\nconst S: &str = \"crate::d\";",
        ),
        (
            "b/inner.rs",
            "use super::d;\n#[cfg(test)]\nfn f() {\n    crate::c::f();\n}\nfn g() {\n    super::super::a::g();\n}",
        ),
        ("b/tests.rs", "use crate::d::Y;"),
        ("c/mod.rs", "use super::FromGlob;"),
        ("c/chats/b.rs", "use crate::a::chats::c::Y;"),
    ];
    let files = files.map(|(path, text)| File {
        path: path.to_owned(),
        text: text.to_owned(),
    });
    let graph = graph(&files);
    let all = graph.keys().cloned().collect();
    assert_eq!(describe(&graph, &all), "a -> b c; b -> a c; c -> d; d -> ");
    assert_eq!(
        cycles(&graph),
        BTreeSet::from([BTreeSet::from(["a", "b"].map(String::from))])
    );
}

/// The source files of each crate, with paths from its `src`.
fn crates() -> BTreeMap<String, Vec<File>> {
    let mut crates: BTreeMap<String, Vec<File>> = BTreeMap::new();
    for File { path, text } in sources() {
        let path = short_path(&path);
        let (krate, path) = path.split_once('/').expect("a source file");
        let path = path.to_owned();
        crates
            .entry(krate.to_owned())
            .or_default()
            .push(File { path, text });
    }
    crates
}

fn graph(files: &[File]) -> Graph {
    let is_root = |file: &&File| ["lib.rs", "main.rs"].contains(&file.path.as_str());
    let root: Vec<&str> = files.iter().filter(is_root).flat_map(tokens).collect();
    let after = |keyword| {
        let root = &root;
        (1..root.len())
            .filter(move |at| root[at - 1] == keyword)
            .map(|at| &root[at..])
    };
    let mut graph: Graph = after("mod")
        .map(|rest| (rest[0].to_owned(), BTreeSet::new()))
        .collect();
    // For each name at the root, where it comes from. `*` stands for the names of glob imports.
    let mut origins: Vec<(&str, &str)> = after("mod").map(|rest| (rest[0], rest[0])).collect();
    for path in after("use").flat_map(paths) {
        let prefix = usize::from(matches!(path.first(), Some(&("crate" | "self"))));
        let module = root_name(&path[prefix..], &graph);
        origins.extend(path.last().copied().zip(module));
    }
    for file in files {
        let path = file.path.trim_end_matches(".rs").trim_end_matches("/mod");
        let here: Vec<&str> = path.split('/').collect();
        let importer = root_name(&here, &graph).expect("a file has a name");
        if !graph.contains_key(importer) || here.contains(&"tests") {
            continue;
        }
        for name in root_names(&tokens(file), here.len(), &graph) {
            let is_listed = origins.iter().any(|(known, _)| *known == name);
            let name = if is_listed { name } else { "*" };
            for (_, module) in origins.iter().filter(|(known, _)| *known == name) {
                if *module != importer && graph.contains_key(*module) {
                    graph
                        .entry(importer.to_owned())
                        .or_default()
                        .insert((*module).to_owned());
                }
            }
        }
    }
    graph
}

/// The names of the crate's root that a module uses, which is `depth` levels below the root.
fn root_names<'a>(tokens: &[&'a str], depth: usize, graph: &Graph) -> Vec<&'a str> {
    let starts = (0..tokens.len()).filter(|at| {
        ["crate", "super"].contains(&tokens[*at]) && !tokens[..*at].ends_with(&[":", ":"])
    });
    let name = |path: Vec<&'a str>| {
        let supers = path
            .iter()
            .take_while(|segment| **segment == "super")
            .count();
        match path[0] {
            "crate" => root_name(&path[1..], graph),
            _ => root_name(&path[supers..], graph).filter(|_| supers == depth),
        }
    };
    starts
        .flat_map(|at| paths(&tokens[at..]))
        .filter_map(name)
        .collect()
}

/// The name at the crate's root for which a path from that root counts.
fn root_name<'a>(path: &[&'a str], graph: &Graph) -> Option<&'a str> {
    let mut pairs = path.windows(2);
    match pairs.find(|pair| pair[0] == "chats" && graph.contains_key(pair[1])) {
        Some(pair) => Some(pair[1]),
        None => path.first().copied(),
    }
}

/// The paths of the use tree that `tokens` begin with. An alias becomes the last segment.
pub(super) fn paths<'a>(tokens: &[&'a str]) -> Vec<Vec<&'a str>> {
    let (mut paths, mut path, mut open) = (Vec::new(), Vec::new(), Vec::new());
    let mut previous = ":";
    for token in tokens {
        match (previous, *token) {
            (_, ":" | "as") => {}
            (":", "{") => open.push(path.len()),
            (_, "," | "}") if !open.is_empty() => {
                let prefix = open[open.len() - 1];
                if path.len() > prefix && previous != "}" {
                    paths.push(path.clone());
                }
                path.truncate(prefix);
                if *token == "}" {
                    open.pop();
                    if open.is_empty() {
                        return paths;
                    }
                }
            }
            (":" | "as" | "{" | ",", segment) => path.push(segment),
            _ => break,
        }
        previous = token;
    }
    paths.push(path);
    paths
}

/// The words and punctuation of a file, without comments, one-line strings, and items that only tests see.
pub(super) fn tokens(file: &File) -> Vec<&str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    let mut lines = file.text.lines();
    while let Some(line) = lines.next() {
        if let Some(indent) = line.strip_suffix("#[cfg(test)]") {
            let is_last = |line: &&str| {
                let rest = line.strip_prefix(indent).unwrap_or_default();
                !rest.starts_with([' ', '/']) && rest.ends_with([';', '}', ','])
            };
            lines.find(is_last);
            continue;
        }
        let code = line.split_once("//").map_or(line, |(code, _)| code);
        for mut rest in code.split('"').step_by(2).map(str::trim) {
            while let Some(first) = rest.chars().next() {
                let word = rest.find(|c| !is_word(c)).unwrap_or(rest.len());
                let (token, after) = rest.split_at(word.max(first.len_utf8()));
                tokens.push(token);
                rest = after.trim_start();
            }
        }
    }
    tokens
}

/// The largest sets of modules that all import each other, directly or not.
fn cycles(graph: &Graph) -> BTreeSet<BTreeSet<String>> {
    let mut reach = graph.clone();
    for via in graph.keys() {
        let onward = reach[via].clone();
        for reached in reach.values_mut().filter(|reached| reached.contains(via)) {
            reached.extend(onward.iter().cloned());
        }
    }
    let cycle_of = |module: &String| -> BTreeSet<String> {
        let mutual = reach[module]
            .iter()
            .filter(|other| reach[*other].contains(module));
        mutual.cloned().collect()
    };
    graph
        .keys()
        .map(cycle_of)
        .filter(|cycle| !cycle.is_empty())
        .collect()
}

/// The imports among `modules`.
fn describe(graph: &Graph, modules: &BTreeSet<String>) -> String {
    let imports = modules.iter().map(|module| {
        let imported: Vec<&str> = graph[module]
            .intersection(modules)
            .map(String::as_str)
            .collect();
        format!("{module} -> {}", imported.join(" "))
    });
    imports.collect::<Vec<_>>().join("; ")
}
