//! Shows the effect of a change before it is made, and asks for confirmation on a terminal. Scripts are never asked.

use clap::Args;
use magpie_admin::api::acl::preview::AffectedClient;
use magpie_admin::api::disconnects::DisconnectPreview;
use serde_json::{Value, json};

use super::question::{can_be_asked, confirm};
use super::table::Table;
use super::unseen;

/// Clients that are shown; `--dry-run --json` has more.
pub(super) const SHOWN_MAX: usize = 20;

/// The flags for previewing and confirming a change.
#[derive(Args, Debug)]
pub(super) struct Care {
    /// Change nothing; show what the change would do
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(super) yes: bool,
}

/// The effect of a change.
pub(super) struct Preview {
    pub(super) text: String,
    pub(super) json: Value,
    /// Whether the change is made without showing its effect.
    pub(super) is_harmless: bool,
}

impl Preview {
    /// Puts a remark before the effect, and makes the command ask.
    pub(super) fn warn(&mut self, remark: &str) {
        self.text = format!("{remark}.\n{}", self.text);
        self.is_harmless = false;
    }

    /// Warns of the names that are not what they look like.
    pub(super) fn check_names<'a>(&mut self, names: impl IntoIterator<Item = &'a str>) {
        for warning in names
            .into_iter()
            .filter_map(unseen::warning)
            .take(SHOWN_MAX)
        {
            self.warn(&format!("Warning: {warning}"));
        }
    }
}

impl Care {
    /// Shows the preview of a change, and returns whether to make it.
    ///
    /// # Errors
    /// The operator declines, or a dry run has no preview.
    pub(super) fn confirms(
        &self,
        preview: anyhow::Result<Preview>,
        json: bool,
    ) -> anyhow::Result<bool> {
        let is_asked = !self.yes && can_be_asked();
        let preview = match preview {
            Ok(preview) => preview,
            Err(error) if self.dry_run => return Err(error),
            // The change may succeed although its preview has failed.
            Err(error) if is_asked => {
                eprintln!("The effect cannot be shown: {error:#}");
                return confirm("Try the change anyway?").map(|()| true);
            }
            // If the change is invalid, making it reports that.
            Err(_) => return Ok(true),
        };
        if self.dry_run {
            match json {
                true => println!("{:#}", preview.json),
                false => print!("{}", preview.text),
            }
            return Ok(false);
        }
        // A program that reads both streams as one gets JSON.
        if preview.is_harmless || (json && !is_asked) {
            return Ok(true);
        }
        eprint!("{}", preview.text);
        if is_asked {
            confirm("Continue?")?;
        }
        Ok(true)
    }
}

impl From<DisconnectPreview> for Preview {
    fn from(preview: DisconnectPreview) -> Self {
        let connected = preview.connected;
        let mut text = match preview.losing {
            0 => format!("None of {connected} connected clients is disconnected.\n"),
            losing => format!(
                "{losing} of {connected} connected clients are disconnected:\n{}",
                clients_table(&preview.clients, losing)
            ),
        };
        if preview.admits_anonymous {
            text += "No user is left after this: clients without credentials can connect on loopback again.\n";
        }
        for listener in &preview.proxied_listeners {
            text += &format!(
                "Warning: the ban does not apply on the listener {listener}, which takes certificate names from a proxy and sees no keys. Revoke the certificate at the proxy too.\n"
            );
        }
        for missing in &preview.missing {
            text += &format!(
                "The clients on {} were not checked: it {}.\n",
                missing.node, missing.error
            );
        }
        Self {
            text,
            is_harmless: preview.losing == 0
                && preview.missing.is_empty()
                && preview.proxied_listeners.is_empty(),
            json: json!(preview),
        }
    }
}

/// A table of the first of `losing` clients, and what each loses.
pub(super) fn clients_table(clients: &[AffectedClient], losing: usize) -> String {
    let mut table = Table::new(&["CLIENT", "USER", "NODE", "LOSES"]);
    for client in clients.iter().take(SHOWN_MAX) {
        let loses = match (client.loses.as_str(), &client.filter) {
            ("connection", _) => String::from("its connection"),
            ("publishing", Some(filter)) => {
                format!("the permission to publish to some or all of {filter}")
            }
            (_, Some(filter)) => format!("its connection, for its subscription to {filter}"),
            _ => String::from("all that it publishes"),
        };
        let user = client.user.as_deref().unwrap_or("-");
        let node = client.node.as_deref().unwrap_or("-");
        table.row([&client.id, &user, &node, &loses]);
    }
    with_rest(&table, losing)
}

/// A table of the first clients of so many.
pub(super) fn with_rest(table: &Table, clients: usize) -> String {
    match clients.saturating_sub(SHOWN_MAX) {
        0 => table.to_string(),
        more => format!("{table}and {more} more\n"),
    }
}
