//! The changelog warns of each new data format, because a cluster enables it by itself and then cannot roll back.

use std::fs;

use super::tree::{fail_on, root};

#[test]
fn every_release_with_a_new_data_format_warns_that_rollback_ends() {
    let read = |path| fs::read_to_string(root().join(path)).expect(path);
    let formats = read("crates/data/state/src/version/features.rs");
    let changelog = read("CHANGELOG.md");
    fail_on(
        &missing_warnings(&formats, &changelog),
        "the changelog lacks these warnings, each in the section of its release",
    );
}

#[test]
fn a_warning_counts_only_in_the_section_of_its_release() {
    let formats = "/// Release 1.0.0.\nconst A: Self = Self(1);\n\
                   /// Release 2.0.0: b.\nconst B: Self = Self(2);\n\
                   /// Release 2.0.0: c.\nconst C: Self = Self(3);\nconst D: Self = Self(3);";
    let expected = [warning("2.0.0", 3)];
    let wrapped = expected[0].replace(", ", ",\n");
    let right = format!("\n## 2.0.0 (Unreleased)\n{wrapped}\n## 1.0.0\n");
    assert!(missing_warnings(formats, &right).is_empty());
    let misplaced = format!("\n## 2.0.0 (Unreleased)\n## 1.0.0\n{wrapped}");
    assert_eq!(missing_warnings(formats, &misplaced), expected);
    assert_eq!(missing_warnings(formats, "\n## 1.0.0\n"), expected);
}

fn missing_warnings(formats: &str, changelog: &str) -> Vec<String> {
    let sections: Vec<String> = changelog
        .split("\n## ")
        .map(|section| section.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    let releases = newest_formats(formats);
    assert!(releases.len() > 1, "the data formats were not found");
    // No cluster upgrades to the first release.
    let missing = releases[1..].iter().filter_map(|&(release, format)| {
        let (heading, warning) = (format!("{release} "), warning(release, format));
        let warns = |it: &String| it.starts_with(&heading) && it.contains(&warning);
        (!sections.iter().any(warns)).then_some(warning)
    });
    missing.collect()
}

/// Each release that has a constant in `features.rs`, with its newest format.
pub(super) fn newest_formats(source: &str) -> Vec<(&str, u32)> {
    let mut found = Vec::new();
    let mut named = None;
    for line in source.lines().map(str::trim) {
        if let Some(rest) = line.strip_prefix("/// Release ") {
            named = rest.split(' ').next();
        } else if let Some((_, number)) = line.split_once(": Self = Self(") {
            let format = number.trim_end_matches(");").parse().expect(line);
            if named.is_none() && found.last().is_some_and(|&(_, last)| last == format) {
                continue;
            }
            let release = named
                .take()
                .expect("the comment of a format begins with `Release X.Y.Z`")
                .trim_end_matches(['.', ':']);
            found.retain(|&(earlier, _)| earlier != release);
            found.push((release, format));
        }
    }
    found
}

fn warning(release: &str, format: u32) -> String {
    format!(
        "**The cluster switches to data format {format} by itself once every node has run {release} for a day without a restart, \
         or when you run `magpie ctl upgrade`. After that you cannot roll back.**"
    )
}
