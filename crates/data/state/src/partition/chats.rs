//! The messenger's replicated state: memberships with their markers, edits and deletes, and the
//! cursor of push events. `record` extends the top-level module of its name.
//!
//! `sessions::topic_memberships` and `sessions::recipients` also serve the messenger. They work on
//! the rows and indexes of sessions, which are private to `sessions`.

mod amendments;
pub(super) mod memberships;
pub(super) mod push;
pub(crate) mod record;
