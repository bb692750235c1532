//! Substring search in the lists for operators.

/// A text to search for, in any letter case.
#[derive(Debug, Clone)]
pub struct Search(String);

impl Search {
    /// Searches for `text`; an empty one is found everywhere.
    pub fn new(text: &str) -> Self {
        Self(fold(text))
    }

    pub(super) fn is_in(&self, text: &str) -> bool {
        match text.is_ascii() && !text.bytes().any(|byte| byte.is_ascii_uppercase()) {
            true => text.contains(&self.0),
            false => fold(text).contains(&self.0),
        }
    }
}

/// Not `str::to_lowercase`, which gives a sigma another form at the end of a word, and so at the end of a search.
fn fold(text: &str) -> String {
    text.chars().flat_map(char::to_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::Search;

    #[test]
    fn a_part_is_found_in_any_letter_case() {
        for (part, text, is_found) in [
            ("one-1", "phone-17", true),
            ("PHONE", "phone-17", true),
            ("phone", "iPhone", true),
            ("ÖL", "Köln", true),
            ("ΟΣ", "ΚΟΣΜΟ", true),
            ("", "phone", true),
            ("p.one", "phone", false),
            ("phone-170", "phone-17", false),
        ] {
            assert_eq!(Search::new(part).is_in(text), is_found, "{part} in {text}");
        }
    }
}
