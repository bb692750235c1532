//! Rows with named fields: the records of a CSV file under its heads, or the objects of a JSON document.

use std::fmt;

use anyhow::{Context as _, bail};
use serde_json::Value;

/// One row. Fields without a value are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::ctl) struct Row {
    /// The line, in JSON the object; from 1 on.
    pub(in crate::ctl) number: usize,
    fields: Vec<(String, String)>,
}

impl Row {
    /// The first of these fields that there is; it is taken out.
    pub(in crate::ctl) fn take(&mut self, names: &[&str]) -> Option<String> {
        let at = self
            .fields
            .iter()
            .position(|(name, _)| names.contains(&name.as_str()))?;
        Some(self.fields.remove(at).1)
    }

    /// The name of a field that is left.
    pub(in crate::ctl) fn left(&self) -> Option<&str> {
        self.fields.first().map(|(name, _)| name.as_str())
    }

    /// An object of JSON; fields of `base` are under its own. A field with an object in it gets a name that nobody takes: it is neither
    /// mistaken for text nor overlooked.
    pub(in crate::ctl) fn of_object(number: usize, object: &Value, base: &Self) -> Self {
        let mut fields = base.fields.clone();
        for (name, value) in object.as_object().into_iter().flatten() {
            let mut parts = value.as_array().into_iter().flatten();
            let name = match value.is_object() || parts.any(Value::is_object) {
                true => format!("nested {}", head(name)),
                false => head(name),
            };
            fields.extend(plain(value).map(|value| (name, value)));
        }
        Self { number, fields }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields = self.fields.iter();
        let fields: Vec<_> = fields
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        f.write_str(&fields.join(" "))
    }
}

/// Lists are written with commas, as in a CSV file. `None` for nothing.
fn plain(value: &Value) -> Option<String> {
    let text = match value {
        Value::Null => return None,
        Value::String(text) => text.clone(),
        Value::Array(values) => values
            .iter()
            .filter_map(plain)
            .collect::<Vec<_>>()
            .join(","),
        other => other.to_string(),
    };
    Some(text).filter(|text| !text.is_empty())
}

/// Reads CSV. The heads are in the first line that has one of these; what stands above is a title. Commas, semicolons or tabs are between the
/// fields.
///
/// # Errors
/// There are no heads, a quotation mark is not closed, or a line has more fields than there are heads.
pub(in crate::ctl) fn from_csv(text: &str, heads: &[&str]) -> anyhow::Result<Vec<Row>> {
    let separator = separator(text, heads).with_context(|| {
        format!(
            "no line has the heads of the columns, such as {}",
            heads.join(", ")
        )
    })?;
    let mut names: Option<Vec<String>> = None;
    let mut rows = Vec::new();
    for (number, record) in records(text, separator)? {
        match &names {
            None => {
                let found: Vec<String> = record.iter().map(|name| head(name)).collect();
                names = are_heads(&found, heads).then_some(found);
            }
            Some(names) => {
                if record.iter().skip(names.len()).any(|it| !it.is_empty()) {
                    bail!(
                        "line {number} has more fields than there are heads: put a value with {separator:?} in it into quotation marks"
                    );
                }
                let fields = names.iter().cloned().zip(record);
                let fields: Vec<_> = fields.filter(|(_, value)| !value.is_empty()).collect();
                if !fields.is_empty() {
                    rows.push(Row { number, fields });
                }
            }
        }
    }
    Ok(rows)
}

/// Whether a line has one of these heads.
pub(in crate::ctl) fn has_heads(text: &str, heads: &[&str]) -> bool {
    separator(text, heads).is_some()
}

/// What is between the heads, and so between all fields.
fn separator(text: &str, heads: &[&str]) -> Option<char> {
    let is_heads = |line: &str, separator: char| {
        let names = line.split(separator);
        let names: Vec<String> = names.map(|name| head(name.trim_matches('"'))).collect();
        are_heads(&names, heads)
    };
    text.lines().find_map(|line| {
        let separators = [',', ';', '\t'];
        let mut found = separators.into_iter().filter(|it| line.contains(*it));
        found.find(|separator| is_heads(line, *separator))
    })
}

/// Whether a line with these names is the one with the heads. A comment that names them is not; `#` alone is the head of row numbers.
fn are_heads(names: &[String], heads: &[&str]) -> bool {
    let first = names.first().map_or("", String::as_str);
    let is_comment = first.starts_with('#') && first != "#";
    !is_comment && names.iter().any(|name| heads.contains(&name.as_str()))
}

/// The name of a column, however it was written.
fn head(name: &str) -> String {
    name.trim().to_lowercase().replace([' ', '-'], "_")
}

/// Records with their lines (RFC 4180). Spaces around a field count only within quotation marks.
fn records(text: &str, separator: char) -> anyhow::Result<Vec<(usize, Vec<String>)>> {
    let mut records = Vec::new();
    let mut record = Vec::new();
    let mut field = String::new();
    let (mut line, mut begun_in) = (1, 1);
    // Of a field in quotation marks, and whether it is closed.
    let mut quoted = None;
    let value = |field: &str, quoted: Option<bool>| match quoted {
        Some(_) => field.to_owned(),
        None => field.trim().to_owned(),
    };
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        line += usize::from(letter == '\n');
        match (letter, quoted) {
            ('"', Some(false)) if letters.peek() == Some(&'"') => {
                letters.next();
                field.push('"');
            }
            ('"', Some(false)) => quoted = Some(true),
            (_, Some(false)) => field.push(letter),
            ('"', None) if field.trim().is_empty() => {
                field.clear();
                quoted = Some(false);
            }
            ('\n', _) => {
                record.push(value(&field, quoted));
                records.push((begun_in, std::mem::take(&mut record)));
                (field, quoted, begun_in) = (String::new(), None, line);
            }
            _ if letter == separator => {
                record.push(value(&field, quoted));
                (field, quoted) = (String::new(), None);
            }
            (_, Some(true)) if letter.is_whitespace() => {}
            _ => field.push(letter),
        }
    }
    if quoted == Some(false) {
        bail!("line {begun_in} has a quotation mark that is not closed");
    }
    record.push(value(&field, quoted));
    records.push((begun_in, record));
    Ok(records)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_table_is_the_same_however_it_was_saved() {
        let plain = "user_id,salt\nann,\"x\"\nben,\"a \"\"b\"\", c\"\n";
        let semicolons =
            "Our users;\r\n;\r\nUser ID;Salt;\r\nann;x;\r\n;;\r\nben;\"a \"\"b\"\", c\";";
        let tabs = "\"user_id\"\t\"salt\"\nann\tx\nben\ta \"b\", c";
        for text in [plain, semicolons, tabs] {
            let mut rows = from_csv(text, &["user_id"]).unwrap();
            let found: Vec<_> = rows
                .iter_mut()
                .map(|row| (row.take(&["user_id"]), row.take(&["salt"])))
                .collect();
            let some = |text: &str| Some(text.to_owned());
            let expected = [(some("ann"), some("x")), (some("ben"), some("a \"b\", c"))];
            assert_eq!(found, expected, "{text}");
            assert!(rows.iter().all(|row| row.left().is_none()), "{text}");
        }
    }

    #[test]
    fn what_is_no_table_is_told() {
        let told = |text: &str| from_csv(text, &["user_id"]).unwrap_err().to_string();
        assert!(told("ann,x\n").contains("heads"));
        assert!(told("user_id,salt\nann,\"x\n").contains("line 2"));
        assert!(told("user_id,password\nann,ab,cd\n").starts_with("line 2 has more fields"));
    }

    #[test]
    fn spaces_count_within_quotation_marks() {
        let text = "#,user_id,password\r\n1, ann , \" x y \" \r\n";
        let mut rows = from_csv(text, &["user_id"]).unwrap();
        assert_eq!(rows[0].take(&["user_id"]).unwrap(), "ann");
        assert_eq!(rows[0].take(&["password"]).unwrap(), " x y ");
    }

    #[test]
    fn a_comment_is_not_taken_for_the_heads() {
        assert!(!has_heads("# name, password\nann:x\n", &["password"]));
        let text = "# name, password\npassword,user_id\nx,ann\n";
        let mut rows = from_csv(text, &["password"]).unwrap();
        assert_eq!(rows[0].take(&["password"]).unwrap(), "x");
    }
}
