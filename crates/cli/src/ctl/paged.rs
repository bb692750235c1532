//! Lists that the API gives in pages.

use anyhow::Context as _;
use magpie_admin::api::MissingNode;
use magpie_admin::api::page::Page;
use magpie_admin_client::Call;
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
    /// Reads at most `limit` rows behind `after`, from the field `name` of each page.
    pub(super) fn read<const MAX: usize, R: DeserializeOwned>(
        name: &'static str,
        limit: usize,
        after: Option<&str>,
        request: impl Fn(Page<MAX>) -> Call<R>,
    ) -> anyhow::Result<Self> {
        let mut rows = Vec::new();
        let mut next = after.map(ToOwned::to_owned);
        let mut missing: Option<Vec<MissingNode>> = None;
        while rows.len() < limit {
            let query = Page {
                limit: Some((limit - rows.len()).min(MAX)),
                after: next,
            };
            let mut page: Map<String, Value> = request(query).read_as()?;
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
