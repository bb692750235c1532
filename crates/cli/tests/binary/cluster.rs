//! Nodes as real processes, for what no stored plan of the simulation checks.
//! The tests are here because only this package knows where the binary is.

mod access;
mod enforced;
mod erasure;
mod faults;
mod foreseen;
mod groups;
mod history_pages;
mod losses;
mod messages;
mod operators;
mod passwords;
mod people;
mod probes;
mod replay;
mod rights;
mod rollback;
mod search;
mod secrets;
mod sessions;
mod shares;
mod split;
mod sys_topics;
mod top;
mod traces;
