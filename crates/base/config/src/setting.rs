//! What a declaration says about one setting. [`settings!`](crate::settings) makes these values.

/// The declaration of a setting, without its default value, which is in its section's `Default`.
#[derive(Debug, Clone)]
pub struct Setting {
    /// The name of the TOML table; empty at the top level, whose keys are also flags.
    pub section: &'static str,
    /// The name in the table.
    pub name: &'static str,
    /// The name of the Rust type of its value, without any `Option` and `Vec` around it.
    pub value_type: &'static str,
    /// The doc comment as paragraphs, for `--help` and the API.
    pub documentation: String,
    /// Where and when a change takes effect.
    pub scope: Scope,
    /// How `check-config --print` shows the value. Numbers, paths and addresses need none.
    pub visibility: Option<Visibility>,
    /// Which changes of a cluster-wide setting delete data.
    pub risk: Option<Risk>,
    /// The placeholder for the value of the flag in `--help`, if the type does not give one.
    pub value_name: Option<&'static str>,
    /// The default in the reference, if it depends on the machine or on other settings.
    pub default_text: Option<&'static str>,
}

/// Where and when a change of a setting takes effect.
///
/// A setting must be equal on all nodes if the leader of a partition applies its value to all
/// clients, or if a client could escape it by choosing another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// On one node, at its next start.
    Local,
    /// On one node, at a reload. The code must read the value each time that it needs it.
    Reloaded,
    /// Never: the cluster stores the value when it forms.
    Fixed,
    /// At the next start, and nodes whose values differ raise an alarm. This is for values that a
    /// node needs before it can reach the control group, or to which it sends a secret.
    Equal,
    /// On all nodes while they run, because the control group holds the value. The code must read
    /// the value each time that it needs it.
    ClusterWide,
}

/// How much of a value may be printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Visibility {
    /// The whole value.
    Public,
    /// The scheme, host and port. The user name, password, path and query can all be credentials.
    Url,
    /// Nothing.
    Secret,
}

/// A kind of change that deletes data, with a message for the operator that names the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Risk {
    /// A change to a lower value, or to stricter rules.
    Lowering(&'static str),
    /// A change to a stricter limit, where zero means no limit.
    Limiting(&'static str),
}

impl Setting {
    /// A setting without optional properties, from its type and its comment as they are written.
    pub fn new(
        section: &'static str,
        name: &'static str,
        field_type: &'static str,
        comment: &[&str],
        scope: Scope,
    ) -> Self {
        let innermost = field_type.rsplit(['<', ':']).next().unwrap_or_default();
        let lines = Vec::from_iter(comment.iter().map(|line| line.trim()));
        let paragraphs = lines.split(|line| line.is_empty()).map(|it| it.join(" "));
        Self {
            section,
            name,
            value_type: innermost.trim_matches([' ', '>']),
            documentation: Vec::from_iter(paragraphs).join("\n\n"),
            scope,
            visibility: None,
            risk: None,
            value_name: None,
            default_text: None,
        }
    }

    /// The full name, `section.name`.
    pub fn path(&self) -> String {
        path(self.section, self.name)
    }

    /// The first paragraph of the doc comment, which is all that the reference shows.
    pub fn summary(&self) -> &str {
        self.documentation.lines().next().unwrap_or_default()
    }

    /// Whether the control group holds its value.
    pub fn is_cluster_wide(&self) -> bool {
        self.scope == Scope::ClusterWide
    }
}

pub(crate) fn path(section: &str, name: &str) -> String {
    match section {
        "" => name.to_owned(),
        section => format!("{section}.{name}"),
    }
}
