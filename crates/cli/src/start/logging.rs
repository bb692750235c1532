//! Writes the log to standard error, as text or JSON.

mod escaped;

use std::io::IsTerminal;

use anyhow::Context as _;
use tracing_subscriber::EnvFilter;

use self::escaped::{EscapedFields, EscapedStderr};
use magpie_node::config::LogFormat;

/// These libraries log many times a second while another node is down or this one stops; the node logs such events once itself. The operator's
/// filter comes after this one and overrides it.
const QUIET: &str = "openraft=error,openraft::core::heartbeat=off,openraft::raft::raft_inner=off,openraft::raft::stream_append=off,h2=error,rskafka=off";

/// Installs the global subscriber.
///
/// # Errors
/// If there is one already, or `level` is not a valid filter.
pub(super) fn install(format: LogFormat, level: &str) -> anyhow::Result<()> {
    let level = super::log_targets::follow_moves(level);
    let filter = EnvFilter::try_new(format!("{QUIET},{level}")).context("log_level")?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        // Otherwise a line that cannot be written, as on a full disk, causes a panic.
        .log_internal_errors(false);
    let installed = match format {
        LogFormat::Text => builder
            .with_ansi(is_coloured())
            .fmt_fields(EscapedFields)
            .try_init(),
        LogFormat::Json => builder
            .with_writer(|| EscapedStderr)
            .json()
            .flatten_event(true)
            .try_init(),
    };
    installed.map_err(|error| anyhow::anyhow!("the log cannot be set up: {error}"))
}

/// Colours are used on a terminal, unless `NO_COLOR` is set. `magpie dev` forces them for its children if it runs on a terminal itself.
fn is_coloured() -> bool {
    let is_set =
        |name| std::env::var_os(name).is_some_and(|value| !value.is_empty() && value != "0");
    !is_set("NO_COLOR") && (is_set("CLICOLOR_FORCE") || std::io::stderr().is_terminal())
}
