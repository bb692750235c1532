//! Asks the operator to confirm a change.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use anyhow::bail;
use magpie_admin::api::confirmation::Confirmation;
use magpie_admin_client::Unconfirmed;
use magpie_audit::escape;

/// Whether an operator is at a terminal.
pub(crate) fn can_be_asked() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks the operator to accept a risk.
///
/// # Errors
/// If the answer is not yes, or there is no terminal.
pub(crate) fn accept_risk(risk: &str) -> anyhow::Result<()> {
    if !can_be_asked() {
        bail!("{risk}. Nothing was changed: confirm it with --yes");
    }
    confirm(&format!("Warning: {risk}. Continue?"))
}

/// Sends a request, and sends it again if the node names a risk that the operator accepts.
///
/// # Errors
/// Those of the request, and of [`accept_risk`].
pub(crate) fn confirming<T>(
    yes: bool,
    send: impl Fn(&Confirmation) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    send(&Confirmation { confirm: yes }).or_else(|error| {
        accept_risk(&escape(&error.downcast::<Unconfirmed>()?.risk))?;
        send(&Confirmation { confirm: true })
    })
}

/// Asks on standard error, so that standard output stays what `--json` says.
///
/// # Errors
/// If the answer is not yes, or the terminal is gone.
pub(crate) fn confirm(question: &str) -> anyhow::Result<()> {
    let mut terminal = io::stderr();
    write!(terminal, "{question} [y/N] ")?;
    terminal.flush()?;
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    match line.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => bail!("nothing was changed"),
    }
}
