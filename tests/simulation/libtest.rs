//! The arguments that `cargo test` passes to every test binary, and the summary that it expects.

use std::num::NonZeroUsize;
use std::process::ExitCode;

#[derive(clap::Parser)]
#[command(next_help_heading = "Options of cargo test")]
pub(crate) struct Options {
    /// Run only the tests whose names contain one of these
    pub(crate) filters: Vec<String>,
    /// Leave out the tests whose names contain this
    #[arg(long, value_name = "FILTER")]
    skip: Vec<String>,
    /// Filters must match whole names
    #[arg(long)]
    exact: bool,
    /// List the tests instead of running them
    #[arg(long)]
    pub(crate) list: bool,
    /// Run only ignored tests
    #[arg(long, conflicts_with = "include_ignored")]
    ignored: bool,
    /// How many tests run at once, at most one per core
    #[arg(long, env = "RUST_TEST_THREADS")]
    pub(crate) test_threads: Option<NonZeroUsize>,
    /// Print no line for a test that passes
    #[arg(short, long)]
    quiet: bool,
    /// `terse` is the same as --quiet
    #[arg(long, value_parser = ["pretty", "terse"])]
    format: Option<String>,
    /// Run only benchmarks, of which there are none, unless --test is given too
    #[arg(long, hide = true)]
    bench: bool,
    #[arg(long, hide = true)]
    test: bool,
    // The rest has no effect: output is never captured or coloured, and no test is optional.
    #[arg(long, hide = true)]
    include_ignored: bool,
    #[arg(long, hide = true)]
    exclude_should_panic: bool,
    #[arg(long, alias = "nocapture", hide = true)]
    no_capture: bool,
    #[arg(long, hide = true)]
    show_output: bool,
    #[arg(long, value_parser = ["auto", "always", "never"], hide = true)]
    color: Option<String>,
}

impl Options {
    /// Whether the test with this [full name](full_name) is selected.
    pub(crate) fn selects(&self, name: &str) -> bool {
        let matches = |filter: &String| {
            if self.exact {
                name == filter
            } else {
                name.contains(filter)
            }
        };
        !self.ignored
            && (self.test || !self.bench)
            && (self.filters.is_empty() || self.filters.iter().any(matches))
            && !self.skip.iter().any(matches)
    }

    pub(crate) fn is_terse(&self) -> bool {
        self.quiet || self.format.as_deref() == Some("terse")
    }
}

/// The common prefix lets one filter select or skip the whole simulation.
pub(crate) fn full_name(name: &str) -> String {
    format!("simulation::{name}")
}

#[derive(Default)]
pub(crate) struct Summary {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    pub(crate) ignored: u64,
    pub(crate) filtered_out: u64,
}

impl Summary {
    pub(crate) fn report(&self) -> ExitCode {
        let result = if self.failed == 0 { "ok" } else { "FAILED" };
        println!(
            "test result: {result}. {} passed; {} failed; {} ignored; 0 measured; {} filtered out",
            self.passed, self.failed, self.ignored, self.filtered_out
        );
        ExitCode::from(u8::from(self.failed > 0))
    }
}
