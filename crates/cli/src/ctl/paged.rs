//! Lists that the API gives in pages.

use anyhow::{Context as _, ensure};
use magpie_admin::api::MissingNode;
use magpie_admin::api::page::Page;
use magpie_admin::api::target::Targets;
use magpie_admin_client::{Call, NodeHttp};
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
    /// Whether a page has said that a partition did not respond.
    lacks_partition: bool,
    /// The last `warning` of a page.
    pub(super) warning: Option<String>,
}

/// Warns on standard error, so that standard output has only the result.
pub(super) fn warn_missing(missing: &MissingNode) {
    eprintln!(
        "magpie: the result is incomplete: {} {}",
        missing.node, missing.error
    );
}

/// Call this after printing a result that lacks the part of these nodes.
///
/// # Errors
/// There is such a node. A script must not take the part for the whole.
pub(super) fn require_all(missing: &[MissingNode]) -> anyhow::Result<()> {
    missing.iter().for_each(warn_missing);
    ensure!(
        missing.is_empty(),
        "not all nodes have responded; retrying is safe"
    );
    Ok(())
}

/// Call this after printing a node's own copy of users, rules, bans or keys. Without a quorum, that
/// is the last known state, which operators need.
///
/// # Errors
/// The copy may be outdated, and it is empty.
pub(super) fn check_quorum(node: &NodeHttp, is_empty: bool) -> anyhow::Result<()> {
    let status = node.status(&Targets::default()).read();
    let mut groups = status.iter().flat_map(|it| &it.groups);
    if groups.any(|it| it.group == "control" && !it.has_quorum) {
        let what = "the node has no quorum, so it may lack recent changes; run magpie ctl status";
        ensure!(!is_empty, what);
        eprintln!("magpie: warning: {what}");
    }
    Ok(())
}

impl<T: DeserializeOwned + Serialize> Paged<T> {
    /// Reads at most `limit` rows behind `after`, from the field `name` of each page.
    pub(super) fn read<const MAX: usize, R: DeserializeOwned>(
        name: &'static str,
        limit: usize,
        after: Option<&str>,
        request: impl Fn(Page<MAX>) -> Call<R>,
    ) -> anyhow::Result<Self> {
        ensure!(limit > 0, "--limit must be at least 1");
        let mut rows = Vec::new();
        let mut next = after.map(ToOwned::to_owned);
        let mut missing: Option<Vec<MissingNode>> = None;
        let mut lacks_partition = false;
        let mut warning = None;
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
            lacks_partition |= take("complete") == false;
            warning = take("warning").as_str().map(str::to_owned).or(warning);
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
            lacks_partition,
            warning,
        })
    }

    pub(super) fn rows(&self) -> &[T] {
        &self.rows
    }

    /// As [`require_all`], for a list that several nodes are asked for.
    pub(super) fn require_all(&self) -> anyhow::Result<()> {
        ensure!(
            !self.lacks_partition,
            "the result may be incomplete, because a partition did not respond; retrying is safe"
        );
        require_all(self.missing.as_deref().unwrap_or_default())
    }

    /// Prints the rows as JSON or as a table.
    pub(super) fn print(&self, json: bool, table: impl FnOnce(&[T]) -> Table) {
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
