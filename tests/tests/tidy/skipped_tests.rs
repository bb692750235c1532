//! A library without tests or doctests disables that pass in its manifest, which saves a build.
//! Cargo would then silently skip the first one that is added, so the two must agree.

use super::tree::{fail_on, files};

#[test]
fn a_library_runs_doctests_if_and_only_if_it_has_any() {
    check_manifests("doctest", has_doctest);
}

#[test]
fn a_library_runs_unit_tests_if_and_only_if_it_has_any() {
    check_manifests("test", |source| {
        source.contains("#[test]") || source.contains("#[tokio::test")
    });
}

#[test]
fn doctests_are_found_in_every_spelling() {
    for (source, expected) in [
        ("    /// ```\n    /// f();\n    /// ```", true),
        ("//! ~~~no_run\n//! f();\n//! ~~~", true),
        ("/// ```text\n/// ```\n/// ```compile_fail\n/// ```", true),
        ("/// Example:\n///\n///     f();", true),
        ("/** ```\nf();\n``` */", true),
        ("#![doc = include_str!(\"../README.md\")]", true),
        ("//! ```text\n//!\n//!     a -> b\n//! ```", false),
        ("/// 10. An item that\n///     continues.", false),
        ("// ```\n// f();\n// ```", false),
    ] {
        assert_eq!(has_doctest(source), expected, "{source}");
    }
}

fn check_manifests(key: &str, has_test: fn(&str) -> bool) {
    let files = files();
    let libraries = files
        .iter()
        .filter_map(|it| it.path.strip_suffix("src/lib.rs"));
    let mut found = Vec::new();
    for library in libraries {
        let path = format!("{library}Cargo.toml");
        let manifest = files.iter().find(|it| it.path == path).expect(&path);
        let manifest: toml::Table = manifest.text.parse().expect(&path);
        let setting = manifest.get("lib").and_then(|it| it.get(key)?.as_bool());
        let sources = format!("{library}src/");
        let with_test = files.iter().find(|it| {
            it.path.starts_with(&sources) && it.path.ends_with(".rs") && has_test(&it.text)
        });
        match (setting.unwrap_or(true), with_test) {
            (false, Some(file)) => found.push(format!("{path}: remove it, for {}", file.path)),
            (true, None) => found.push(format!("{path}: add it")),
            _ => {}
        }
    }
    let rule = format!("`[lib]` has `{key} = false` exactly if the library has no {key}");
    fail_on(&found, &rule);
}

/// Counts every code block that is not marked `text`, and documentation that it cannot inspect.
fn has_doctest(source: &str) -> bool {
    let mut is_in_text = false;
    let mut begins_paragraph = true;
    for line in source.lines().map(str::trim) {
        let opaque = ["/**", "/*!", "#[doc =", "#![doc ="];
        if opaque.iter().any(|it| line.starts_with(it)) {
            return true;
        }
        let doc = ["///", "//!"].iter().find_map(|it| line.strip_prefix(it));
        let doc = doc.unwrap_or_default();
        let is_fence = doc.contains("```") || doc.contains("~~~");
        if is_in_text {
            is_in_text = !is_fence;
        } else if doc.trim() == "```text" {
            is_in_text = true;
        } else if is_fence || (begins_paragraph && doc.starts_with("     ")) {
            return true;
        }
        begins_paragraph = doc.is_empty();
    }
    false
}
