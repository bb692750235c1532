//! The first byte of a row's key, which identifies its table. These values are part of the stored format.

pub(super) const STREAM: u8 = b's';
pub(super) const SESSION: u8 = b'a';
pub(super) const COHORT: u8 = b'h';
pub(super) const CLOCK: u8 = b'n';
pub(super) const CONFIGURED: u8 = b'c';
pub(super) const LIMITS: u8 = b'l';
pub(super) const RECEIVED: u8 = b'q';
pub(super) const RECEIVED_PLACES: u8 = b'p';
pub(super) const RECEIVED_DIGESTS: u8 = b'd';
pub(super) const KEY: u8 = b'i';
pub(super) const KEY_CLOCK: u8 = b'j';
/// The row without a client id records whether events are enabled.
pub(super) const EVENTS: u8 = b'e';
pub(super) const WAITING: u8 = b'w';
pub(super) const COOLDOWN: u8 = b'Q';
pub(super) const PUSH_CURSOR: u8 = b'P';
pub(super) const COPY_TOPICS: u8 = b'J';
/// The row without a position records their progress.
pub(super) const ERASURE: u8 = b'E';
/// The summaries of the record's pages. The row without a number records from where on it is complete.
pub(super) const ERASURE_RECORD: u8 = b'R';
pub(super) const ERASURE_PAGE: u8 = b'B';
pub(super) const FENCE: u8 = b'f';
pub(super) const PREDECESSOR: u8 = b'F';
pub(super) const CONNECTION: u8 = b'L';
pub(super) const SHARE_GROUP: u8 = b'g';
pub(super) const SKIPPED: u8 = b'k';
pub(super) const RETAINED: u8 = b'r';
pub(super) const CLEARING: u8 = b'y';
pub(super) const SCHEDULED: u8 = b'D';
pub(super) const EXPIRIES: u8 = b'X';
pub(super) const OUTBOX: u8 = b'o';
pub(super) const OUTBOX_USERS: u8 = b'O';
/// The rows of kept messages. Snapshots also carry messages from the log as rows of this table.
pub(super) const KEPT: u8 = b'm';
pub(super) const HISTORY: u8 = b'H';
pub(super) const HISTORY_USERS: u8 = b'G';
pub(super) const AWAITED_HISTORY: u8 = b'A';
pub(super) const SINKS: u8 = b'S';
pub(super) const TRIMMED: u8 = b't';
pub(super) const VERSION: u8 = b'v';
/// One row per membership, as before data format 6.
pub(super) const TOPIC_MEMBERSHIP: u8 = b'M';
pub(super) const UNCONFIRMED_USER: u8 = b'U';
pub(super) const MEMBERSHIP_PAGE: u8 = b'N';
pub(super) const MEMBER_PARTITIONS: u8 = b'W';
pub(super) const SESSION_PARTITIONS: u8 = b'u';
pub(super) const DIRECTORY: u8 = b'Y';
pub(super) const ERASED_CHAT: u8 = b'C';
