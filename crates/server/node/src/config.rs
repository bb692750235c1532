//! The configuration of a node, merged from four layers: defaults, a file, the environment and flags.
//!
//! The struct `Settings` and its sections declare everything that can be set. Flags, environment variables, `--help` and the configuration reference
//! are derived from them. `magpie start` and `magpie check-config` both call [`NodeConfig::load`], which reports all problems at once.

mod address_clashes;
mod bounds;
mod changed_defaults;
pub(crate) mod cluster_issuer;
pub(crate) mod cluster_wide;
mod comparison;
mod effective;
mod entry;
mod flags;
mod keys;
mod layers;
mod log_level;
mod memory_max;
mod node_config;
mod problem;
mod reference;
pub(crate) mod risk;
pub(crate) mod rotation;
mod secrets;
mod settings;
mod toml_file;

pub use address_clashes::addresses_overlap;
pub(crate) use comparison::StartValues;
pub use effective::effective_settings;
pub use flags::ConfigArgs;
pub use keys::{top_keys, variable_of};
pub use layers::{Layers, key_of_variable};
pub use memory_max::MemoryMax;
pub use node_config::NodeConfig;
pub use problem::{Origin, Problem, Problems};
pub use reference::reference;
pub use settings::LogFormat;
use settings::Settings;
pub use toml_file::{listener_addresses_in, value_in};
