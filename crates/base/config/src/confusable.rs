//! Finds invisible and look-alike characters, which get into settings and names that are copied from web pages and word processors.

/// Describes the first such character in text for machines, such as an address or a token.
pub fn find(text: &str) -> Option<String> {
    text.chars().find_map(|character| {
        let advice = match character {
            '\u{200c}' | '\u{200d}' => "an invisible character; remove it",
            '\u{201c}'..='\u{201f}' => "a typographic quotation mark; write \"",
            '\u{2018}'..='\u{201b}' => "a typographic quotation mark; write '",
            _ => invisible(character)?,
        };
        Some(describe(character, advice))
    })
}

/// Describes the first invisible character in a name. Typographic quotation marks are legitimate there, and some scripts need joiners.
pub fn find_invisible(text: &str) -> Option<String> {
    text.chars()
        .find_map(|character| Some(describe(character, invisible(character)?)))
}

pub(crate) const fn invisible(character: char) -> Option<&'static str> {
    match character {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => Some("a non-breaking space; write a plain one"),
        '\u{200b}' | '\u{2060}' | '\u{feff}' => Some("an invisible character; remove it"),
        _ => None,
    }
}

fn describe(character: char, advice: &str) -> String {
    format!("U+{:04X} is {advice}", u32::from(character))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_character_is_found_where_it_is_a_mistake() {
        assert_eq!(find("plain \"text\""), None);
        for text in ["a\u{a0}b", "\u{201c}a\u{201d}", "a\u{200d}"] {
            assert!(find(text).is_some(), "{text:?}");
        }
        assert!(find_invisible("ann\u{200b}").is_some());
        assert_eq!(find_invisible("\u{201c}a\u{200d}b\u{201d}"), None);
    }
}
