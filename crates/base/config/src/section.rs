//! Declares a section of the configuration, so that all facts about a setting are beside its field.

use crate::setting::path;
use crate::{Problem, Scope, Setting};

/// A struct that [`settings!`](crate::settings) has declared.
pub trait Section {
    /// The name of its TOML table; empty at the top level.
    const NAME: &'static str;

    /// Its settings, in the order of the source.
    fn settings() -> Vec<Setting>;

    /// Takes the values of all settings of one scope from `other`.
    fn copy_scope(&mut self, other: &Self, scope: Scope);

    /// The name and the message of each setting that is outside its declared bounds.
    fn out_of_bounds(&self) -> Vec<(&'static str, &'static str)>;

    /// Adds a problem for each setting that is outside its declared bounds.
    fn check_bounds(&self, problems: &mut Vec<Problem>) {
        for (name, what) in self.out_of_bounds() {
            problems.push(Problem::new(path(Self::NAME, name), what));
        }
    }
}

/// Declares a struct of settings, and implements `Default` and [`Section`] for it.
///
/// Each field has its default after `=`. Above it stand, in this order:
/// - The doc comment, which operators read in `--help` and in the dashboard. The reference shows
///   only its first paragraph, so that must have all that an operator acts on.
/// - `#[serde(...)]`, if the type needs it.
/// - `#[setting(SCOPE, PROPERTY = VALUE, ...)]`, with a [`Scope`] and any optional fields of
///   [`Setting`]. A field without it holds another section, or has `#[serde(skip)]`.
/// - `#[bounds(RANGE, MESSAGE)]`, if only a range of values is valid.
///
/// The test in this file has an example.
#[macro_export]
macro_rules! settings {
    (
        section = $section:literal;

        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident {$(
            $(#[doc = $comment:literal])*
            $(#[serde($($serde:tt)*)])?
            $(#[setting($scope:ident $(, $property:ident = $value:expr)* $(,)?)])?
            $(#[bounds($range:expr, $message:literal $(,)?)])?
            $field_visibility:vis $field:ident: $type:ty = $default:expr,
        )*}
    ) => {
        $(#[$attribute])*
        $visibility struct $name {$(
            $(#[doc = $comment])*
            $(#[serde($($serde)*)])?
            $field_visibility $field: $type,
        )*}

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }

        impl $crate::Section for $name {
            const NAME: &'static str = $section;

            fn settings() -> Vec<$crate::Setting> {
                use $crate::{Risk::*, Scope::*, Setting, Visibility::*};
                let mut all = Vec::new();
                $(
                    let (name, field_type) = (stringify!($field), stringify!($type));
                    let comment: &[&str] = &[$($comment),*];
                    $(all.push(Setting {
                        $($property: Some($value),)*
                        ..Setting::new($section, name, field_type, comment, $scope)
                    });)?
                )*
                all
            }

            fn copy_scope(&mut self, other: &Self, scope: $crate::Scope) {
                $($(if scope == $crate::Scope::$scope {
                    self.$field.clone_from(&other.$field);
                })?)*
            }

            fn out_of_bounds(&self) -> Vec<(&'static str, &'static str)> {
                let mut found = Vec::new();
                $($(if !($range).contains(&self.$field) {
                    found.push((stringify!($field), $message));
                })?)*
                found
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use crate::{Problem, Risk, Scope, Section, Visibility};

    settings! {
        section = "queue";

        struct Queue {
            /// The most messages
            /// in the queue.
            ///
            /// Older ones are dropped.
            #[setting(ClusterWide, risk = Lowering("messages are deleted"))]
            #[bounds(1..=100, "must be 1 to 100")]
            length: u32 = 10,
            /// The recipients.
            #[setting(Local, visibility = Secret)]
            urls: Option<Vec<String>> = None,
        }
    }

    #[test]
    fn a_declaration_gives_the_properties() {
        let [length, urls] = &Queue::settings()[..] else {
            panic!("two settings are declared");
        };
        assert_eq!(length.path(), "queue.length");
        let text = "The most messages in the queue.\n\nOlder ones are dropped.";
        assert_eq!(length.documentation, text);
        assert_eq!(length.summary(), "The most messages in the queue.");
        assert_eq!(length.risk, Some(Risk::Lowering("messages are deleted")));
        assert_eq!(urls.value_type, "String");
        assert_eq!(urls.visibility, Some(Visibility::Secret));
    }

    #[test]
    fn one_scope_is_copied_and_bounds_are_checked() {
        let mut queue = Queue::default();
        assert!(queue.out_of_bounds().is_empty());
        let other = Queue {
            length: 101,
            urls: Some(Vec::new()),
        };
        queue.copy_scope(&other, Scope::ClusterWide);
        assert_eq!(queue.urls, None);
        let mut problems = Vec::new();
        queue.check_bounds(&mut problems);
        assert_eq!(problems, [Problem::new("queue.length", "must be 1 to 100")]);
    }
}
