//! What a change of the rules would take from clients, said before it is made.

use anyhow::bail;
use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::ctl::paged::Missing;
use crate::ctl::question::{can_be_asked, confirm};
use crate::ctl::table::Table;
use crate::node_http::{Method, NodeHttp};

/// Clients that are shown; `--dry-run --json` has more.
const SHOWN_MAX: usize = 20;

/// How much an operator wants to know before.
#[derive(Args, Debug)]
pub(super) struct Care {
    /// Change nothing; say which clients would lose something
    #[arg(long)]
    dry_run: bool,
    /// Do not ask, even if clients lose something
    #[arg(long)]
    yes: bool,
}

/// What the nodes foresee.
#[derive(Serialize)]
struct Foresight {
    closes: bool,
    opens: bool,
    connected: usize,
    losing: usize,
    clients: Vec<Client>,
    /// Names of nodes that did not tell: their clients are not among these.
    silent: Vec<String>,
}

/// As a node tells it.
#[derive(Deserialize)]
struct Preview {
    closes: bool,
    opens: bool,
    connected: usize,
    losing: usize,
    clients: Vec<Client>,
    missing: Vec<Missing>,
}

#[derive(Deserialize, Serialize)]
struct Client {
    /// Where it is connected.
    node: String,
    id: String,
    user: Option<String>,
    loses: String,
    filter: Option<String>,
}

/// The same without a question, as JSON.
///
/// # Errors
/// The node does not answer.
pub(super) fn foresee(node: &NodeHttp, change: &Value) -> anyhow::Result<Value> {
    Ok(serde_json::to_value(Foresight::ask(node, change)?)?)
}

impl Care {
    pub(super) const fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    /// Whether rules may be imported although so many lines are left out, or mean something else here. A script has to say `--yes`.
    ///
    /// # Errors
    /// The operator does not want it.
    pub(super) fn agrees_to_differences(&self, lines: usize) -> anyhow::Result<()> {
        if lines == 0 || self.dry_run || self.yes {
            return Ok(());
        }
        if !can_be_asked() {
            bail!(
                "{lines} lines cannot be taken as they are; nothing was changed. To go on all the same, add --yes"
            );
        }
        confirm(&format!(
            "{lines} lines cannot be taken as they are. Go on?"
        ))
    }

    /// Says what the change would take from clients. Whether it is to be made.
    ///
    /// # Errors
    /// If the operator does not want it, or a dry run cannot tell.
    pub(super) fn agrees(
        &self,
        node: &NodeHttp,
        change: &Value,
        json: bool,
    ) -> anyhow::Result<bool> {
        let foresight = match Foresight::ask(node, change) {
            Ok(foresight) => foresight,
            Err(error) if self.dry_run => return Err(error),
            // A node of an older release; or what is wrong with the change is said when it is made.
            Err(_) => return Ok(true),
        };
        if self.dry_run {
            match json {
                true => println!("{:#}", serde_json::to_value(&foresight)?),
                false => print!("{}", foresight.text()),
            }
            return Ok(false);
        }
        let is_asked = !self.yes && can_be_asked();
        // A program that reads both streams as one gets JSON.
        if foresight.is_harmless() || (json && !is_asked) {
            return Ok(true);
        }
        eprint!("{}", foresight.text());
        if is_asked {
            confirm("Go on?")?;
        }
        Ok(true)
    }
}

impl Foresight {
    /// The node asks the others: they may be on machines where only they reach their API.
    fn ask(node: &NodeHttp, change: &Value) -> anyhow::Result<Self> {
        let told = node.send(Method::Post, "/acl/preview?nodes=all", change)?;
        Ok(Self::from(serde_json::from_value::<Preview>(told)?))
    }

    /// Whether no client loses anything, as far as there are clients: those of a silent node may.
    const fn is_harmless(&self) -> bool {
        !self.closes && !self.opens && self.losing == 0 && self.silent.is_empty()
    }

    fn text(&self) -> String {
        let mut text = String::new();
        if self.closes {
            text += "There is no rule yet: after this, what no rule allows is refused.\n";
        }
        if self.opens {
            text += "No rule is left after this: every client that may connect can publish and subscribe to everything.\n";
        }
        text += &match self.losing {
            0 => format!(
                "None of {} connected clients loses its connection, or every right to publish.\n",
                self.connected
            ),
            losing => format!(
                "{losing} of {} connected clients lose something:\n{}",
                self.connected,
                self.table()
            ),
        };
        if !self.silent.is_empty() {
            text += &format!("Not known of clients on {}.\n", self.silent.join(", "));
        }
        text
    }

    fn table(&self) -> String {
        let mut table = Table::new(&["CLIENT", "USER", "NODE", "LOSES"]);
        for client in self.clients.iter().take(SHOWN_MAX) {
            let loses = match (client.loses.as_str(), &client.filter) {
                ("connection", _) => String::from("its connection"),
                (_, Some(filter)) => {
                    format!("its connection, for its subscription to {filter}")
                }
                _ => String::from("all that it publishes"),
            };
            let user = client.user.as_deref().unwrap_or("-");
            table.row([&client.id, &user, &client.node, &loses]);
        }
        match self.losing.saturating_sub(SHOWN_MAX) {
            0 => table.to_string(),
            more => format!("{table}and {more} more\n"),
        }
    }
}

impl From<Preview> for Foresight {
    fn from(preview: Preview) -> Self {
        let missing = preview.missing.into_iter();
        Self {
            closes: preview.closes,
            opens: preview.opens,
            connected: preview.connected,
            losing: preview.losing,
            clients: preview.clients,
            silent: missing.map(|missing| missing.node).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use serde_json::json;

    use super::*;

    #[test]
    fn a_change_is_harmless_only_if_every_node_says_so() {
        let foresight = |closes: bool, losing: usize, missing: Value| {
            let told = json!({ "closes": closes, "opens": false, "connected": 3, "losing": losing, "clients": [], "missing": missing });
            Foresight::from(serde_json::from_value::<Preview>(told).unwrap())
        };
        let silent = json!([{ "node": "node3", "error": "does not answer" }]);
        assert!(foresight(false, 0, json!([])).is_harmless());
        assert!(!foresight(true, 0, json!([])).is_harmless());
        assert!(!foresight(false, 1, json!([])).is_harmless());
        let unknown = foresight(false, 0, silent);
        assert!(!unknown.is_harmless());
        assert!(unknown.text().contains("Not known of clients on node3."));
    }
}
