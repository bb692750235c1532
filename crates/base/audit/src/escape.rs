//! Escapes the characters with which a client's text could control a terminal, forge a line, or disguise the text around it.
//!
//! The escapes are those of JSON, so that escaping serialized JSON leaves it valid and its values unchanged.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Escapes a value that must stay on one line: control characters (C0, DEL and C1), line and paragraph separators, bidirectional controls,
/// and zero-width spaces. A backslash is not escaped, so escaping twice changes nothing.
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_where(text, is_unsafe)
}

/// Like [`escape`], but keeps line feeds and tabs: for text that is already laid out.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    escape_where(text, |it| is_unsafe(it) && it != '\n' && it != '\t')
}

fn escape_where(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match is_escaped(character) {
            true => write!(escaped, "\\u{:04x}", u32::from(character))
                .expect("writing to a String cannot fail"),
            false => escaped.push(character),
        }
    }
    Cow::Owned(escaped)
}

/// All of these are in the Basic Multilingual Plane, so four digits suffice. Joiners are not among them: some scripts and emoji need them.
fn is_unsafe(character: char) -> bool {
    let is_separator = matches!(character, '\u{2028}' | '\u{2029}');
    let is_bidirectional = matches!(
        character,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    );
    let is_invisible = matches!(character, '\u{200b}' | '\u{2060}' | '\u{feff}');
    character.is_control() || is_separator || is_bidirectional || is_invisible
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn controls_are_escaped_and_letters_are_not() {
        let text = "a\u{1b}\u{7f}\u{9b}\u{2028}\u{202e}\u{2066}\r\n";
        assert_eq!(
            escape(text),
            r"a\u001b\u007f\u009b\u2028\u202e\u2066\u000d\u000a"
        );
        assert_eq!(escape_lines("a\t\u{85}\r\n"), "a\t\\u0085\\u000d\n");
        let letters = "größe/温度/שלום/می\u{200c}شود\\";
        assert_eq!(escape(letters), letters);
    }

    #[test]
    fn json_keeps_its_values() {
        let every: String = ('\0'..='\u{ffff}').flat_map(|it| ['\\', it]).collect();
        let value = json!({ "\u{202e}": [every] });
        let escaped = escape_lines(&format!("{value:#}")).into_owned();
        assert!(!escaped.contains(|it| is_unsafe(it) && it != '\n'));
        assert_eq!(serde_json::from_str::<Value>(&escaped).unwrap(), value);
    }
}
