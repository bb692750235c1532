//! The fields that the API has as plain numbers, and the file as sizes, periods and times.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

use crate::ctl::history::{parse_size, parse_window, period};

/// The name in the file, the name in the API, and the unit there.
pub(super) const FIELDS: [(&str, &str, Unit); 11] = [
    ("for", "for_s", Unit::Seconds),
    ("edit_within", "edit_within_s", Unit::Seconds),
    ("expiry_intervals", "expiry_intervals_s", Unit::Seconds),
    ("timeout", "timeout_ms", Unit::Milliseconds),
    ("batch_wait", "batch_wait_ms", Unit::Milliseconds),
    ("expires", "expires_ms", Unit::UnixMilliseconds),
    ("bytes", "bytes_max", Unit::Bytes),
    ("dead_letter_bytes", "dead_letter_bytes", Unit::Bytes),
    ("user_bytes_per_day", "user_bytes_per_day", Unit::Bytes),
    ("publish_bytes_rate", "publish_bytes_rate", Unit::Bytes),
    ("max_packet_size", "max_packet_size", Unit::Bytes),
];

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Bytes,
    Seconds,
    Milliseconds,
    UnixMilliseconds,
}

/// Translates a field of the file.
pub(super) fn to_api(name: &str, value: Value) -> Result<(&str, Value), String> {
    let Some((_, api_name, unit)) = FIELDS.iter().find(|it| it.0 == name) else {
        return Ok((name, value));
    };
    Ok((api_name, unit.to_api(&value)?))
}

/// Translates a field of the API. A number that has no exact text keeps the API's name.
pub(super) fn to_file<'a>(name: &'a str, value: &Value) -> (&'a str, Value) {
    let translated = FIELDS
        .iter()
        .find(|it| it.1 == name)
        .and_then(|(file_name, _, unit)| Some((*file_name, unit.to_file(value)?)));
    translated.unwrap_or_else(|| (name, value.clone()))
}

impl Unit {
    fn to_api(self, value: &Value) -> Result<Value, String> {
        match value {
            Value::Array(items) => items.iter().map(|it| self.to_api(it)).collect(),
            Value::String(text) => self.parse(text.trim()).map(Value::from),
            _ => self.parse(&value.to_string()).map(Value::from),
        }
    }

    fn to_file(self, value: &Value) -> Option<Value> {
        match value {
            Value::Null => Some(Value::Null),
            Value::Array(items) => items.iter().map(|it| self.to_file(it)).collect(),
            _ => self.format(value.as_u64()?).map(Value::from),
        }
    }

    fn parse(self, text: &str) -> Result<u64, String> {
        match self {
            Self::Bytes => parse_size(text),
            Self::Seconds => parse_window(text),
            Self::Milliseconds => {
                let period = humantime::parse_duration(text).ok();
                let ms = period.and_then(|it| it.as_millis().try_into().ok());
                ms.ok_or_else(|| "give a period such as 500ms or 15s".to_owned())
            }
            Self::UnixMilliseconds => {
                let time = text.parse::<Timestamp>().ok();
                let ms = time.and_then(|it| it.as_millisecond().try_into().ok());
                ms.ok_or_else(|| {
                    "give a time with its zone, such as 2030-01-31T12:00:00Z".to_owned()
                })
            }
        }
    }

    fn format(self, number: u64) -> Option<String> {
        let text = match self {
            _ if number == 0 => "0".to_owned(),
            Self::Bytes => {
                let units = [(30, "GiB"), (20, "MiB"), (10, "KiB"), (0, "B")];
                let (bits, unit) = units.iter().find(|it| it.0 <= number.trailing_zeros())?;
                format!("{}{unit}", number >> bits)
            }
            Self::Seconds => period(number),
            Self::Milliseconds => magpie_config::format_duration(Duration::from_millis(number)),
            Self::UnixMilliseconds => {
                let time = Timestamp::from_millisecond(number.try_into().ok()?);
                time.ok()?.to_string()
            }
        };
        (self.parse(&text) == Ok(number)).then_some(text)
    }
}
