//! Escapes the values of a rendered template, each for its place in the line.
//!
//! The same value needs quotes as a JSON member, and none within a JSON string. So rendering only
//! marks the values, and a second pass follows the syntax of the template's own text around them.

use minijinja::value::ValueKind;
use minijinja::{Error, ErrorKind, Output, Value};
use serde_json::Value as Json;

use super::ordering::is_finite;
use crate::BodyFormat;

/// Precedes and follows each value. Neither a template nor JSON text can contain it.
pub(super) const SENTINEL: char = '\0';
/// Begins a value that the template has declared safe.
const SAFE: char = '!';

/// The failures that the template's own text causes.
pub(super) const NOT_JSON: &str = "its result is not one JSON value";
pub(super) const NOT_INFLUX: &str = "its result is not a measurement with fields";

/// The detail of an error. It quotes no value.
pub(super) const NOT_FINITE: &str = "a number is NaN or infinite";

/// As [`mark`], but fails where that would write `null` for another value.
pub(super) fn mark_checked(out: &mut Output<'_>, value: &Value) -> Result<(), Error> {
    // An inline `if` without `else` prints nothing. Printing any other undefined value has failed.
    if value.is_undefined() {
        return Ok(());
    }
    let mut unchecked = vec![value.clone()];
    while let Some(part) = unchecked.pop() {
        match part.kind() {
            ValueKind::Undefined => return Err(ErrorKind::UndefinedError.into()),
            ValueKind::Seq | ValueKind::Iterable => unchecked.extend(part.try_iter()?),
            ValueKind::Map => {
                for key in part.try_iter()? {
                    unchecked.push(part.get_item(&key)?);
                }
            }
            _ if is_finite(&part) => {}
            _ => return Err(Error::new(ErrorKind::InvalidOperation, NOT_FINITE)),
        }
    }
    mark(out, value)
}

/// Writes a value as JSON, between sentinels.
pub(super) fn mark(out: &mut Output<'_>, value: &Value) -> Result<(), Error> {
    let json = serde_json::to_string(value).map_err(|_| ErrorKind::BadSerialization)?;
    match value.is_safe() {
        true => write!(out, "{SENTINEL}{SAFE}{json}{SENTINEL}")?,
        false => write!(out, "{SENTINEL}{json}{SENTINEL}")?,
    }
    Ok(())
}

/// Turns a rendered template into one line. An error says why that is impossible.
pub(super) fn escape(format: BodyFormat, marked: &str) -> Result<String, &'static str> {
    let mut line = Line {
        format,
        text: String::with_capacity(marked.len()),
        is_quoted: false,
        is_escaped: false,
        place: Place::Name,
    };
    for (number, part) in marked.trim().split(SENTINEL).enumerate() {
        if number % 2 == 0 {
            part.chars().for_each(|it| line.push(it));
            continue;
        }
        let json = part.strip_prefix(SAFE);
        let value = serde_json::from_str(json.unwrap_or(part));
        let value: Json = value.map_err(|_| "a value has too many levels")?;
        match json {
            Some(_) => text_of(&value).chars().for_each(|it| line.push(it)),
            None => line.push_value(&value, part)?,
        }
    }
    line.finish()
}

struct Line {
    format: BodyFormat,
    text: String,
    /// Whether a string is open, and whether a backslash awaits its character.
    is_quoted: bool,
    is_escaped: bool,
    place: Place,
}

/// The parts of a line of InfluxDB's protocol.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    /// The measurement and the tags.
    Name,
    FieldKey,
    FieldValue,
    Time,
}

impl Line {
    /// Appends a character of the template. A line break becomes a space.
    fn push(&mut self, char: char) {
        let char = if matches!(char, '\n' | '\r') {
            ' '
        } else {
            char
        };
        let follows_space = self.text.ends_with(' ');
        self.text.push(char);
        if std::mem::take(&mut self.is_escaped) {
            return;
        }
        let has_strings = self.format == BodyFormat::Json || self.place == Place::FieldValue;
        match (char, self.place) {
            _ if self.format == BodyFormat::Text => {}
            ('\\', _) => self.is_escaped = true,
            ('"', _) if has_strings => self.is_quoted = !self.is_quoted,
            _ if self.is_quoted || self.format == BodyFormat::Json => {}
            (' ', Place::Name) | (',', Place::FieldValue) => self.place = Place::FieldKey,
            ('=', Place::FieldKey) => self.place = Place::FieldValue,
            (' ', Place::FieldValue) if !follows_space => self.place = Place::Time,
            _ => {}
        }
    }

    /// Appends a value, whose encoding is `json`.
    fn push_value(&mut self, value: &Json, json: &str) -> Result<(), &'static str> {
        if self.is_escaped {
            return Err("a value follows a backslash");
        }
        match self.format {
            BodyFormat::Json if self.is_quoted => {
                let string = Json::from(text_of(value)).to_string();
                self.text.push_str(&string[1..string.len() - 1]);
            }
            BodyFormat::Json => self.text.push_str(json),
            BodyFormat::Text => self.text += &text_of(value).replace(is_break, " "),
            BodyFormat::Influx => self.push_influx(value)?,
        }
        Ok(())
    }

    fn push_influx(&mut self, value: &Json) -> Result<(), &'static str> {
        let text = text_of(value);
        let string = || {
            let escaped = text.replace('\\', r"\\").replace('"', r#"\""#);
            escaped.replace('\n', r"\n").replace('\r', r"\r")
        };
        let escaped = match (self.place, value) {
            _ if self.is_quoted => string(),
            (_, Json::Null) => return Err("a value is null"),
            (Place::FieldValue, Json::Number(_) | Json::Bool(_)) => text,
            (Place::FieldValue, _) if self.text.ends_with('=') => format!("\"{}\"", string()),
            (Place::Time, Json::Number(number)) if !number.is_f64() => text,
            (Place::FieldValue, _) => return Err("a text is not a whole field, or in quotes"),
            (Place::Time, _) => return Err("the timestamp is not an integer"),
            // The protocol cannot escape these.
            (place, _) => {
                let is_quote = |it| it == '"' && place == Place::FieldKey;
                if text.is_empty() || text.contains(|it| it == '\\' || is_break(it) || is_quote(it))
                {
                    return Err(
                        "a name or tag is empty, or has a backslash or a control character",
                    );
                }
                let escaped = text.replace(',', r"\,").replace('=', r"\=");
                escaped.replace(' ', r"\ ")
            }
        };
        self.text.push_str(&escaped);
        Ok(())
    }

    fn finish(self) -> Result<String, &'static str> {
        match self.format {
            BodyFormat::Json
                if serde_json::from_str::<serde::de::IgnoredAny>(&self.text).is_err() =>
            {
                Err(NOT_JSON)
            }
            BodyFormat::Influx
                if self.is_quoted || self.is_escaped || !is_one_point(&self.text) =>
            {
                Err(NOT_INFLUX)
            }
            _ if self.text.is_empty() => Err("its result is empty"),
            _ => Ok(self.text),
        }
    }
}

/// Whether InfluxDB's parser reads the text as one measurement with fields. A value can be valid in
/// its place and still spoil the line, as a text does in `count={{ text }}i`.
fn is_one_point(text: &str) -> bool {
    let mut points = influxdb_line_protocol::parse_lines(text);
    matches!((points.next(), points.next()), (Some(Ok(_)), None))
}

/// A string without its quotes, or the JSON of another value.
fn text_of(value: &Json) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Whether some reader takes the character for the end of a line.
fn is_break(char: char) -> bool {
    char.is_control() || matches!(char, '\u{2028}' | '\u{2029}')
}
