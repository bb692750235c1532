//! Selects the messages of a page by their kind.
//!
//! Edits, deletes and notices of erasures pass the filters by property. They need not have the properties of
//! the messages that they change, and a reader that missed one would show a text that is gone.

use magpie_codec::{ERASED_PROPERTY, MessageProperties};
use magpie_state::Archived;

use crate::proto;

/// The kinds of messages that a reader wants. The default is all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MessageKinds {
    /// Leaves out quiet messages, such as reactions.
    pub without_quiet: bool,
    /// Leaves out an edit if the page has a newer one of its original. The newest message must come first.
    pub without_superseded: bool,
    /// Only messages that have a user property with this name and this value.
    pub property: Option<(String, String)>,
}

impl MessageKinds {
    /// Whether a message with these properties is wanted.
    fn admits(&self, properties: Option<&MessageProperties>) -> bool {
        let Some(properties) = properties else {
            return self.property.is_none();
        };
        let pairs = || properties.user_properties.iter();
        let has = |(name, value): &(String, String)| {
            pairs().any(|it| it.0.as_str() == name && it.1.as_str() == value)
        };
        let is_selected = !(self.without_quiet && properties.is_quiet())
            && self.property.as_ref().is_none_or(has);
        is_selected
            || properties.claimed_amendments().next().is_some()
            || pairs().any(|it| it.0.as_str() == ERASED_PROPERTY)
    }

    pub(super) fn admits_archived(&self, message: &Archived<'_>) -> bool {
        !self.is_filter() || self.admits(message.properties().as_ref())
    }

    /// Whether any message is left out for its properties.
    pub(super) const fn is_filter(&self) -> bool {
        self.without_quiet || self.property.is_some()
    }

    pub(super) fn of(selection: &proto::HistorySelection) -> Self {
        let name = selection.property_name.clone();
        Self {
            without_quiet: selection.without_quiet,
            without_superseded: selection.without_superseded,
            property: name.zip(selection.property_value.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::Text;

    use super::*;

    /// The results for no filter, `without_quiet`, a property, and both.
    fn admitted(pairs: &[(&'static str, &'static str)]) -> [bool; 4] {
        let pairs = pairs.iter();
        let pairs = pairs.map(|it| (Text::from_static(it.0), Text::from_static(it.1)));
        let properties = MessageProperties {
            user_properties: pairs.collect(),
            ..MessageProperties::default()
        };
        [(false, false), (true, false), (false, true), (true, true)].map(|(without_quiet, has)| {
            let kinds = MessageKinds {
                without_quiet,
                without_superseded: false,
                property: has.then(|| ("thread".to_owned(), "7".to_owned())),
            };
            kinds.admits(Some(&properties).filter(|it| !it.user_properties.is_empty()))
        })
    }

    #[test]
    fn the_filters_combine() {
        let quiet = ("magpie-quiet", "");
        assert_eq!(admitted(&[]), [true, true, false, false]);
        assert_eq!(admitted(&[quiet]), [true, false, false, false]);
        assert_eq!(admitted(&[("thread", "8"), ("thread", "7")]), [true; 4]);
        assert_eq!(
            admitted(&[quiet, ("thread", "7")]),
            [true, false, true, false]
        );
        assert_eq!(
            admitted(&[("thread", "8"), ("other", "7")]),
            [true, true, false, false]
        );
    }

    #[test]
    fn edits_deletes_and_notices_pass_every_filter() {
        for name in ["magpie-edits", "magpie-deletes", "magpie-erased"] {
            assert_eq!(admitted(&[("magpie-quiet", ""), (name, "x")]), [true; 4]);
        }
    }
}
