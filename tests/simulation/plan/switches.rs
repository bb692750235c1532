//! One combination of the switches that an operator or a backend sets while the cluster runs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Switches {
    /// Cluster-wide settings.
    pub(crate) settings: BTreeMap<String, bool>,
    /// The options of the history rule, as the API takes them; `None` if there is no rule.
    pub(crate) rule: Option<Value>,
    /// The options of the memberships, likewise.
    pub(crate) membership: Value,
}

impl Switches {
    pub(crate) fn is_on(&self, setting: &str) -> bool {
        self.settings[setting]
    }

    pub(crate) fn has_chats(&self) -> bool {
        self.is_on("cluster.chats") || self.has_option("chats")
    }

    /// Whether an option of the rule is on, because it is named or because the flag `chats` implies it.
    pub(crate) fn has_option(&self, name: &str) -> bool {
        const OF_CHATS: [&str; 4] = [
            "edit_within_s",
            "announce_erasures",
            "only_stored",
            "user_bytes_per_day",
        ];
        let Some(rule) = &self.rule else {
            return false;
        };
        match &rule[name] {
            Value::Null => OF_CHATS.contains(&name) && rule["chats"] == true,
            value => *value != false && *value != 0,
        }
    }

    pub(crate) fn reads_history(&self) -> bool {
        self.membership["history"] != "none"
    }
}
