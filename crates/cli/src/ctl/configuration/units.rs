//! The fields that the API has as plain numbers, and the file as sizes, periods and times.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

use crate::ctl::history::{parse_size, parse_window, period};

/// The name in the file, the name in the API, and the unit there.
pub(super) const FIELDS: [(&str, &str, Unit); 8] = [
    ("for", "for_s", Unit::Seconds),
    ("edit_within", "edit_within_s", Unit::Seconds),
    ("timeout", "timeout_ms", Unit::Milliseconds),
    ("expires", "expires_ms", Unit::UnixMilliseconds),
    ("bytes", "bytes_max", Unit::Bytes),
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
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    Ok((api_name, unit.parse(text.trim())?.into()))
}

/// Translates a field of the API. A number that has no exact text keeps the API's name.
pub(super) fn to_file<'a>(name: &'a str, value: &Value) -> (&'a str, Value) {
    let translated = FIELDS
        .iter()
        .find(|it| it.1 == name)
        .and_then(|(file_name, _, unit)| match value {
            Value::Null => Some((*file_name, Value::Null)),
            _ => Some((*file_name, unit.format(value.as_u64()?)?.into())),
        });
    translated.unwrap_or_else(|| (name, value.clone()))
}

impl Unit {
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
