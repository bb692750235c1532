//! Rows with named fields: the records of a CSV file under its header, or the objects of a JSON document.

use std::collections::BTreeSet;

use anyhow::bail;
use csv_core::{ReadFieldResult, ReaderBuilder, Terminator};
use serde_json::Value;

use super::Place;

/// The columns that identify a header: one name from each group.
pub(in crate::ctl) type Header<'a> = [&'a [&'a str]; 2];

/// One row, without its empty fields. It has no `Debug`, as it may hold a password.
#[derive(Clone)]
pub(in crate::ctl) struct Row {
    pub(in crate::ctl) place: Place,
    fields: Vec<(String, String)>,
}

impl Row {
    /// Makes a row of the fields of JSON objects. A field that contains an object is renamed to `nested NAME`, so that it is neither mistaken
    /// for text nor overlooked.
    pub(in crate::ctl) fn from_objects(number: usize, objects: &[&Value]) -> Self {
        let mut fields = Vec::new();
        for (name, value) in objects.iter().filter_map(|it| it.as_object()).flatten() {
            let mut parts = value.as_array().into_iter().flatten();
            let name = match value.is_object() || parts.any(Value::is_object) {
                true => format!("nested {}", column(name)),
                false => column(name),
            };
            fields.extend(plain(value).map(|value| (name, value)));
        }
        Self {
            place: Place::Entry(number),
            fields,
        }
    }

    /// Removes and returns the field with the first of these names that the row has.
    pub(in crate::ctl) fn take(&mut self, names: &[&str]) -> Option<String> {
        let position = |name: &&str| self.fields.iter().position(|(it, _)| it == name);
        let at = names.iter().find_map(position)?;
        Some(self.fields.remove(at).1)
    }

    /// The names and values of the remaining fields.
    pub(in crate::ctl) fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.fields.iter().map(|(name, value)| (&**name, &**value))
    }

    /// The name of a remaining field that may affect access, unlike a row number, a timestamp or a comment.
    pub(in crate::ctl) fn unknown_column(&self) -> Option<&str> {
        let mut names = self.fields().map(|(name, _)| name);
        names.find(|name| !IGNORED.contains(name))
    }
}

const IGNORED: [&str; 15] = [
    "#",
    "id",
    "_id",
    "created",
    "created_at",
    "updated",
    "updated_at",
    "comment",
    "comments",
    "description",
    "email",
    "note",
    "notes",
    "remark",
    "remarks",
];

/// A JSON value as a CSV field; lists are joined with commas. `None` if it is empty.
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

/// Reads CSV that is separated by commas, semicolons, tabs or vertical bars. Lines above the header are a title. `None` if no line is a header.
///
/// # Errors
/// The quotation marks are wrong, a column is named twice, a value has no column name, or a line
/// ends before one of the columns `required`, whose values may be empty but not NULL.
pub(in crate::ctl) fn from_csv(
    text: &str,
    header: Header<'_>,
    required: &[&str],
) -> anyhow::Result<Option<Vec<Row>>> {
    let Some(separator) = separator(text, header) else {
        return Ok(None);
    };
    let mut names = Vec::<String>::new();
    let mut rows = Vec::new();
    for (number, record) in records(text, separator)? {
        // An empty subject stands for everybody, and a user may really have this name.
        let mut nulls = names.iter().zip(&record).filter(|(_, it)| it.is_none());
        if let Some((name, _)) = nulls.find(|(it, _)| required.contains(&it.as_str())) {
            bail!(
                "line {number} has NULL in the column `{name}`: leave the value empty, or put it in quotation marks if it is a name"
            );
        }
        let record = Vec::from_iter(record.into_iter().map(Option::unwrap_or_default));
        let mut columns: Vec<String> = record.iter().map(|name| column(name)).collect();
        // Spreadsheets and data frames leave the column of row numbers unnamed.
        if columns[0].is_empty() {
            columns[0].push('#');
        }
        // Concatenated exports repeat the header.
        if columns == names || names.is_empty() && is_header(&columns, header) {
            let mut seen = BTreeSet::new();
            if let Some(name) = columns
                .iter()
                .find(|it| !it.is_empty() && !seen.insert(*it))
            {
                bail!("line {number} has the column `{name}` twice: remove one");
            }
            names = columns;
            continue;
        }
        if names.is_empty() {
            continue;
        }
        let is_comment = record[0].starts_with('#') || record.iter().all(String::is_empty);
        let mut left_out = names.iter().skip(record.len()).filter(|_| !is_comment);
        if let Some(name) = left_out.find(|it| required.contains(&it.as_str())) {
            bail!(
                "line {number} ends before the column `{name}`: add its value, or a {separator:?} to leave it empty"
            );
        }
        let mut fields = Vec::new();
        for (at, value) in record.into_iter().enumerate() {
            match names.get(at).filter(|name| !name.is_empty()) {
                _ if value.is_empty() => {}
                Some(name) => fields.push((name.clone(), value)),
                None => bail!(
                    "line {number} has more fields than the header: put a value that contains {separator:?} in quotation marks"
                ),
            }
        }
        if !fields.is_empty() {
            let place = Place::Line(number);
            rows.push(Row { place, fields });
        }
    }
    Ok(Some(rows))
}

/// The separator of the first line that is a header.
fn separator(text: &str, header: Header<'_>) -> Option<char> {
    let splits = |line: &str, separator: char| {
        let names = line.split(separator);
        let names: Vec<String> = names
            .map(|it| column(it.trim().trim_matches('"')))
            .collect();
        is_header(&names, header)
    };
    text.lines().find_map(|line| {
        let mut separators = [',', ';', '\t', '|'].into_iter();
        separators.find(|it| line.contains(*it) && splits(line, *it))
    })
}

/// A comment that lists the columns is not the header, but `#` alone names a column of row numbers.
fn is_header(names: &[String], header: Header<'_>) -> bool {
    let is_comment = names[0].starts_with('#') && names[0] != "#";
    let has_one_of = |group: &[&str]| names.iter().any(|name| group.contains(&name.as_str()));
    !is_comment && header.into_iter().all(has_one_of)
}

/// Normalizes the name of a column.
fn column(name: &str) -> String {
    let is_space = |it: char| it.is_whitespace() || it == '-';
    name.trim().to_lowercase().replace(is_space, "_")
}

/// The fields of a line. `None` is the unquoted `NULL` or `\N` of a database's export.
type Record = Vec<Option<String>>;

/// Splits CSV (RFC 4180) into records, each with its first line number. Spaces around a field count only within quotation marks.
///
/// The parser reads one field at a time, because the reader of whole records can only trim all
/// fields or none, which would change a quoted password, and it accepts an unclosed quotation mark.
fn records(text: &str, separator: char) -> anyhow::Result<Vec<(usize, Record)>> {
    let mut parser = ReaderBuilder::new()
        .delimiter(separator as u8)
        .terminator(Terminator::Any(b'\n'))
        .build();
    // With a final line break, only an unclosed quotation mark leaves a field unfinished.
    let text = format!("{text}\n");
    let mut buffer = vec![0; text.len()];
    let mut rest = text.as_str();
    let mut records = Vec::new();
    let mut record = Vec::new();
    // Each of several joined files may begin with a byte order mark.
    let is_padding = |it: char| (it.is_whitespace() || it == '\u{feff}') && it != separator;
    let mut line = 1;
    let mut first_line = 1;
    loop {
        let field =
            rest.trim_start_matches(|it: char| is_padding(it) && (it != '\n' || record.is_empty()));
        line += rest[..rest.len() - field.len()].matches('\n').count();
        if record.is_empty() {
            first_line = line;
        }
        let (result, read, written) = parser.read_field(field.as_bytes(), &mut buffer);
        let is_last = match result {
            ReadFieldResult::Field { record_end } => record_end,
            ReadFieldResult::End => return Ok(records),
            _ => bail!("line {first_line} has a quotation mark that is not closed"),
        };
        // The last byte that was read ends the field.
        let raw = &field[..read - 1];
        if raw.starts_with('"') && !raw.trim_end().ends_with('"') {
            bail!(
                "line {first_line} has text after a closing quotation mark: double each quotation mark within a value"
            );
        }
        let padding = raw.len() - raw.trim_end().len();
        let value = String::from_utf8_lossy(&buffer[..written - padding]).into_owned();
        record.push(Some(value).filter(|_| !matches!(raw.trim_end(), "NULL" | "\\N")));
        if is_last {
            records.push((first_line, std::mem::take(&mut record)));
        }
        line += field[..read].matches('\n').count();
        rest = &field[read..];
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    const HEADER: Header<'_> = [&["user_id"], &["password"]];

    /// Each row as `name=value` pairs.
    fn read(text: &str) -> anyhow::Result<Option<Vec<String>>> {
        let show = |row: &Row| {
            let fields = row.fields().map(|(name, value)| format!("{name}={value}"));
            fields.collect::<Vec<_>>().join("|")
        };
        Ok(from_csv(text, HEADER, &["group"])?.map(|rows| rows.iter().map(show).collect()))
    }

    #[test]
    fn a_table_is_the_same_however_it_was_saved() {
        for text in [
            "user_id,password\nann,\"x\"\nben,\"a \"\"b\"\", c\"\n",
            "Our users;\r\n;\r\nUser ID;Password;\r\nann;x;\r\n;;\r\nben;\"a \"\"b\"\", c\";",
            "\"user_id\"\t\"password\"\nann\tx\nben\ta \"b\", c",
            "user_id|password\nann|x\nuser_id|password\nben|a \"b\", c",
            "user_id,password\nann,x\n\u{feff}user_id,password\nben,\"a \"\"b\"\", c\"",
            "# user_id, password\nuser_id, password\n ann , x\nben, \"a \"\"b\"\", c\" \n",
        ] {
            let expected = ["user_id=ann|password=x", "user_id=ben|password=a \"b\", c"];
            assert_eq!(read(text).unwrap().unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn a_header_needs_a_column_of_each_group() {
        for text in [
            "ann,x\n",
            "admin,password\nann,x\n",
            "# user_id,password\nann:x\n",
        ] {
            assert_eq!(read(text).unwrap(), None, "{text}");
        }
    }

    #[test]
    fn a_broken_line_is_named_but_not_quoted() {
        for text in [
            "user_id,password\nann,\"hunter\n",
            "user_id,password\nann,hunter,2\n",
            "user_id,password,\nann,hunter,2\n",
            "user_id,password\nann,\"hunter\nben,\"two\n",
            "user_id,password\nann,\"hunter\"2\n",
            "user_id,password,group\nann,hunter\n",
            "user_id,password,group\nann,hunter,NULL\n",
            "\nuser_id,password,password\nann,hunter,2\n",
        ] {
            let error = read(text).unwrap_err().to_string();
            assert!(
                error.starts_with("line 2 ") && !error.contains("hunter"),
                "{error}"
            );
        }
    }

    #[test]
    fn a_row_is_named_by_its_first_line() {
        let text = "\nuser_id,password\n\n \nann,\"a\nb\"\n\nben,\n";
        let rows = from_csv(text, HEADER, &[]).unwrap().unwrap();
        let places = Vec::from_iter(rows.iter().map(|row| row.place));
        assert_eq!(places, [Place::Line(5), Place::Line(8)]);
    }

    #[test]
    fn the_null_of_a_database_is_no_password() {
        let rows = read("user_id,password\nann,NULL\nben,\\N\r\ncat,\"NULL\"\n").unwrap();
        let expected = ["user_id=ann", "user_id=ben", "user_id=cat|password=NULL"];
        assert_eq!(rows.unwrap(), expected);
    }

    #[test]
    fn spaces_count_within_quotation_marks() {
        let rows = read(",user_id,password\r\n1, ann , \" x y \" \r\n").unwrap();
        assert_eq!(rows.unwrap(), ["#=1|user_id=ann|password= x y "]);
    }
}
