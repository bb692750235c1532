//! Finds the characters that a terminal does not show, although they make a different name.

use std::fmt::Write as _;

use magpie_audit::escape;

/// Escapes control characters, invisible characters, and all white space except plain spaces
/// within the text.
pub(super) fn visible(text: &str) -> String {
    let start = text.len() - text.trim_start().len();
    let end = text.trim_end().len();
    let mut shown = String::new();
    for (at, character) in text.char_indices() {
        let is_unseen = match character {
            ' ' => at < start || at >= end,
            // Some scripts and emoji need joiners and selectors, but not behind ASCII.
            '\u{200c}' | '\u{200d}' | '\u{fe00}'..='\u{fe0f}' => text[..at]
                .chars()
                .next_back()
                .is_none_or(|it| it.is_ascii()),
            '\u{ad}' | '\u{34f}' | '\u{115f}' | '\u{1160}' | '\u{180e}' => true,
            '\u{2061}'..='\u{206f}' | '\u{2800}' | '\u{3164}' | '\u{ffa0}' => true,
            _ => character.is_whitespace(),
        };
        if is_unseen {
            let _ = write!(shown, "\\u{:04x}", u32::from(character));
        } else {
            shown.push(character);
        }
    }
    escape(&shown).into_owned()
}

/// Joins names, so that white space at the end of each is visible.
pub(super) fn joined(names: &[String]) -> String {
    Vec::from_iter(names.iter().map(|it| visible(it))).join(", ")
}

/// A warning if a name, which may follow a kind such as `user:`, is not what it looks like.
pub(super) fn warning(text: &str) -> Option<String> {
    let kind = text.split_inclusive(':').next();
    let (kind, name) = text.split_at(kind.filter(|it| it.ends_with(':')).map_or(0, str::len));
    let shown = visible(kind) + &visible(name);
    (shown != text).then(|| {
        format!("{shown} has white space or invisible characters, and matches only a name that has them too")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_cannot_be_seen_is_escaped() {
        assert_eq!(
            visible(" a b\u{a0}c\u{200d} "),
            r"\u0020a b\u00a0c\u200d\u0020"
        );
        for name in ["jane doe", "user:größe", "می\u{200c}شود", "❤\u{fe0f}", ""] {
            assert_eq!((visible(name).as_str(), warning(name)), (name, None));
        }
        assert!(warning("user: ann").is_some_and(|it| it.starts_with(r"user:\u0020ann ")));
    }
}
