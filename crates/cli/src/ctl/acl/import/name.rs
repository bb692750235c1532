//! EMQX's regular expressions for user names and client ids, of which a rule can express one name or a prefix.

use magpie_access::Who;

use super::draft::Draft;

/// The characters that have a meaning in a regular expression.
const SPECIAL: &str = r"\.^$*+?()[]{}|";

/// The name that a condition is about.
#[derive(Clone, Copy)]
pub(super) enum Name {
    User,
    Client,
}

impl Name {
    pub(super) const fn exactly(self, name: String) -> Who {
        match self {
            Self::User => Who::User(name),
            Self::Client => Who::Client(name),
        }
    }

    const fn starting_with(self, prefix: String) -> Who {
        match self {
            Self::User => Who::UserPrefix(prefix),
            Self::Client => Who::ClientPrefix(prefix),
        }
    }

    /// Restricts a rule to the names that a regular expression matches, if it has the form `^name$`, `^prefix` or `^prefix.*`.
    pub(super) fn restrict_to(self, expression: &str, draft: &mut Draft) {
        match expression.strip_prefix('^').map(split_literal) {
            Some((name, "$")) if !name.is_empty() => draft.restrict(self.exactly(name)),
            Some((prefix, "" | ".*" | ".*$")) if !prefix.is_empty() => {
                draft.restrict(self.starting_with(prefix));
            }
            _ => draft.drop_condition("a regular expression other than ^name$ and ^prefix"),
        }
    }
}

/// Returns the text that the start of an expression matches literally, and the rest of the expression.
fn split_literal(mut rest: &str) -> (String, &str) {
    let mut literal = String::new();
    loop {
        let mut chars = rest.chars();
        let next = match chars.next() {
            Some('\\') => chars.next().filter(char::is_ascii_punctuation),
            // A control character comes from an escape such as `\d`, which Erlang resolved although its author meant a class.
            other => other.filter(|it| !SPECIAL.contains(*it) && !it.is_control()),
        };
        let Some(next) = next else {
            return (literal, rest);
        };
        literal.push(next);
        rest = chars.as_str();
    }
}
