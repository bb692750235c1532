//! The first byte of a row's key, which identifies its table. These values are part of the stored format.

pub(crate) const STREAM: u8 = b's';
pub(crate) const SESSION: u8 = b'a';
pub(crate) const COHORT: u8 = b'h';
pub(crate) const CLOCK: u8 = b'n';
pub(crate) const CONFIGURED: u8 = b'c';
pub(crate) const LIMITS: u8 = b'l';
pub(crate) const RECEIVED: u8 = b'q';
pub(crate) const RECEIVED_PLACES: u8 = b'p';
pub(crate) const RECEIVED_DIGESTS: u8 = b'd';
pub(crate) const KEY: u8 = b'i';
pub(crate) const KEY_CLOCK: u8 = b'j';
/// The row without a client id records whether events are enabled.
pub(crate) const EVENTS: u8 = b'e';
pub(crate) const WAITING: u8 = b'w';
pub(crate) const COOLDOWN: u8 = b'Q';
pub(crate) const PUSH_CURSOR: u8 = b'P';
pub(crate) const COPY_TOPICS: u8 = b'J';
/// The row without a position records their progress.
pub(crate) const ERASURE: u8 = b'E';
/// The summaries of the record's pages. The row without a number records from where on it is complete.
pub(crate) const ERASURE_RECORD: u8 = b'R';
pub(crate) const ERASURE_PAGE: u8 = b'B';
pub(crate) const FENCE: u8 = b'f';
pub(crate) const PREDECESSOR: u8 = b'F';
pub(crate) const CONNECTION: u8 = b'L';
pub(crate) const SHARE_GROUP: u8 = b'g';
pub(crate) const SKIPPED: u8 = b'k';
pub(crate) const RETAINED: u8 = b'r';
pub(crate) const CLEARING: u8 = b'y';
pub(crate) const SCHEDULED: u8 = b'D';
pub(crate) const EXPIRIES: u8 = b'X';
pub(crate) const OUTBOX: u8 = b'o';
pub(crate) const OUTBOX_USERS: u8 = b'O';
/// The rows of kept messages. Snapshots also carry messages from the log as rows of this table.
pub(crate) const KEPT: u8 = b'm';
pub(crate) const HISTORY: u8 = b'H';
pub(crate) const HISTORY_USERS: u8 = b'G';
pub(crate) const AWAITED_HISTORY: u8 = b'A';
pub(crate) const SINKS: u8 = b'S';
pub(crate) const TRIMMED: u8 = b't';
pub(crate) const VERSION: u8 = b'v';
/// One row per membership, as before data format 6.
pub(crate) const TOPIC_MEMBERSHIP: u8 = b'M';
pub(crate) const UNCONFIRMED_USER: u8 = b'U';
pub(crate) const MEMBERSHIP_PAGE: u8 = b'N';
pub(crate) const MEMBER_PARTITIONS: u8 = b'W';
pub(crate) const SESSION_PARTITIONS: u8 = b'u';
pub(crate) const DIRECTORY: u8 = b'Y';
pub(crate) const ERASED_CHAT: u8 = b'C';
