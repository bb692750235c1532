//! Building blocks for settings and for the files that an operator supplies.
//!
//! Each crate declares its own section of the configuration with [`settings!`]; `magpie-node` merges the sections. This crate
//! knows no individual setting.

pub mod confusable;
mod duration;
mod list;
mod problem;
mod secret;
mod section;
mod setting;
mod sharing;
mod text_file;

pub use duration::format_duration;
pub use list::list;
pub use problem::Problem;
pub use secret::{padded_secret, read_second_secret, read_secret, short_secret, trim_blank_lines};
pub use section::Section;
pub use setting::{Risk, Scope, Setting, Visibility};
pub use sharing::Sharing;
pub use text_file::{read_bounded, read_file, read_text, text, trim_secret, unmarked};
