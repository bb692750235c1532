//! ACL rules that come with a client's credentials: in a token, or in a response of the HTTP authenticator.
//!
//! They belong to one connection and are never stored. Unlike the cluster's rules, they can depend on QoS and the RETAIN flag.

use crate::{Action, Effect, Modes, Pattern, Subject};

/// The ACL of one client. A deny wins over any allow, whatever their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnRules {
    /// The rules; may be empty.
    pub rules: Vec<OwnRule>,
    /// Whether everything that these rules do not allow is denied, even if a rule of the cluster allows it.
    pub is_exhaustive: bool,
}

/// One rule of a client's ACL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnRule {
    /// Allow or deny.
    pub effect: Effect,
    /// The action that the rule applies to.
    pub action: Action,
    /// The topics that the rule applies to.
    pub pattern: Pattern,
    /// Whether the pattern's wildcards are compared literally. An allow then matches only the identical filter. A deny also matches wider filters, which
    /// would receive the same messages.
    pub is_exact: bool,
    /// The QoS levels and RETAIN flags that the rule applies to. The RETAIN flag is ignored for subscriptions.
    pub modes: Modes,
    /// The messages that an allow of history applies to.
    pub period: Period,
}

/// A range of publication times, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    /// The start of the range, inclusive.
    pub from_ms: u64,
    /// The end of the range, exclusive.
    pub until_ms: u64,
}

impl Period {
    /// All times.
    pub const ALWAYS: Self = Self {
        from_ms: 0,
        until_ms: u64::MAX,
    };
}

/// The operation that an ACL check is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Publish,
    Subscribe,
    /// Receiving a message that was sent under an earlier subscription.
    Read,
    History,
}

impl Operation {
    pub(crate) const fn action(self) -> Action {
        match self {
            Self::Publish => Action::Publish,
            Self::Subscribe | Self::Read => Action::Subscribe,
            Self::History => Action::History,
        }
    }
}

impl OwnRules {
    /// The modes in which the rules with this effect apply to an operation on `filter`.
    pub(crate) fn modes(
        &self,
        effect: Effect,
        subject: &Subject,
        operation: Operation,
        filter: &str,
    ) -> Modes {
        let mut modes = Modes::NONE;
        for rule in &self.rules {
            if rule.effect == effect && rule.matches(subject, operation, filter) {
                modes = modes
                    | match operation {
                        Operation::Publish => rule.modes,
                        Operation::Subscribe | Operation::Read => rule.modes.ignoring_retain(),
                        // History has messages of several QoS levels, so a deny of any of them denies it.
                        Operation::History => Modes::ALL,
                    };
                if modes == Modes::ALL {
                    break;
                }
            }
        }
        modes
    }
}

impl OwnRule {
    /// A rule without conditions.
    pub const fn new(effect: Effect, action: Action, pattern: Pattern) -> Self {
        Self {
            effect,
            action,
            pattern,
            is_exact: false,
            modes: Modes::ALL,
            period: Period::ALWAYS,
        }
    }

    pub(crate) fn matches(&self, subject: &Subject, operation: Operation, filter: &str) -> bool {
        if !self.action.includes(self.effect, operation.action()) {
            return false;
        }
        match (self.effect, self.is_exact) {
            (Effect::Allow, true) if !matches!(operation, Operation::Read | Operation::History) => {
                self.pattern.as_str() == filter
            }
            (Effect::Allow, _) => self.pattern.covers(filter, subject),
            (Effect::Deny, false) => self.pattern.overlaps(filter, subject),
            (Effect::Deny, true) => includes(filter, self.pattern.as_str()),
        }
    }
}

/// Whether the filter `wide` matches every topic that the filter `narrow` matches.
fn includes(wide: &str, narrow: &str) -> bool {
    // Section 4.7.2: a leading wildcard does not match topics that begin with `$`.
    if narrow.starts_with('$') && wide.starts_with(['+', '#']) {
        return false;
    }
    // Every topic has a first level.
    let wide = if wide == "+/#" { "#" } else { wide };
    let mut narrow = narrow.split('/');
    for level in wide.split('/') {
        if level == "#" {
            return true;
        }
        let fits = |other| other == level || (level == "+" && other != "#");
        if !narrow.next().is_some_and(fits) {
            return false;
        }
    }
    narrow.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_includes_itself_and_narrower_ones() {
        for (wide, narrow, expected) in [
            ("a/b", "a/b", true),
            ("a/+", "a/b", true),
            ("a/#", "a", true),
            ("a/#", "a/+/#", true),
            ("+/#", "#", true),
            ("$SYS/#", "$SYS/a", true),
            ("#", "$SYS/a", false),
            ("a/+", "a/#", false),
            ("a/b", "a/+", false),
            ("a", "a/b", false),
            ("a/+", "a", false),
        ] {
            assert_eq!(includes(wide, narrow), expected, "{wide} {narrow}");
        }
    }
}
