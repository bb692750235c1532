//! Reads a configuration file into the API's JSON, and records the line of each value.

use std::collections::HashMap;
use std::env::VarError;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use magpie_admin::api::configuration::{HIDDEN, SECRET_FIELDS};
use magpie_admin::api::{ErrorBody, LIST_BYTES_MAX};
use magpie_audit::escape;
use magpie_config::confusable;
use serde::Deserialize;
use serde_json::{Map, Value};
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};

use super::units;
use crate::ctl::import::{name, read_text};
use crate::ctl::unseen;

const FILE_BYTES_MAX: usize = 16 << 20;
const REFERENCE: &str = "{ env = \"VARIABLE\" } or { file = \"PATH\" }";

/// A configuration with its secrets, so it has no `Debug`.
pub(super) struct File {
    pub(super) json: String,
    name: String,
    /// The offsets of the line feeds.
    line_ends: Vec<usize>,
    /// The offset of each value, by the path that the API's errors have.
    offsets: HashMap<String, usize>,
}

/// The meaning of a value, which follows from its place.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    Root,
    /// A table of names that the operator chooses.
    Section,
    /// A table of fields, some of which have units.
    Entry,
    /// A value that may be a [`Reference`].
    Field,
    /// A value that must be one.
    Secret,
    /// A table whose nested names are joined with dots.
    Settings,
}

/// Names the variable or the file that has a value.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Reference {
    env: Option<String>,
    file: Option<PathBuf>,
    /// Whether the cluster keeps its secret if there is no such variable or file.
    #[serde(default)]
    optional: bool,
}

impl File {
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let text = read_text(path, FILE_BYTES_MAX)?;
        let mut file = Self {
            json: String::new(),
            name: name(path),
            line_ends: text.match_indices('\n').map(|(at, _)| at).collect(),
            offsets: HashMap::new(),
        };
        let root = DeTable::parse(&text).map_err(|error| {
            let at = error.span().map_or(0, |span| span.start);
            let line = text.lines().nth(file.line(at) - 1);
            match line.and_then(confusable::find) {
                Some(cause) => file.error(at, format!("{}; {cause}", error.message())),
                None => file.error(at, error.message()),
            }
        })?;
        // A failed command before a pipe must not pass for a file without differences.
        if root.get_ref().is_empty() {
            bail!(
                "{} has no section; `magpie ctl export` prints a file to start from",
                file.name
            );
        }
        file.json = file.table(root.get_ref(), "", Role::Root)?.to_string();
        // A node closes the connection on a larger request before the client can read why.
        if file.json.len() > LIST_BYTES_MAX {
            bail!(
                "{} has more than {} MiB as JSON: put its sections into separate files",
                file.name,
                LIST_BYTES_MAX >> 20
            );
        }
        Ok(file)
    }

    /// Gives a node's objection the line of its field, or else of the nearest table around that.
    pub(super) fn locate(&self, objection: &ErrorBody) -> anyhow::Error {
        let mut what = escape(&objection.error).into_owned();
        for (in_file, in_api, _) in units::FIELDS {
            what = what.replace(&format!("`{in_api}`"), &format!("`{in_file}`"));
        }
        let mut paths = std::iter::successors(objection.field.as_deref(), |path| {
            Some(path.rsplit_once(['.', '['])?.0)
        });
        match paths.find_map(|path| self.offsets.get(path)) {
            Some(at) => self.error(*at, what),
            None => anyhow!("{}: {what}", self.name),
        }
    }

    /// `prefix` is the table's path with a final dot.
    fn table(&mut self, table: &DeTable<'_>, prefix: &str, role: Role) -> anyhow::Result<Value> {
        let mut object = Map::new();
        for (key, value) in table {
            let at = key.span().start;
            let key: &str = key.get_ref();
            self.warn(
                at,
                confusable::find_invisible(key).or_else(|| unseen::warning(key)),
            );
            let value = self.value(value, &format!("{prefix}{key}"), role.of_child(key))?;
            let fields = match (role, value) {
                (Role::Settings, Value::Object(nested)) => {
                    let nested = nested.into_iter();
                    nested
                        .map(|(name, value)| (format!("{key}.{name}"), value))
                        .collect()
                }
                (Role::Entry, value) => {
                    let (name, value) =
                        units::to_api(key, value).map_err(|what| self.error(at, what))?;
                    vec![(name.to_owned(), value)]
                }
                (_, value) => vec![(key.to_owned(), value)],
            };
            for (name, value) in fields {
                if object.contains_key(&name) {
                    return Err(self.error(at, format!("{name:?} is given twice")));
                }
                self.offsets.entry(format!("{prefix}{name}")).or_insert(at);
                object.insert(name, value);
            }
        }
        Ok(object.into())
    }

    fn value(
        &mut self,
        value: &Spanned<DeValue<'_>>,
        path: &str,
        role: Role,
    ) -> anyhow::Result<Value> {
        let at = value.span().start;
        match value.get_ref() {
            DeValue::Array(items) => {
                let items = items.iter().enumerate().map(|(index, item)| {
                    let path = format!("{path}[{index}]");
                    self.offsets.insert(path.clone(), item.span().start);
                    self.value(item, &path, role)
                });
                items.collect()
            }
            DeValue::Table(table)
                if matches!(role, Role::Field | Role::Secret) && is_reference(table) =>
            {
                let reference: Reference = self.parse(value)?;
                let text = reference.read().map_err(|what| self.error(at, what))?;
                self.warn(
                    at,
                    magpie_config::padded_secret(&text).map(|what| format!("the value {what}")),
                );
                Ok(text.into())
            }
            _ if role == Role::Secret => Err(self.error(
                at,
                format!("a secret must not be in this file: write {REFERENCE}"),
            )),
            DeValue::Table(table) => self.table(table, &format!("{path}."), role),
            DeValue::String(text) => {
                let is_name = path.starts_with("acl[") || path.ends_with(']');
                let padded = || unseen::warning(text).filter(|_| is_name);
                let invisible = text.lines().find_map(confusable::find_invisible);
                self.warn(at, invisible.or_else(padded));
                Ok(text.as_ref().into())
            }
            DeValue::Datetime(time) => Ok(time.to_string().into()),
            // JSON has no `inf` or `nan`, and their null would select the default.
            _ => match self.parse(value)? {
                Value::Null => Err(self.error(at, "expected a finite number")),
                plain => Ok(plain),
            },
        }
    }

    fn parse<'a, T: Deserialize<'a>>(&self, value: &Spanned<DeValue<'a>>) -> anyhow::Result<T> {
        let parsed = T::deserialize(ValueDeserializer::from(value.clone()));
        parsed.map_err(|error| self.error(value.span().start, error.message()))
    }

    fn warn(&self, at: usize, what: Option<String>) {
        if let Some(what) = what {
            eprintln!("magpie: warning: {}", self.error(at, what));
        }
    }

    fn error(&self, at: usize, what: impl Display) -> anyhow::Error {
        anyhow!("{}, line {}: {what}", self.name, self.line(at))
    }

    fn line(&self, at: usize) -> usize {
        self.line_ends.partition_point(|end| *end < at) + 1
    }
}

impl Role {
    fn of_child(self, key: &str) -> Self {
        match (self, key) {
            (Self::Root, "settings") | (Self::Settings, _) => Self::Settings,
            (Self::Root, "acl") | (Self::Section, _) | (Self::Entry, "limits") => Self::Entry,
            (Self::Root, _) => Self::Section,
            (Self::Entry, _) if SECRET_FIELDS.contains(&key) => Self::Secret,
            _ => Self::Field,
        }
    }
}

fn is_reference(table: &DeTable<'_>) -> bool {
    let mut sources = ["env", "file"].into_iter().filter_map(|key| table.get(key));
    sources.any(|it| it.get_ref().is_str())
}

impl Reference {
    fn read(&self) -> Result<String, String> {
        match (&self.env, &self.file) {
            (Some(name), None) => match std::env::var(name)
                .as_deref()
                .map(magpie_config::trim_secret)
            {
                Ok("") => Err(format!("the variable {name} is empty")),
                Ok(text) => Ok(text.to_owned()),
                Err(VarError::NotPresent) if self.optional => Ok(HIDDEN.to_owned()),
                Err(VarError::NotPresent) => Err(format!("the variable {name} is not set")),
                Err(VarError::NotUnicode(_)) => Err(format!("the variable {name} is not UTF-8")),
            },
            (None, Some(path)) if self.optional && matches!(path.try_exists(), Ok(false)) => {
                Ok(HIDDEN.to_owned())
            }
            (None, Some(path)) => magpie_config::read_secret(path),
            _ => Err(format!("write either {REFERENCE}")),
        }
    }
}
