//! What the commands of the `magpie` binary share: escaped output and the handling of signals.
//!
//! A crate with commands imports this one with `#[macro_use] extern crate`, so that the macros of
//! [`mod@print`] replace the standard ones in all of its modules.

// First, so that its macros also replace the standard ones in the other modules of this crate.
#[macro_use]
pub mod print;

pub mod build_note;
mod interrupt;

pub use interrupt::Interrupt;
