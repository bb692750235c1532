//! Reads the fields of a JSON object in the spellings that databases use.

use std::borrow::Cow;
use std::fmt::{self, Display};
use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use jiff::civil::DateTime;
use magpie_access::check_name;
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

/// Stands for "infinity". It is the largest integer that JavaScript clients read exactly.
const FOREVER_MS: u64 = (1 << 53) - 1;
/// As seconds, these are from 1985 to 2096. As milliseconds, they are in early 1970.
const UNIX_SECONDS: RangeInclusive<u64> = 500_000_000..=4_000_000_000;
/// An error quotes this much of a name or a value.
const QUOTED_BYTES: usize = 60;

/// The error is a sentence for the operator.
pub(crate) type Parsed<T> = Result<T, String>;

/// The fields that are not null and not taken yet, in their order.
pub(super) struct Fields<'a>(Vec<(Cow<'a, str>, Value<'a>)>);

/// The text of a valid JSON value.
#[derive(Clone, Copy)]
pub(super) struct Value<'a>(&'a str);

impl<'a> Fields<'a> {
    pub(super) fn parse(json: &'a str) -> serde_json::Result<Self> {
        let mut parser = serde_json::Deserializer::from_str(json);
        let fields = parser.deserialize_map(Self(Vec::with_capacity(12)))?;
        parser.end()?;
        Ok(fields)
    }

    #[inline]
    pub(super) fn optional<T>(
        &mut self,
        name: &str,
        read: impl FnOnce(Value<'a>) -> Parsed<T>,
    ) -> Parsed<Option<T>> {
        let Some(at) = self.0.iter().position(|it| it.0 == name) else {
            return Ok(None);
        };
        let (_, value) = self.0.remove(at);
        let explain = |why| format!("\"{name}\" is {}: {why}", shortened(value.0));
        read(value).map(Some).map_err(explain)
    }

    pub(super) fn required<T>(
        &mut self,
        name: &str,
        read: impl FnOnce(Value<'a>) -> Parsed<T>,
    ) -> Parsed<T> {
        let value = self.optional(name, read)?;
        value.ok_or_else(|| format!("\"{name}\" is missing"))
    }

    /// Takes a time from one of two fields, as text or in Unix milliseconds.
    pub(super) fn time(&mut self, names: [&str; 2], latest_ms: u64) -> Parsed<Option<u64>> {
        let past = |ms| {
            let why = "it is in the future; check its unit, its zone and this machine's clock";
            (ms <= latest_ms).then_some(ms).ok_or_else(|| why.into())
        };
        let text = self.optional(names[0], |it| past(it.timestamp_ms()?))?;
        let number = self.optional(names[1], |it| match it.number(0..=u64::MAX)? {
            ms if UNIX_SECONDS.contains(&ms) => Err("it is in seconds; multiply it by 1000".into()),
            ms => past(ms),
        })?;
        one_of(names, text, number)
    }

    /// Takes bytes from one of two fields, as text or in Base64.
    pub(super) fn bytes(&mut self, names: [&str; 2]) -> Parsed<Option<Cow<'a, [u8]>>> {
        let text = self.optional(names[0], Value::text)?.map(|it| match it {
            Cow::Borrowed(text) => text.as_bytes().into(),
            Cow::Owned(text) => text.into_bytes().into(),
        });
        let binary = self.optional(names[1], |it| {
            // PostgreSQL and MySQL wrap their Base64.
            let decoded = STANDARD.decode(it.text()?.replace(['\r', '\n'], ""));
            Ok(decoded.map_err(|_| "expected Base64 with padding")?.into())
        })?;
        one_of(names, text, binary)
    }

    /// Refuses the fields that were not taken.
    pub(super) fn finish(self, kind: &str) -> Parsed<()> {
        self.0.first().map_or(Ok(()), |(name, _)| {
            let name = shortened(name);
            Err(format!(
                "the field {name:?} is unknown in a {kind}, or repeated"
            ))
        })
    }
}

impl<'a> Visitor<'a> for Fields<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry::<&RawValue, &RawValue>()? {
            if value.get() != "null" {
                let name = Value(name.get()).text().map_err(serde::de::Error::custom)?;
                self.0.push((name, Value(value.get())));
            }
        }
        Ok(self)
    }
}

impl<'a> Value<'a> {
    /// The content of a string, or the JSON text of any other value.
    pub(super) fn text(self) -> Parsed<Cow<'a, str>> {
        match self.0.strip_prefix('"').and_then(|it| it.strip_suffix('"')) {
            None => Ok(self.0.into()),
            Some(content) if !content.contains('\\') => Ok(content.into()),
            Some(_) => serde_json::from_str(self.0)
                .map_err(|_| "it has half of a UTF-16 surrogate pair".into()),
        }
    }

    /// A string or an integer.
    pub(super) fn word(self) -> Parsed<Cow<'a, str>> {
        if self.0.starts_with('"') {
            return self.text();
        }
        // Data frames turn an integer column that has nulls into floats.
        let integer = self.0.strip_suffix(".0").unwrap_or(self.0);
        if !integer.bytes().all(|it| matches!(it, b'0'..=b'9' | b'-')) {
            return Err("expected a string or an integer".into());
        }
        Ok(integer.into())
    }

    /// A user name or an id.
    pub(super) fn name(self) -> Parsed<Cow<'a, str>> {
        let name = self.word()?;
        let why = "expected 1 to 1,024 bytes without U+0000; null stands for none";
        check_name(&name).map_err(|_| why)?;
        Ok(name)
    }

    /// A string of MQTT, such as a topic.
    pub(super) fn checked<T: for<'t> TryFrom<&'t str, Error: Display>>(self) -> Parsed<T> {
        T::try_from(&self.word()?).map_err(|error| error.to_string())
    }

    /// Drivers quote 64-bit numbers, and SQL's `extract` adds a fraction, which is dropped.
    pub(super) fn number(self, range: RangeInclusive<u64>) -> Parsed<u64> {
        let whole = self.0.trim_matches('"').parse().ok();
        let real = || self.0.parse::<f64>().ok().filter(|it| *it >= 0.0);
        let number = whole.or_else(|| real().map(|it| it as u64));
        number.filter(|it| range.contains(it)).ok_or_else(|| {
            format!(
                "expected a number from {} to {}",
                range.start(),
                range.end()
            )
        })
    }

    pub(super) fn flag(self) -> Parsed<bool> {
        match self.0.trim_matches('"') {
            "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err("expected true or false".into()),
        }
    }

    /// The elements that are not null. An aggregate over an outer join gives `[null]`.
    pub(super) fn list(self) -> Parsed<Vec<Self>> {
        let list: Vec<Option<&RawValue>> =
            serde_json::from_str(self.0).map_err(|_| "expected a list")?;
        Ok(list
            .into_iter()
            .flatten()
            .map(|it| Self(it.get()))
            .collect())
    }

    /// The entries of an object, or of a list of pairs.
    pub(super) fn pairs(self) -> Parsed<Vec<(Cow<'a, str>, Self)>> {
        if let Ok(Fields(pairs)) = Fields::parse(self.0) {
            return Ok(pairs);
        }
        let pairs: Vec<(Cow<'_, str>, &RawValue)> = serde_json::from_str(self.0)
            .map_err(|_| "expected an object, or a list of [name, value]")?;
        Ok(Vec::from_iter(
            pairs
                .into_iter()
                .map(|(name, value)| (name, Self(value.get()))),
        ))
    }

    fn timestamp_ms(self) -> Parsed<u64> {
        let text = self.text()?;
        let respelled = || {
            text.replace(" UTC", "Z")
                .replace(" +", "+")
                .replace(" -", "-")
        };
        match text.parse::<Timestamp>().or_else(|_| respelled().parse()) {
            Ok(time) => u64::try_from(time.as_millisecond()).map_err(|_| "it is before 1970"),
            Err(_) if text == "-infinity" => Ok(0),
            Err(_) if text == "infinity" || text.starts_with("9999-12-3") => Ok(FOREVER_MS),
            Err(_) if text.parse::<DateTime>().is_ok() => {
                Err("it has no time zone; add Z for UTC, or an offset such as +02:00")
            }
            Err(_) => Err(
                "expected a time such as 2019-05-01T09:30:00Z; for Unix milliseconds, add _ms to \
                 the field's name",
            ),
        }
        .map_err(String::from)
    }
}

fn one_of<T>([first, second]: [&str; 2], a: Option<T>, b: Option<T>) -> Parsed<Option<T>> {
    if a.is_some() && b.is_some() {
        return Err(format!("give either \"{first}\" or \"{second}\", not both"));
    }
    Ok(a.or(b))
}

fn shortened(text: &str) -> String {
    let (start, rest) = text.split_at(text.floor_char_boundary(QUOTED_BYTES));
    [start, if rest.is_empty() { "" } else { "..." }].concat()
}
