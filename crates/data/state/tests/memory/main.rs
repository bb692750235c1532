//! Compares the estimates of memory with what the states allocate. The ceiling of memory relies on them.

#![expect(clippy::unwrap_used, reason = "tests")]

mod counting;
mod replica;
mod sessions;
mod shapes;
