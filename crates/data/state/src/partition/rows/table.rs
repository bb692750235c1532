//! The first byte of a row's key, which identifies its table. These values are part of the stored format.

/// Declares each byte as a constant, from which its table builds keys, and as a variant of [`Table`].
macro_rules! tables {
    ($($(#[$doc:meta])* $name:ident = $byte:literal,)*) => {
        $($(#[$doc])* pub(crate) const $name: u8 = $byte;)*

        /// The tables, for a `match` that must not omit one. The compiler also refuses a byte that
        /// is used twice.
        #[allow(
            non_camel_case_types,
            clippy::upper_case_acronyms,
            reason = "the variants have the names of the constants"
        )]
        #[repr(u8)]
        pub(super) enum Table {
            $($name = $byte,)*
        }

        impl Table {
            /// Returns `None` if no table has this byte.
            pub(super) const fn of(byte: u8) -> Option<Self> {
                match byte {
                    $($name => Some(Self::$name),)*
                    _ => None,
                }
            }
        }
    };
}

tables! {
    STREAM = b's',
    SESSION = b'a',
    COHORT = b'h',
    CLOCK = b'n',
    CONFIGURED = b'c',
    LIMITS = b'l',
    RECEIVED = b'q',
    RECEIVED_PLACES = b'p',
    RECEIVED_DIGESTS = b'd',
    KEY = b'i',
    KEY_CLOCK = b'j',
    /// The row without a client id records whether events are enabled.
    EVENTS = b'e',
    WAITING = b'w',
    COOLDOWN = b'Q',
    PUSH_CURSOR = b'P',
    COPY_TOPICS = b'J',
    /// The row without a position records their progress.
    ERASURE = b'E',
    /// The summaries of the record's pages. The row without a number records from where on it is complete.
    ERASURE_RECORD = b'R',
    ERASURE_PAGE = b'B',
    FENCE = b'f',
    PREDECESSOR = b'F',
    CONNECTION = b'L',
    SHARE_GROUP = b'g',
    SKIPPED = b'k',
    RETAINED = b'r',
    CLEARING = b'y',
    SCHEDULED = b'D',
    EXPIRIES = b'X',
    OUTBOX = b'o',
    OUTBOX_USERS = b'O',
    /// The rows of kept messages. Snapshots also carry messages from the log as rows of this table.
    KEPT = b'm',
    HISTORY = b'H',
    HISTORY_USERS = b'G',
    AWAITED_HISTORY = b'A',
    SINKS = b'S',
    SINK_OMISSIONS = b'K',
    TRIMMED = b't',
    VERSION = b'v',
    /// One row per membership, as before data format 6.
    TOPIC_MEMBERSHIP = b'M',
    UNCONFIRMED_USER = b'U',
    MEMBERSHIP_PAGE = b'N',
    MEMBER_PARTITIONS = b'W',
    SESSION_PARTITIONS = b'u',
    DIRECTORY = b'Y',
    ERASED_CHAT = b'C',
    CLOSING_GROUP = b'Z',
}
