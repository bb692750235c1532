//! Reads the configuration file, and records the line of each key for error messages.

use std::path::Path;

use magpie_config::confusable;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::entry::Entry;
use super::keys;
use super::problem::{Origin, Problem};

/// Reads the keys of a file in their order. If it has syntax errors, they go to `problems` with their lines, and no key is returned.
pub(crate) fn read(path: &Path, problems: &mut Vec<Problem>) -> Vec<Entry> {
    match magpie_config::read_text(path) {
        Ok(text) => parse(&text, path, problems),
        Err(error) => {
            problems.push(Problem {
                origin: Origin::File(path.to_owned(), 0),
                key: String::new(),
                what: format!("cannot be read: {error}"),
            });
            Vec::new()
        }
    }
}

/// The value of a key in a file, for `magpie dev`. Empty if it is not a string; `None` if the key is absent or the file is unreadable.
pub fn value_in(path: &Path, key: &str) -> Option<String> {
    let mut entries = read(path, &mut Vec::new()).into_iter();
    let entry = entries.find(|entry| entry.key == key)?;
    let value = entry.candidates.first().and_then(|value| value.as_str());
    Some(value.unwrap_or_default().to_owned())
}

/// The keys and values of the named listeners' addresses in a file, for `magpie dev`.
pub fn listener_addresses_in(path: &Path) -> Vec<(String, String)> {
    let address = |entry: Entry| {
        keys::split_listener(&entry.key).filter(|(_, name)| *name == "listen")?;
        let address = entry.candidates.first()?.as_str()?.to_owned();
        Some((entry.key, address))
    };
    let entries = read(path, &mut Vec::new()).into_iter();
    entries.filter_map(address).collect()
}

fn parse(text: &str, path: &Path, problems: &mut Vec<Problem>) -> Vec<Entry> {
    let origin = |at: usize| {
        let line = text.as_bytes()[..at.min(text.len())]
            .iter()
            .filter(|byte| **byte == b'\n')
            .count();
        Origin::File(path.to_owned(), line + 1)
    };
    let (table, errors) = DeTable::parse_recoverable(text);
    problems.extend(errors.iter().map(|error| Problem {
        origin: origin(error.span().map_or(0, |span| span.start)),
        key: String::new(),
        what: match advice(line_at(text, error.span().map_or(0, |span| span.start))) {
            Some(advice) => format!("{}; {advice}", error.message()),
            None => error.message().to_owned(),
        },
    }));
    let mut entries = Vec::new();
    if !errors.is_empty() {
        // The keys that the parser recovers after a syntax error are guesses.
        return entries;
    }
    collect("", table.get_ref(), &origin, &mut entries);
    entries
}

/// The likely cause of a syntax error in this line. It does not quote the line, which may hold a secret.
fn advice(line: &str) -> Option<String> {
    let is_quoted = line.contains(['"', '\'']);
    let usual = match line.split_once('=') {
        Some((_, value)) if !is_quoted && !value.trim().is_empty() => {
            Some("addresses, paths, durations and sizes need quotation marks, as in key = \"text\"")
        }
        None if !line.trim_start().starts_with(['[', ']', '"', '\'']) => {
            Some("the file is TOML, with lines such as key = \"text\"")
        }
        _ => None,
    };
    // A key that is set twice is no matter of notation.
    let usual = usual.filter(|_| DeTable::parse(line).is_err());
    confusable::find(line).or_else(|| usual.map(str::to_owned))
}

fn line_at(text: &str, at: usize) -> &str {
    let lines = text.split_inclusive('\n');
    let mut end = 0;
    let mut with_end = lines.map(|line| {
        end += line.len();
        (end, line)
    });
    with_end
        .find(|(end, _)| at < *end)
        .or_else(|| text.lines().next_back().map(|line| (0, line)))
        .map_or("", |(_, line)| line)
}

/// Flattens tables into dotted keys.
fn collect(
    prefix: &str,
    table: &DeTable<'_>,
    origin: &impl Fn(usize) -> Origin,
    entries: &mut Vec<Entry>,
) {
    let mut keys: Vec<_> = table.iter().collect();
    keys.sort_by_key(|(key, _)| key.span().start);
    for (key, value) in keys {
        let path = format!("{prefix}{}", key.get_ref());
        match value.get_ref() {
            // An unknown section is reported once, not once per key.
            DeValue::Table(section) if is_section(&path) => {
                collect(&format!("{path}."), section, origin, entries);
            }
            _ => entries.push(Entry {
                key: path,
                candidates: to_figment(value).into_iter().collect(),
                origin: origin(key.span().start),
            }),
        }
    }
}

fn is_section(path: &str) -> bool {
    let is_listener = path
        .strip_prefix("listeners.")
        .is_some_and(|name| !name.contains('.'));
    path == "listeners" || is_listener || keys::known().any(|key| key.section == path)
}

/// `None` for a number that no setting can hold.
fn to_figment(value: &Spanned<DeValue<'_>>) -> Option<figment::value::Value> {
    use figment::value::Value;
    Some(match value.get_ref() {
        DeValue::String(text) => Value::from(text.as_ref()),
        DeValue::Integer(number) => {
            let number = i128::from_str_radix(number.as_str(), number.radix()).ok()?;
            match u64::try_from(number) {
                Ok(number) => Value::from(number),
                Err(_) => Value::from(i64::try_from(number).ok()?),
            }
        }
        DeValue::Float(number) => Value::from(number.as_str().parse::<f64>().ok()?),
        DeValue::Boolean(value) => Value::from(*value),
        DeValue::Datetime(value) => Value::from(value.to_string()),
        DeValue::Array(elements) => Value::from(
            elements
                .iter()
                .map(to_figment)
                .collect::<Option<Vec<_>>>()?,
        ),
        DeValue::Table(table) => {
            let entries = table
                .iter()
                .map(|(key, value)| Some((key.get_ref().to_string(), to_figment(value)?)));
            Value::from(entries.collect::<Option<figment::value::Dict>>()?)
        }
    })
}
