//! The macro that derives the writer and the reader of a type from one list of its fields.

/// Implements [`Wire`](super::Wire). The list, not the declaration of the type, gives the order of
/// the bytes. A missing field or variant, or a tag that is listed twice, does not compile.
///
/// ```text
/// layout! { struct Epoch(u64) }
/// layout! { struct Cursor { partition, floor, done } }
/// layout! { enum Backfill as u8 { NotBegun, Sending, Sent, Complete } }
/// layout! {
///     enum ReplayChange {
///         2 => Step { parity, cursors } since REPLAYS with (cursors),
///         3 => End(numbers) since REPLAY_TERMS,
///     }
/// }
/// ```
///
/// A variant begins with its tag, in one byte. With `as u8`, the tag is the discriminant.
/// `field: function` names another reader for a field, such as `read_compact`. `since` and `with`
/// give a variant's data format, as in [`formats!`](crate::version::formats).
///
/// An enum whose list is followed by `except { … }`, with variants that have no tag, gets the
/// methods `put_listed` and `read_listed` instead. Its own writer and reader handle the exceptions,
/// and call these for the rest.
macro_rules! layout {
    (struct $name:ident($inner:ty)) => {
        impl $crate::wire::Wire for $name {
            #[inline]
            fn put(&self, out: &mut impl bytes::BufMut) {
                $crate::wire::Wire::put(&self.0, out);
            }

            #[inline]
            fn read(buf: &mut bytes::Bytes, what: &'static str) -> $crate::wire::Decoded<Self> {
                $crate::wire::read::<$inner>(buf, what).map(Self)
            }
        }
    };

    (struct $name:ident { $($field:ident $(: $reader:ident)?),+ $(,)? }) => {
        impl $crate::wire::Wire for $name {
            fn put(&self, out: &mut impl bytes::BufMut) {
                $($crate::wire::Wire::put(&self.$field, out);)+
            }

            fn read(buf: &mut bytes::Bytes, _: &'static str) -> $crate::wire::Decoded<Self> {
                Ok(Self { $($field: layout!(@read buf, $name.$field $(, $reader)?)),+ })
            }
        }
    };

    (enum $name:ident as u8 { $($variant:ident),+ $(,)? }) => {
        impl $crate::wire::Wire for $name {
            fn put(&self, out: &mut impl bytes::BufMut) {
                match self {
                    $(Self::$variant)|+ => out.put_u8(*self as u8),
                }
            }

            fn read(buf: &mut bytes::Bytes, what: &'static str) -> $crate::wire::Decoded<Self> {
                match $crate::wire::read_u8(buf, what)? {
                    $(tag if tag == Self::$variant as u8 => Ok(Self::$variant),)+
                    _ => Err($crate::DecodeError::new(what, "unknown")),
                }
            }
        }
    };

    (enum $name:ident $variants:tt) => {
        layout! { enum $name $variants except {} }

        impl $crate::wire::Wire for $name {
            fn put(&self, out: &mut impl bytes::BufMut) {
                self.put_listed(out);
            }

            fn read(buf: &mut bytes::Bytes, what: &'static str) -> $crate::wire::Decoded<Self> {
                Self::read_listed($crate::wire::read_u8(buf, what)?, buf, what)
            }
        }
    };

    (
        enum $name:ident {
            $(
                $tag:literal => $variant:ident
                $({ $($field:ident $(: $field_reader:ident)?),+ })?
                $(( $($item:ident $(: $item_reader:ident)?),+ ))?
                since $since:ident $(with $parts:tt)?
            ),+ $(,)?
        }
        except {
            $(
                $exception:ident $exception_fields:tt
                since $exception_since:ident $(with $exception_parts:tt)?,
            )*
        }
    ) => {
        $crate::version::formats! {
            enum $name {
                $($variant $({ $($field),+ })? $(( $($item),+ ))? since $since $(with $parts)?,)+
                $($exception $exception_fields since $exception_since $(with $exception_parts)?,)*
            }
        }

        impl $name {
            fn put_listed(&self, out: &mut impl bytes::BufMut) {
                match self {
                    $(Self::$variant $({ $($field),+ })? $(( $($item),+ ))? => {
                        out.put_u8($tag);
                        $($($crate::wire::Wire::put($field, out);)+)?
                        $($($crate::wire::Wire::put($item, out);)+)?
                    })+
                    $(Self::$exception { .. } => unreachable!("the caller writes this variant"),)*
                }
            }

            #[deny(unreachable_patterns)]
            fn read_listed(
                tag: u8,
                buf: &mut bytes::Bytes,
                what: &'static str,
            ) -> $crate::wire::Decoded<Self> {
                match tag {
                    $($tag => Ok(Self::$variant
                        $({ $($field: layout!(@read buf, $variant.$field $(, $field_reader)?)),+ })?
                        $(( $(layout!(@read buf, $variant.$item $(, $item_reader)?)),+ ))?
                    ),)+
                    _ => Err($crate::DecodeError::new(what, "unknown")),
                }
            }
        }
    };

    (@read $buf:ident, $owner:ident.$field:ident) => {
        layout!(@read $buf, $owner.$field, $crate::wire::read)
    };
    (@read $buf:ident, $owner:ident.$field:ident, $reader:path) => {
        $reader($buf, concat!(stringify!($owner), ".", stringify!($field)))?
    };
}

pub(crate) use layout;
