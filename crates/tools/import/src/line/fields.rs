//! Reads the fields of a JSON object in the spellings that databases use.

use std::borrow::Cow;
use std::fmt::{self, Display};
use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use jiff::civil::DateTime;
use magpie_access::check_name;
use magpie_codec::Text;
use serde::de::{Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// Stands for "infinity". It is the largest integer that JavaScript clients read exactly.
const FOREVER_MS: u64 = (1 << 53) - 1;
/// As seconds, these are from 1985 to 2096. As milliseconds, they are in early 1970.
const UNIX_SECONDS: RangeInclusive<u64> = 500_000_000..=4_000_000_000;
/// No line has nearly as many fields, and no time is nearly as long.
const FIELDS_MAX: usize = 100;
const TIME_BYTES_MAX: usize = 200;
/// An error quotes this much of a name or a value.
const QUOTED_BYTES: usize = 60;

/// The error is a sentence for the operator.
pub(crate) type Parsed<T> = Result<T, String>;

/// The fields that are not null and not taken yet, in their order.
pub(super) struct Fields<'a> {
    entries: Vec<(Cow<'a, str>, Value<'a>)>,
    trusts_units: bool,
}

/// Passes each entry of an object, or each element of a list without a name, to a function. It
/// collects nothing, because a long line can have millions of them.
struct Each<F>(F);

/// The text of a valid JSON value.
#[derive(Clone, Copy)]
pub(super) struct Value<'a>(&'a str);

impl<'a> Fields<'a> {
    /// The outer error is one of syntax.
    pub(super) fn parse(json: &'a str) -> serde_json::Result<Parsed<Self>> {
        let mut entries = Vec::with_capacity(12);
        let taken = Value(json).for_each(|name, value| {
            if entries.len() == FIELDS_MAX {
                return Err(format!("it has more than {FIELDS_MAX} fields"));
            }
            if let Some(name) = name.filter(|_| !value.is_null()) {
                entries.push((name.text()?, value));
            }
            Ok(())
        })?;
        Ok(taken.map(|()| Self {
            entries,
            trusts_units: false,
        }))
    }

    /// Accepts milliseconds that look like seconds. A dump writes what clients have stored.
    pub(super) const fn trust_units(&mut self, is_trusted: bool) {
        self.trusts_units = is_trusted;
    }

    pub(super) fn peek(&self, name: &str) -> Option<Value<'a>> {
        self.entries.iter().find(|it| it.0 == name).map(|it| it.1)
    }

    #[inline]
    pub(super) fn optional<T>(
        &mut self,
        name: &str,
        read: impl FnOnce(Value<'a>) -> Parsed<T>,
    ) -> Parsed<Option<T>> {
        let Some(at) = self.entries.iter().position(|it| it.0 == name) else {
            return Ok(None);
        };
        let (_, value) = self.entries.remove(at);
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
        // Only a mute may be in the future. One that ended before 1970 stands for none.
        let ancient_ms = (latest_ms == u64::MAX).then_some(0);
        let text = self.optional(names[0], |it| {
            past(
                it.timestamp_ms()?
                    .or(ancient_ms)
                    .ok_or("it is before 1970")?,
            )
        })?;
        let checks_unit = !self.trusts_units;
        let number = self.optional(names[1], |it| match it.number(0..=u64::MAX)? {
            ms if checks_unit && UNIX_SECONDS.contains(&ms) => {
                Err("it is in seconds; multiply it by 1000".into())
            }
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
        self.entries.first().map_or(Ok(()), |(name, _)| {
            let name = shortened(name);
            Err(format!(
                "the field {name:?} is unknown in a {kind}, or repeated"
            ))
        })
    }
}

impl<'a, F: FnMut(Option<Value<'a>>, Value<'a>) -> Parsed<()>> Visitor<'a> for Each<F> {
    type Value = Parsed<()>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or a list")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Parsed<()>, A::Error> {
        let mut result = Ok(());
        while let Some((name, value)) = map.next_entry::<&RawValue, &RawValue>()? {
            result = result.and_then(|()| (self.0)(Some(Value(name.get())), Value(value.get())));
        }
        Ok(result)
    }

    fn visit_seq<A: SeqAccess<'a>>(mut self, mut list: A) -> Result<Parsed<()>, A::Error> {
        let mut result = Ok(());
        while let Some(value) = list.next_element::<&RawValue>()? {
            result = result.and_then(|()| (self.0)(None, Value(value.get())));
        }
        Ok(result)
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
        let word = if self.0.starts_with('"') {
            self.text()?
        } else {
            // Data frames turn an integer column that has nulls into floats.
            let integer = self.0.strip_suffix(".0").unwrap_or(self.0);
            if !integer.bytes().all(|it| matches!(it, b'0'..=b'9' | b'-')) {
                return Err("expected a string or an integer".into());
            }
            integer.into()
        };
        if word.len() > Text::BYTES_MAX {
            return Err("it is longer than 65,535 bytes".into());
        }
        Ok(word)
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

    /// Visits the elements that are not null. An aggregate over an outer join gives `[null]`.
    pub(super) fn for_each_element(self, mut visit: impl FnMut(Self) -> Parsed<()>) -> Parsed<()> {
        const EXPECTED: &str = "expected a list";
        if !self.0.starts_with('[') {
            return Err(EXPECTED.into());
        }
        let visited = self.for_each(|_, it| if it.is_null() { Ok(()) } else { visit(it) });
        visited.map_err(|_| EXPECTED)?
    }

    /// Visits the entries of an object that are not null, or those of a list of pairs.
    pub(super) fn for_each_pair(
        self,
        mut visit: impl FnMut(&str, Self) -> Parsed<()>,
    ) -> Parsed<()> {
        const EXPECTED: &str = "expected an object, or a list of [name, value]";
        if !self.0.starts_with(['[', '{']) {
            return Err(EXPECTED.into());
        }
        let visited = self.for_each(|name, value| match name {
            Some(_) if value.is_null() => Ok(()),
            Some(name) => visit(&name.text()?, value),
            None => {
                let (name, value): (String, &RawValue) =
                    serde_json::from_str(value.0).map_err(|_| EXPECTED)?;
                visit(&name, Self(value.get()))
            }
        });
        visited.map_err(|_| EXPECTED)?
    }

    fn for_each(
        self,
        visit: impl FnMut(Option<Self>, Self) -> Parsed<()>,
    ) -> serde_json::Result<Parsed<()>> {
        let mut parser = serde_json::Deserializer::from_str(self.0);
        let visited = parser.deserialize_any(Each(visit))?;
        parser.end()?;
        Ok(visited)
    }

    fn is_null(self) -> bool {
        self.0 == "null"
    }

    /// Returns `None` for a time before 1970.
    fn timestamp_ms(self) -> Parsed<Option<u64>> {
        let text = self.text()?;
        let text = &text[..text.floor_char_boundary(TIME_BYTES_MAX)];
        let respelled = || {
            text.replace(" UTC", "Z")
                .replace(" +", "+")
                .replace(" -", "-")
        };
        match text.parse::<Timestamp>().or_else(|_| respelled().parse()) {
            Ok(time) => Ok(u64::try_from(time.as_millisecond()).ok()),
            Err(_) if text.ends_with(" BC") => Ok(None),
            Err(_) if text == "-infinity" => Ok(Some(0)),
            Err(_) if text == "infinity" || is_end_of_calendar(text) => Ok(Some(FOREVER_MS)),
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

/// Whether a time is on the last days of 9999 or later. East of UTC, the last one ends in 10000.
fn is_end_of_calendar(text: &str) -> bool {
    let year = text.split_once('-').and_then(|it| it.0.parse::<u32>().ok());
    text.starts_with("9999-12-3") || year > Some(9999) && text.matches('-').count() >= 2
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
