//! The format strings of `-F`, with the same output as `mosquitto_sub`. An unknown sequence is printed literally.

use std::io::Write as _;

use jiff::Zoned;
use jiff::fmt::strtime::{BrokenDownTime, Config, PosixCustom};
use magpie_client::Incoming;
use magpie_codec::{MessageProperties, PacketId};

use super::json::{self, Payload};

/// A parsed format string.
#[derive(Debug)]
pub(super) struct Format {
    pieces: Vec<Piece>,
    needs_time: bool,
    is_escaping: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Piece {
    Text(Vec<u8>),
    /// A `%` field.
    Field(char, Layout),
    /// An `@` field, as a strftime conversion.
    Time(String),
    /// `@N`.
    Nanoseconds,
}

/// The flags, width and precision between `%` and the letter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Layout {
    is_left: bool,
    is_zero_padded: bool,
    width: usize,
    /// The precision: text is cut to this many bytes.
    length_max: Option<usize>,
}

const FIELDS: &str = "%ACDEFIJPRSUXjlmpqrtx";
/// The conversions of strftime that need no second letter.
const TIMES: &str = "aAbBcCdDeFgGhHIjklmMnpPrRsStTuUVwWxXyYzZ";
/// Wider than any terminal, but small enough that a typo cannot exhaust memory.
const WIDTH_MAX: usize = 100_000;

impl Format {
    pub(super) fn new(text: &str) -> Self {
        let mut pieces = Vec::new();
        let mut rest = text;
        while let Some(first) = rest.chars().next() {
            let after = &rest[first.len_utf8()..];
            let known = match first {
                '%' => field(after),
                '@' => time(after),
                '\\' => escaped(after),
                _ => None,
            };
            let (piece, after) =
                known.unwrap_or_else(|| (Piece::Text(String::from(first).into()), after));
            match (pieces.last_mut(), piece) {
                (Some(Piece::Text(before)), Piece::Text(more)) => before.extend(more),
                (_, piece) => pieces.push(piece),
            }
            rest = after;
        }
        let needs_time = pieces.iter().any(|piece| match piece {
            Piece::Time(_) | Piece::Nanoseconds => true,
            Piece::Field(field, _) => "IUjJ".contains(*field),
            Piece::Text(_) => false,
        });
        Self {
            pieces,
            needs_time,
            is_escaping: false,
        }
    }

    /// Whether to escape control characters in the fields of a message. Those of the format itself are kept.
    pub(super) fn escaping(self, is_escaping: bool) -> Self {
        Self {
            is_escaping,
            ..self
        }
    }

    /// Appends the formatted message to `line`.
    ///
    /// # Errors
    /// A message for the user if a field could not be formatted; the other fields are still written.
    pub(super) fn write(
        &self,
        incoming: &Incoming,
        is_pretty: bool,
        line: &mut Vec<u8>,
    ) -> Result<(), String> {
        let now = if self.needs_time {
            Zoned::now()
        } else {
            Zoned::default()
        };
        let mut outcome = Ok(());
        for piece in &self.pieces {
            let start = line.len();
            match piece {
                Piece::Text(text) => line.extend_from_slice(text),
                Piece::Time(conversion) => line.extend(strftime(conversion, &now).into_bytes()),
                Piece::Nanoseconds => {
                    line.extend(format!("{:09}", now.subsec_nanosecond()).into_bytes());
                }
                Piece::Field(field @ ('j' | 'J'), _) => {
                    let payload = match field {
                        'j' => Payload::Text,
                        _ => Payload::Json,
                    };
                    match json::message(incoming, &now, payload) {
                        Ok(json) if is_pretty => line.extend(json::pretty(&json)),
                        Ok(json) => line.extend(json.into_bytes()),
                        Err(error) => outcome = Err(error),
                    }
                }
                Piece::Field(field, layout) => write_field(*field, *layout, incoming, &now, line),
            }
            if self.is_escaping && matches!(piece, Piece::Field(..)) {
                super::escape_from(start, line);
            }
        }
        outcome
    }
}

fn field(text: &str) -> Option<(Piece, &str)> {
    let mut layout = Layout::default();
    let mut rest = text;
    if let Some(after) = rest.strip_prefix('-') {
        layout.is_left = true;
        rest = after;
    }
    if let Some(after) = rest.strip_prefix('0') {
        layout.is_zero_padded = true;
        rest = after;
    }
    (layout.width, rest) = number(rest);
    if let Some(after) = rest.strip_prefix('.') {
        let (length_max, after) = number(after);
        layout.length_max = Some(length_max);
        rest = after;
    }
    let letter = rest.chars().next().filter(|it| FIELDS.contains(*it))?;
    Some((Piece::Field(letter, layout), &rest[1..]))
}

fn number(text: &str) -> (usize, &str) {
    let rest = text.trim_start_matches(|it: char| it.is_ascii_digit());
    let digits = &text[..text.len() - rest.len()];
    let number = digits.bytes().fold(0, |number, digit| {
        (number * 10 + usize::from(digit - b'0')).min(WIDTH_MAX)
    });
    (number, rest)
}

fn time(text: &str) -> Option<(Piece, &str)> {
    let letter = text.chars().next()?;
    let piece = match letter {
        '@' => Piece::Text(b"@".to_vec()),
        'N' => Piece::Nanoseconds,
        _ if TIMES.contains(letter) => Piece::Time(format!("%{letter}")),
        _ => return None,
    };
    Some((piece, &text[1..]))
}

fn escaped(text: &str) -> Option<(Piece, &str)> {
    let byte = match text.chars().next()? {
        '\\' => b'\\',
        '0' => 0,
        'a' => 7,
        'e' => 27,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 11,
        _ => return None,
    };
    Some((Piece::Text(vec![byte]), &text[1..]))
}

fn strftime(conversion: &str, now: &Zoned) -> String {
    let config = Config::new().custom(PosixCustom::new()).lenient(true);
    let time = BrokenDownTime::from(now);
    time.to_string_with_config(&config, conversion)
        .unwrap_or_else(|_| conversion.to_owned())
}

/// Writes a field in its width. A property that the message lacks is blank.
fn write_field(field: char, layout: Layout, incoming: &Incoming, now: &Zoned, line: &mut Vec<u8>) {
    let none = MessageProperties::default();
    let properties = incoming.properties.as_deref().unwrap_or(&none);
    match field {
        '%' => line.push(b'%'),
        't' => layout.text(incoming.topic.as_str(), line),
        'C' => layout.text(properties.content_type.as_deref().unwrap_or_default(), line),
        'R' => {
            // An absent response topic is not even padded.
            if let Some(topic) = &properties.response_topic {
                layout.text(topic.as_str(), line);
            }
        }
        'I' => layout.text(&strftime("%FT%T%z", now), line),
        'l' => layout.number(Some(incoming.payload.len()), line),
        'm' => {
            let packet_id = incoming.packet_id.map_or(0, PacketId::number);
            layout.number(Some(packet_id), line);
        }
        'A' => layout.number(incoming.topic_alias, line),
        'E' => layout.number(properties.expiry_interval_s, line),
        'F' => layout.number(properties.payload_format.map(json::indicator), line),
        'S' => layout.number(incoming.subscription_ids.first(), line),
        'D' => line.extend_from_slice(properties.correlation_data.as_deref().unwrap_or_default()),
        'P' => {
            let pairs = properties.user_properties.iter();
            let pairs: Vec<_> = pairs
                .map(|(name, value)| format!("{name}:{value}"))
                .collect();
            line.extend(pairs.join(" ").into_bytes());
        }
        'q' => line.push(b'0' + u8::from(incoming.qos)),
        'r' => line.push(b'0' + u8::from(incoming.retain)),
        'U' => {
            let time = now.timestamp();
            let (seconds, nanoseconds) = (time.as_second(), time.subsec_nanosecond());
            line.extend(format!("{seconds}.{nanoseconds:09}").into_bytes());
        }
        'p' => layout.payload(&incoming.payload, 1, |byte, line| line.push(byte), line),
        'x' => layout.payload(
            &incoming.payload,
            2,
            |byte, line| put(format_args!("{byte:02x}"), line),
            line,
        ),
        _ => layout.payload(
            &incoming.payload,
            2,
            |byte, line| put(format_args!("{byte:02X}"), line),
            line,
        ),
    }
}

fn put(text: std::fmt::Arguments<'_>, line: &mut Vec<u8>) {
    line.write_fmt(text).expect("writing to a Vec cannot fail");
}

impl Layout {
    /// Widths count bytes, as in C, but a character is never split.
    fn text(self, text: &str, line: &mut Vec<u8>) {
        let length = self.length_max.unwrap_or(usize::MAX);
        let text = &text[..text.floor_char_boundary(length)];
        let padding = std::iter::repeat_n(b' ', self.width.saturating_sub(text.len()));
        if self.is_left {
            line.extend_from_slice(text.as_bytes());
            line.extend(padding);
        } else {
            line.extend(padding);
            line.extend_from_slice(text.as_bytes());
        }
    }

    fn number(self, number: Option<impl ToString>, line: &mut Vec<u8>) {
        let width = self.width;
        match (number.map(|number| number.to_string()), self.is_left) {
            (None, _) => line.extend(std::iter::repeat_n(self.pad(), width)),
            (Some(number), true) => put(format_args!("{number:<width$}"), line),
            (Some(number), false) => {
                line.extend(std::iter::repeat_n(
                    self.pad(),
                    width.saturating_sub(number.len()),
                ));
                line.extend(number.into_bytes());
            }
        }
    }

    /// A payload is cut to the width.
    fn payload(
        self,
        payload: &[u8],
        characters_per_byte: usize,
        write: fn(u8, &mut Vec<u8>),
        line: &mut Vec<u8>,
    ) {
        let payload = match self.width {
            0 => payload,
            width => &payload[..payload.len().min(width / characters_per_byte)],
        };
        let padding = self
            .width
            .saturating_sub(payload.len() * characters_per_byte);
        if !self.is_left {
            line.extend(std::iter::repeat_n(self.pad(), padding));
        }
        payload.iter().for_each(|byte| write(*byte, line));
        if self.is_left {
            line.extend(std::iter::repeat_n(b' ', padding));
        }
    }

    const fn pad(self) -> u8 {
        if self.is_zero_padded { b'0' } else { b' ' }
    }
}

#[cfg(test)]
mod tests;
