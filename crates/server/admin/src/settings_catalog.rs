//! The API's view of the individual settings. `magpie_node` declares and implements them.

use magpie_cluster::{SettingValues, SharedSettings};
use serde_json::Value;

/// A cluster-wide setting.
pub struct SettingDefinition {
    /// The key, with its section.
    pub name: String,
    /// The default, in its canonical form.
    pub default: Value,
    /// The text of the reference.
    pub description: &'static str,
}

/// Describes and validates the cluster-wide settings. Its errors are phrased to follow a name.
pub trait SettingsCatalog: Send + Sync {
    /// All of them, by name.
    fn definitions(&self) -> &[SettingDefinition];

    /// The value that each has on this node if `stored` is committed.
    fn values(&self, stored: &SharedSettings) -> SettingValues;

    /// Fails unless a cluster-wide setting has this name.
    fn check_name(&self, name: &str) -> Result<(), String>;

    /// Converts a value to its canonical form. Fails for a wrong name or type.
    fn parse(&self, name: &str, value: &Value) -> Result<Value, String>;

    /// The settings that are out of range or contradict each other, with their errors.
    fn problems(&self, values: &SettingValues) -> Vec<(String, String)>;

    /// The data that a change would delete.
    fn loss(&self, name: &str, from: &Value, to: &Value) -> Option<&'static str>;
}
