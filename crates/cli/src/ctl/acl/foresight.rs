//! Shows which clients would lose access through a change of the ACL rules, before it is made.

use anyhow::bail;
use magpie_admin::api::acl::preview::offline::OfflinePreview;
use magpie_admin::api::acl::preview::{AclPreview, RuleChange};
use magpie_admin::api::target::Targets;
use magpie_admin_client::NodeHttp;
use serde::Serialize;
use serde_json::{Value, json};

use crate::ctl::lockout;
use crate::ctl::preview::{Care, Preview, SHOWN_MAX, clients_table, with_rest};
use crate::ctl::question::{can_be_asked, confirm};
use crate::ctl::table::Table;

/// The preview of a change for the whole cluster.
struct Foresight {
    preview: AclPreview,
    offline: OfflinePreview,
    /// The names of the nodes that did not respond. Their clients are not in the preview.
    silent: Vec<String>,
}

/// The change that adds these rules.
pub(super) fn addition(rules: &[impl Serialize]) -> RuleChange {
    RuleChange {
        add: rules.iter().map(|rule| json!(rule)).collect(),
        remove: Vec::new(),
    }
}

/// The preview of a change as JSON, without a prompt.
///
/// # Errors
/// The node does not answer.
pub(super) fn foresee(node: &NodeHttp, change: &RuleChange) -> anyhow::Result<Value> {
    Ok(Foresight::ask(node, change)?.json())
}

impl Care {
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
                "{lines} lines cannot be imported as they are; nothing was changed. To continue anyway, add --yes"
            );
        }
        confirm(&format!(
            "{lines} lines cannot be imported as they are. Continue?"
        ))
    }

    /// Shows the preview of a change, and returns whether to make it.
    ///
    /// # Errors
    /// If the operator does not want it, or a dry run cannot tell.
    pub(super) fn agrees(
        &self,
        node: &NodeHttp,
        change: &RuleChange,
        json: bool,
    ) -> anyhow::Result<bool> {
        let preview = Foresight::ask(node, change).map(|foresight| {
            let mut preview = Preview {
                text: foresight.text(),
                json: foresight.json(),
                is_harmless: foresight.is_harmless(),
            };
            let names = change
                .add
                .iter()
                .flat_map(|it| [&it["who"], &it["pattern"]]);
            preview.check_names(names.filter_map(Value::as_str));
            preview
        });
        self.confirms(preview, json)
    }
}

impl Foresight {
    /// The node queries the others, whose APIs may not be reachable from here.
    fn ask(node: &NodeHttp, change: &RuleChange) -> anyhow::Result<Self> {
        Self::new(node.preview_rules(&Targets::ALL, change).read()?)
    }

    fn new(mut preview: AclPreview) -> anyhow::Result<Self> {
        let Some((offline, missing)) = preview.away.take().zip(preview.missing.take()) else {
            bail!("the response lacks the preview for all nodes");
        };
        let silent = missing.into_iter().map(|missing| missing.node).collect();
        Ok(Self {
            preview,
            offline,
            silent,
        })
    }

    /// The output of `--json`, which has `silent` where the API has `missing`.
    fn json(&self) -> Value {
        let mut json = json!(self.preview);
        json["away"] = json!(self.offline);
        json["silent"] = json!(self.silent);
        json
    }

    /// Whether it is certain that no client loses access.
    const fn is_harmless(&self) -> bool {
        let is_known = self.silent.is_empty() && self.offline.complete;
        is_known
            && !self.preview.closes
            && !self.preview.opens
            && self.preview.losing + self.offline.losing == 0
    }

    fn text(&self) -> String {
        let mut text = String::new();
        if self.preview.closes {
            text += "There is no rule yet: after this, everything that no rule allows is denied.\n";
        }
        if self.preview.locks_out_anonymous {
            text += lockout::WARNING;
            text += "\n";
        }
        if self.preview.opens {
            text += "No rule is left after this: every client that may connect can publish and subscribe to everything except $events/. While clients must log in, this needs --open.\n";
        }
        text += &match self.preview.losing {
            0 => format!(
                "None of {} connected clients loses its connection, a subscription, or a topic to publish to.\n",
                self.preview.connected
            ),
            losing => format!(
                "{losing} of {} connected clients lose access:\n{}",
                self.preview.connected,
                clients_table(&self.preview.clients, losing)
            ),
        };
        if let stored @ 1.. = self.preview.losing_stored {
            text += &format!(
                "{stored} of them have a persistent session, and lose the subscription's queued messages when they reconnect.\n"
            );
        }
        text += &offline_text(&self.offline);
        if !self.silent.is_empty() {
            text += &format!(
                "The clients on {} were not checked.\n",
                self.silent.join(", ")
            );
        }
        text
    }
}

fn offline_text(offline: &OfflinePreview) -> String {
    let OfflinePreview {
        checked, losing, ..
    } = offline;
    let mut table = Table::new(&["CLIENT", "USER", "SUBSCRIPTION"]);
    for client in offline.clients.iter().take(SHOWN_MAX) {
        let user = client.user.as_deref().unwrap_or("-");
        table.row([&client.id, &user, &client.filter]);
    }
    let mut text = match (checked, losing) {
        (0, _) => String::new(),
        (_, 0) => format!("None of {checked} offline clients loses a subscription.\n"),
        _ => format!(
            "{losing} of {checked} offline clients lose a subscription and its queued messages when they reconnect:\n{}",
            with_rest(&table, *losing)
        ),
    };
    if !offline.complete {
        text += "Not all offline clients were checked.\n";
    }
    text
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_change_is_harmless_only_if_every_node_says_so() {
        let parse = |it| Foresight::new(serde_json::from_value(it).unwrap()).unwrap();
        let harmless = json!({
            "closes": false, "opens": false, "locks_out_anonymous": false, "connected": 3, "losing": 0,
            "losing_stored": 0, "clients": [], "missing": [],
            "away": { "checked": 2, "complete": true, "losing": 0, "clients": [] },
        });
        assert!(parse(harmless.clone()).is_harmless());
        let silent = json!([{ "node": "node3", "error": "does not answer" }]);
        for (field, value, told) in [
            ("/closes", json!(true), "There is no rule yet"),
            ("/losing", json!(1), "1 of 3 connected clients"),
            ("/missing", silent, "The clients on node3 were not checked."),
            ("/away/losing", json!(1), "1 of 2 offline clients"),
            ("/away/complete", json!(false), "Not all offline clients"),
        ] {
            let mut preview = harmless.clone();
            *preview.pointer_mut(field).unwrap() = value;
            let foresight = parse(preview);
            assert!(!foresight.is_harmless(), "{field}");
            assert!(foresight.text().contains(told), "{}", foresight.text());
        }
    }
}
