//! What the imports of users and of ACL rules share: reading the file, and its JSON documents or CSV rows.
//!
//! Any file may be a password file, also one that was given to `acl import` by mistake. So an error names a line, and never quotes it.

pub(super) mod rows;

use std::fmt;
use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use serde::Serialize;
use serde_json::Value;

/// The position of a user or a rule in its file, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(untagged)]
pub(super) enum Place {
    Line(usize),
    /// In JSON, where one line may hold the whole file.
    Entry(usize),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(number) => write!(f, "line {number}"),
            Self::Entry(number) => write!(f, "entry {number}"),
        }
    }
}

/// Reads a text file, with `\n` for each kind of line ending; `-` is standard input.
///
/// # Errors
/// The file cannot be read, is larger than `bytes_max`, or is not text.
pub(super) fn read_text(path: &Path, bytes_max: usize) -> anyhow::Result<String> {
    let bytes = match path.to_str() {
        Some("-") => magpie_config::read_bounded(std::io::stdin(), bytes_max),
        _ => File::open(path).and_then(|file| magpie_config::read_bounded(file, bytes_max)),
    };
    let text = bytes
        .map_err(anyhow::Error::from)
        .and_then(|bytes| magpie_config::text(bytes).map_err(anyhow::Error::msg))
        .with_context(|| format!("{} cannot be read", name(path)))?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// The name of the input in messages.
pub(super) fn name(path: &Path) -> String {
    match path.to_str() {
        Some("-") => "standard input".to_owned(),
        _ => path.display().to_string(),
    }
}

/// Parses one or more JSON documents, such as the concatenated responses of EMQX's API. Comment lines may precede them. `None` if the text
/// does not start like JSON.
///
/// # Errors
/// The JSON is invalid, or a page of a paginated response is missing.
pub(super) fn json_documents(text: &str) -> anyhow::Result<Option<Vec<Value>>> {
    let is_comment = |line: &&str| {
        let line = line.trim();
        line.is_empty() || line.starts_with('#') || line.starts_with("//")
    };
    let comments: Vec<&str> = text.split_inclusive('\n').take_while(is_comment).collect();
    let json = &text[comments.iter().map(|line| line.len()).sum()..];
    if !json.trim_start().starts_with(['{', '[']) {
        return Ok(None);
    }
    // Empty lines keep the line numbers in errors right.
    let json = "\n".repeat(comments.len()) + json;
    let documents = serde_json::Deserializer::from_str(&json).into_iter();
    let documents: Result<Vec<Value>, _> = documents.collect();
    let documents = documents.context("invalid JSON")?;
    check_pages(&documents)?;
    Ok(Some(documents))
}

/// The clients of Mosquitto's `dynamic-security.json`, if the documents are that file.
pub(super) fn dynamic_security_clients(documents: &[Value]) -> Option<&[Value]> {
    let [document] = documents else { return None };
    let is_one = ["defaultACLAccess", "roles", "groups"]
        .iter()
        .any(|it| !document[it].is_null());
    Some(document["clients"].as_array().filter(|_| is_one)?)
}

/// A missing page would lose users, or deny rules, without notice.
fn check_pages(documents: &[Value]) -> anyhow::Result<()> {
    let missing = |page: u64| {
        anyhow!(
            "page {page} of EMQX's response is missing (see meta.page and meta.hasnext): request a higher limit, as in ?limit=10000, or \
             concatenate all pages into one file"
        )
    };
    let mut expected = 1;
    for document in documents {
        let meta = &document["meta"];
        if meta["page"].as_u64().unwrap_or(1) != expected {
            bail!(missing(expected));
        }
        expected = match meta["hasnext"] == true {
            true => expected + 1,
            false => 1,
        };
    }
    match expected {
        1 => Ok(()),
        page => Err(missing(page)),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn comments_before_json_keep_its_line_numbers() {
        let documents = json_documents("// a: b\n\n# c\n[1]\n{}").unwrap();
        assert_eq!(documents.unwrap().len(), 2);
        assert_eq!(json_documents("# c\nann:x\n").unwrap(), None);
        let error = json_documents("// a\n[\n{\"password\": hunter2}]").unwrap_err();
        let error = format!("{error:#}");
        assert!(
            error.contains("line 3") && !error.contains("hunter"),
            "{error}"
        );
    }

    #[test]
    fn every_page_must_be_there() {
        let check = |pages: &[(u64, bool)]| {
            let page = |(page, more): &(u64, bool)| {
                format!(r#"{{"data": [], "meta": {{"page": {page}, "hasnext": {more}}}}}"#)
            };
            let text: String = pages.iter().map(page).collect();
            json_documents(&text)
                .err()
                .map(|it| it.to_string()[..6].to_owned())
        };
        assert_eq!(check(&[(1, true), (2, false), (1, false)]), None);
        assert_eq!(check(&[(1, true)]).unwrap(), "page 2");
        assert_eq!(check(&[(2, false)]).unwrap(), "page 1");
        assert_eq!(check(&[(1, true), (3, false)]).unwrap(), "page 2");
    }
}
