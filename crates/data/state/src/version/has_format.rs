//! Finds the data format that a record or a command needs, from its variant and its fields.

use super::Version;

/// A record, a command, or a part of one.
pub(crate) trait HasFormat {
    /// The oldest data format that has this value. A released result must never change.
    fn format(&self) -> Version;
}

/// Implements [`HasFormat`] from a list of all variants and fields. A missing one does not compile.
///
/// ```text
/// formats! { enum Reach { Subscribers since FIRST, ArchiveOnly since STORED_QOS0 } }
/// formats! { struct SessionProgress { cursors, inflight } with (inflight) }
/// ```
///
/// `since` names the feature that introduced a variant. `with` lists the values that can need a
/// newer format: fields, or expressions of them.
macro_rules! formats {
    (struct $name:ident { $($field:ident),+ } $(with ($($part:expr),+))?) => {
        impl $crate::version::HasFormat for $name {
            fn format(&self) -> $crate::Version {
                let Self { $($field),+ } = self;
                $(let _ = $field;)+
                $crate::Version::FIRST $($(.max($part.format()))+)?
            }
        }
    };

    (
        enum $name:ident {
            $(
                $variant:ident $({ $($field:ident),+ })? $(( $($item:ident),+ ))?
                since $since:ident $(with ($($part:expr),+))?
            ),+ $(,)?
        }
    ) => {
        impl $crate::version::HasFormat for $name {
            fn format(&self) -> $crate::Version {
                match self {
                    $(Self::$variant $({ $($field),+ })? $(( $($item),+ ))? => {
                        $($(let _ = $field;)+)?
                        $($(let _ = $item;)+)?
                        $crate::Version::$since $($(.max($part.format()))+)?
                    })+
                }
            }
        }
    };
}

pub(crate) use formats;

impl HasFormat for Version {
    fn format(&self) -> Version {
        *self
    }
}

impl<T: HasFormat> HasFormat for Box<T> {
    fn format(&self) -> Version {
        T::format(self)
    }
}

impl<T: HasFormat> HasFormat for Option<T> {
    fn format(&self) -> Version {
        self.as_ref().map_or(Version::FIRST, T::format)
    }
}

impl<T: HasFormat> HasFormat for [T] {
    fn format(&self) -> Version {
        self.iter().map(T::format).max().unwrap_or_default()
    }
}

/// The first value is a key, such as a number.
impl<K, T: HasFormat> HasFormat for (K, T) {
    fn format(&self) -> Version {
        self.1.format()
    }
}
