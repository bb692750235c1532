//! Reads `exemptions.txt`, the list of the costs that may grow.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, ensure};

/// Each is a measure, a colon and the name of a probe.
pub(super) struct Exemptions(BTreeSet<String>);

impl Exemptions {
    pub(super) fn read() -> anyhow::Result<Self> {
        let package = std::env::var("CARGO_MANIFEST_DIR").context("cargo runs the tests")?;
        let text = std::fs::read_to_string(Path::new(&package).join("growth/exemptions.txt"))?;
        let mut all = BTreeSet::new();
        for paragraph in text.split("\n\n") {
            ensure!(
                paragraph.starts_with('#'),
                "an exemption has no reason: {paragraph}"
            );
            let costs = paragraph.lines().filter(|it| !it.starts_with('#'));
            all.extend(costs.map(str::to_owned));
        }
        Ok(Self(all))
    }

    /// Whether this cost may grow.
    pub(super) fn take(&mut self, measure: &str, probe: &str) -> bool {
        self.0.remove(&format!("{measure}: {probe}"))
    }

    pub(super) fn check_all_are_taken(&self) -> anyhow::Result<()> {
        ensure!(
            self.0.is_empty(),
            "these exemptions name no probe: {:?}",
            self.0
        );
        Ok(())
    }
}
