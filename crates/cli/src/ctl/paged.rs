//! Lists that the API gives in pages.

use anyhow::Context as _;
use magpie_admin::api::MissingNode;
use magpie_admin_client::{NodeHttp, segment};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::table::Table;

const OTHER_VERSION: &str = "the node sent a response of an incompatible version";

/// Rows of a list, read page by page.
pub(super) struct Paged<T> {
    /// The field of the response that holds the rows.
    name: &'static str,
    rows: Vec<T>,
    /// There are more, after this one.
    next: Option<String>,
    /// Nodes whose part is not there, of lists that all nodes are asked for.
    missing: Option<Vec<MissingNode>>,
}

/// Warns on standard error, so that standard output has only the result.
pub(super) fn warn_missing(missing: &MissingNode) {
    eprintln!(
        "magpie: the result is incomplete: {} {}",
        missing.node, missing.error
    );
}

impl<T: DeserializeOwned + Serialize> Paged<T> {
    /// Reads at most `limit` rows behind `after`. `path` ends with its query or a `?`; the API gives at most `page_max` at a time.
    ///
    /// # Errors
    /// As [`NodeHttp::get`].
    pub(super) fn read(
        node: &NodeHttp,
        (path, name): (&str, &'static str),
        page_max: usize,
        limit: usize,
        after: Option<&str>,
    ) -> anyhow::Result<Self> {
        let mut rows = Vec::new();
        let mut next = after.map(ToOwned::to_owned);
        let mut missing: Option<Vec<MissingNode>> = None;
        while rows.len() < limit {
            let wanted = (limit - rows.len()).min(page_max);
            let after = next.map(|after| format!("&after={}", segment(&after)));
            let path = format!("{path}limit={wanted}{}", after.unwrap_or_default());
            let mut page: Map<String, Value> = node.get(&path)?;
            let mut take = |key| page.remove(key).unwrap_or_default();
            let (more, after) = (take(name), take("next"));
            let more: Vec<T> = serde_json::from_value(more).context(OTHER_VERSION)?;
            rows.extend(more);
            let silent: Option<Vec<MissingNode>> =
                serde_json::from_value(take("missing")).context(OTHER_VERSION)?;
            if let Some(silent) = silent {
                let missing = missing.get_or_insert_default();
                for node in silent {
                    if !missing.contains(&node) {
                        missing.push(node);
                    }
                }
            }
            next = serde_json::from_value(after).context(OTHER_VERSION)?;
            if next.is_none() {
                break;
            }
        }
        Ok(Self {
            name,
            rows,
            next,
            missing,
        })
    }

    pub(super) fn rows(&self) -> &[T] {
        &self.rows
    }

    /// Prints the rows as JSON or as a table, and names the nodes that did not answer.
    pub(super) fn print(&self, json: bool, table: impl FnOnce(&[T]) -> Table) {
        let missing = self.missing.iter().flatten();
        missing.for_each(warn_missing);
        if json {
            let mut output = json!({ self.name: self.rows, "next": self.next });
            if let Some(missing) = &self.missing {
                output["missing"] = json!(missing);
            }
            println!("{output:#}");
            return;
        }
        print!("{}", table(&self.rows));
        if self.next.is_some() {
            println!("there are more; --limit or --after shows them");
        }
    }
}
