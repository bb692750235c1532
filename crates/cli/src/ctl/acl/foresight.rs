//! What a change of the rules would take from clients, said before it is made.

use anyhow::bail;
use clap::Args;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::ctl::lockout;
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
#[derive(Deserialize, Serialize)]
struct Foresight {
    closes: bool,
    opens: bool,
    locks_out_anonymous: bool,
    connected: usize,
    losing: usize,
    clients: Vec<Client>,
    away: Away,
    /// Names of nodes that did not tell: their clients are not among these.
    #[serde(rename(deserialize = "missing"), deserialize_with = "names")]
    silent: Vec<String>,
}

/// Sessions without a connection.
#[derive(Deserialize, Serialize)]
struct Away {
    checked: usize,
    complete: bool,
    losing: usize,
    clients: Vec<AwayClient>,
}

#[derive(Deserialize, Serialize)]
struct AwayClient {
    id: String,
    user: Option<String>,
    filter: String,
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
        Ok(serde_json::from_value(told)?)
    }

    /// Whether no client loses anything, as far as there are clients: those of a silent node may.
    const fn is_harmless(&self) -> bool {
        let is_known = self.silent.is_empty() && self.away.complete;
        is_known && !self.closes && !self.opens && self.losing + self.away.losing == 0
    }

    fn text(&self) -> String {
        let mut text = String::new();
        if self.closes {
            text += "There is no rule yet: after this, what no rule allows is refused.\n";
        }
        if self.locks_out_anonymous {
            text += lockout::WARNING;
            text += "\n";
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
        text += &self.away.text();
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
        with_rest(&table, self.losing)
    }
}

impl Away {
    fn text(&self) -> String {
        let Self {
            checked, losing, ..
        } = self;
        let mut table = Table::new(&["CLIENT", "USER", "SUBSCRIPTION"]);
        for client in self.clients.iter().take(SHOWN_MAX) {
            let user = client.user.as_deref().unwrap_or("-");
            table.row([&client.id, &user, &client.filter]);
        }
        let mut text = match (checked, losing) {
            (0, _) => String::new(),
            (_, 0) => format!("None of {checked} clients that are away loses a subscription.\n"),
            _ => format!(
                "{losing} of {checked} clients that are away lose a subscription when they come back, and the messages that wait for it:\n{}",
                with_rest(&table, *losing)
            ),
        };
        if !self.complete {
            text += "Not all clients that are away were checked.\n";
        }
        text
    }
}

/// A table of the first clients of so many.
fn with_rest(table: &Table, clients: usize) -> String {
    match clients.saturating_sub(SHOWN_MAX) {
        0 => table.to_string(),
        more => format!("{table}and {more} more\n"),
    }
}

fn names<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    let missing = Vec::<Missing>::deserialize(from)?;
    Ok(missing.into_iter().map(|missing| missing.node).collect())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use serde_json::json;

    use super::*;

    #[test]
    fn a_change_is_harmless_only_if_every_node_says_so() {
        let harmless = json!({
            "closes": false, "opens": false, "locks_out_anonymous": false, "connected": 3, "losing": 0, "clients": [], "missing": [],
            "away": { "checked": 2, "complete": true, "losing": 0, "clients": [] },
        });
        assert!(Foresight::deserialize(&harmless).unwrap().is_harmless());
        let silent = json!([{ "node": "node3", "error": "does not answer" }]);
        for (field, value, told) in [
            ("/closes", json!(true), "There is no rule yet"),
            ("/losing", json!(1), "1 of 3 connected clients"),
            ("/missing", silent, "Not known of clients on node3."),
            ("/away/losing", json!(1), "1 of 2 clients that are away"),
            ("/away/complete", json!(false), "Not all clients"),
        ] {
            let mut preview = harmless.clone();
            *preview.pointer_mut(field).unwrap() = value;
            let foresight = Foresight::deserialize(&preview).unwrap();
            assert!(!foresight.is_harmless(), "{field}");
            assert!(foresight.text().contains(told), "{}", foresight.text());
        }
    }
}
