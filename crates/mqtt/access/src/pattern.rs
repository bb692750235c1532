//! Patterns: topic filters with placeholders for the user name and the client id.

mod template;

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use magpie_codec::{TopicError, TopicFilter};
use serde::{Deserialize, Serialize};

use crate::Subject;
pub(crate) use template::Template;

/// The maximum length of a pattern in bytes.
pub const PATTERN_BYTES_MAX: usize = 4096;
/// The maximum number of levels in a pattern.
pub const PATTERN_LEVELS_MAX: usize = 128;

/// A topic filter in whose levels `%u` stands for the subject's user name and `%c` for its client id.
///
/// A level with a placeholder is compared literally and as a whole: no character of a name acts as a wildcard or a level separator. A pattern with `%u`
/// matches nothing for a subject without a user name.
#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Pattern {
    text: Arc<str>,
    /// Never empty; [`Level::Rest`] only as the last.
    levels: Arc<[Level]>,
}

/// One level of a pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Level {
    /// Matches exactly this text.
    Literal(Box<str>),
    /// Matches exactly this text, after the names are substituted.
    Template(Template),
    /// `+`
    Any,
    /// `#`
    Rest,
}

/// Why a text is not a valid pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// The pattern is empty or has a misplaced wildcard.
    #[error("the pattern is not a valid topic filter: {0}")]
    Topic(#[from] TopicError),
    /// More than [`PATTERN_BYTES_MAX`].
    #[error("a pattern must have at most {PATTERN_BYTES_MAX} bytes")]
    TooLong,
    /// More than [`PATTERN_LEVELS_MAX`].
    #[error("a pattern must have at most {PATTERN_LEVELS_MAX} levels")]
    TooDeep,
    /// The pattern starts with `$share/`. ACL rules apply to the filter after the share name.
    #[error("write the pattern without $share/NAME/: ACL rules also apply to shared subscriptions")]
    Shared,
}

impl Pattern {
    /// The pattern as the operator wrote it.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// A pattern in which `%u` and `%c` are plain text.
    ///
    /// # Errors
    /// See [`PatternError`].
    pub fn verbatim(text: &str) -> Result<Self, PatternError> {
        Self::parse(text.to_owned(), |_| None)
    }

    /// The text with the subject's names filled in. `None` if the subject lacks a name, or if a name would act as a wildcard.
    pub fn filled(&self, subject: &Subject) -> Option<String> {
        let levels = self
            .text
            .split('/')
            .map(|level| match Template::parse(level) {
                Some(template) => template.filled(subject),
                None => Some(level.to_owned()),
            });
        Some(levels.collect::<Option<Vec<_>>>()?.join("/"))
    }

    /// Whether each name that the pattern uses stays within its level, and does not turn it into a `$` topic.
    pub fn is_safe(&self, subject: &Subject) -> bool {
        let mut levels = self.levels.iter().enumerate();
        levels.all(|(at, level)| match level {
            Level::Template(template) => template.is_safe(subject, at == 0),
            Level::Literal(_) | Level::Any | Level::Rest => true,
        })
    }

    fn parse(text: String, template: fn(&str) -> Option<Template>) -> Result<Self, PatternError> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(PatternError::TooLong);
        }
        if text.starts_with("$share/") {
            return Err(PatternError::Shared);
        }
        let filter = TopicFilter::try_from(text.as_str())?;
        let levels = filter.levels().map(|level| match level {
            "+" => Level::Any,
            "#" => Level::Rest,
            _ => template(level).map_or_else(|| Level::Literal(level.into()), Level::Template),
        });
        let mut levels: Vec<_> = levels.collect();
        if levels.len() > PATTERN_LEVELS_MAX {
            return Err(PatternError::TooDeep);
        }
        if levels == [Level::Any, Level::Rest] {
            // Every topic has a level, so `+/#` equals `#`. A comparison level by level would miss that.
            levels = vec![Level::Rest];
        }
        Ok(Self {
            text: text.into(),
            levels: levels.into(),
        })
    }

    pub(crate) fn levels(&self) -> &[Level] {
        &self.levels
    }

    /// Whether this pattern, as an allow, matches every topic that `filter` matches. A topic counts as a filter without wildcards.
    pub(crate) fn covers(&self, filter: &str, subject: &Subject) -> bool {
        let left = self.walk(filter, |level, asked, is_first| match level {
            Level::Any | Level::Rest => true,
            Level::Literal(literal) => asked == &**literal,
            Level::Template(template) => {
                template.equals(asked, subject) && template.is_safe(subject, is_first)
            }
        });
        matches!(left, Some(Left { filter: None, .. }))
    }

    /// Whether some topic is matched by both `filter` and this pattern.
    pub(crate) fn overlaps(&self, filter: &str, subject: &Subject) -> bool {
        let left = self.walk(filter, |level, asked, is_first| match level {
            level if asked == "+" => level.is_met_by_wildcard(subject, is_first),
            Level::Any | Level::Rest => true,
            Level::Literal(literal) => asked == &**literal,
            Level::Template(template) => template.equals(asked, subject),
        });
        match left {
            Some(Left { filter: None, .. }) => true,
            // The `#` matches whatever the pattern's remaining levels are.
            Some(Left {
                filter: Some("#"),
                levels,
                is_first,
            }) => levels
                .iter()
                .zip(first_of(is_first))
                .all(|(level, is_first)| level.is_met_by_wildcard(subject, is_first)),
            _ => false,
        }
    }

    /// Walks pattern and filter, level by level, up to a `#` or the end of either. `None` if a level does not fit.
    fn walk<'a>(
        &'a self,
        filter: &'a str,
        fits: impl Fn(&Level, &str, bool) -> bool,
    ) -> Option<Left<'a>> {
        let is_dollar = filter.starts_with('$');
        let mut left = Left {
            filter: Some(filter),
            levels: &self.levels,
            is_first: true,
        };
        while let Some((level, levels)) = left.levels.split_first() {
            // Section 4.7.2: a leading wildcard does not match topics that begin with `$`.
            let is_wild = matches!(level, Level::Any | Level::Rest);
            if is_wild && left.is_first && is_dollar {
                return None;
            }
            if *level == Level::Rest {
                left.filter = None;
                break;
            }
            let (asked, next) = split(left.filter?);
            if asked == "#" {
                break;
            }
            if !fits(level, asked, left.is_first) {
                return None;
            }
            left = Left {
                filter: next,
                levels,
                is_first: false,
            };
        }
        Some(left)
    }
}

/// The levels that remain after a walk.
struct Left<'a> {
    /// `None` if the filter has ended, or the pattern has `#` for all of it.
    filter: Option<&'a str>,
    levels: &'a [Level],
    is_first: bool,
}

impl Level {
    /// Whether a wildcard of a filter can stand for this level.
    pub(crate) fn is_met_by_wildcard(&self, subject: &Subject, is_first: bool) -> bool {
        match self {
            // Section 4.7.2: a leading wildcard does not match topics that begin with `$`.
            Self::Literal(literal) => !(is_first && literal.starts_with('$')),
            Self::Template(template) => {
                template.exists(subject) && !(is_first && template.is_dollar(subject))
            }
            Self::Any | Self::Rest => true,
        }
    }
}

/// Yields `is_first`, then false forever.
fn first_of(is_first: bool) -> impl Iterator<Item = bool> {
    std::iter::once(is_first).chain(std::iter::repeat(false))
}

/// The first level, and the rest after its slash.
pub(crate) fn split(filter: &str) -> (&str, Option<&str>) {
    match filter.as_bytes().iter().position(|byte| *byte == b'/') {
        Some(at) => (&filter[..at], Some(&filter[at + 1..])),
        None => (filter, None),
    }
}

impl TryFrom<String> for Pattern {
    type Error = PatternError;

    fn try_from(text: String) -> Result<Self, PatternError> {
        Self::parse(text, Template::parse)
    }
}

impl TryFrom<&str> for Pattern {
    type Error = PatternError;

    fn try_from(text: &str) -> Result<Self, PatternError> {
        Self::try_from(text.to_owned())
    }
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> Self {
        pattern.as_str().to_owned()
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Pattern {}

impl Hash for Pattern {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.text, f)
    }
}
