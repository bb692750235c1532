//! The values of the cluster-wide settings, and the rules by which files decide them (ADR 57).
//!
//! This module knows no individual setting. A node derives the next revision from the current one,
//! and the control group accepts it only if no other has come between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ControlAnswer, ControlState, MemberState, refused, rows};
use crate::NodeId;

/// Settings by name, each in its canonical form, so that equal values compare as equal.
pub type SettingValues = BTreeMap<String, Value>;

/// The cluster-wide settings that are not left at their defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSettings {
    /// Increases with each change.
    pub revision: u64,
    /// The values that an operator has set. They hide those of the files.
    pub overrides: SettingValues,
    /// The last values on which the files agreed; `None` until the members have reported theirs.
    pub agreed: Option<SettingValues>,
    /// The votes of each member: the values in its file, variables and flags. It abstains on the
    /// other settings. Null is a vote to leave a setting unset.
    pub files: BTreeMap<NodeId, SettingValues>,
}

impl SharedSettings {
    /// The values in effect on a node with this file.
    pub fn effective(&self, file: &SettingValues) -> SettingValues {
        let mut values = self.agreed.as_ref().unwrap_or(file).clone();
        values.retain(|_, value| !value.is_null());
        values.extend(self.overrides.clone());
        values
    }

    /// The members that do not abstain on a setting, with their votes.
    pub fn votes<'a>(&'a self, name: &str) -> impl Iterator<Item = (NodeId, &'a Value)> {
        let files = self.files.iter();
        files.filter_map(move |(node, file)| Some((*node, file.get(name)?)))
    }

    /// Removes an override, and a value that only former members had set.
    pub fn unset(&mut self, name: &str) {
        self.overrides.remove(name);
        self.forget_unless_voted(name);
    }

    /// Records a member's file. A setting that leaves its last file returns to its default.
    pub fn record_file(&mut self, node: NodeId, file: SettingValues) {
        let before = self.files.insert(node, file).unwrap_or_default();
        for name in before.keys() {
            self.forget_unless_voted(name);
        }
    }

    /// Adopts each value on which the files of the `members` agree. If they disagree the first
    /// time, there is no earlier value to keep, so `choose` picks one of the votes.
    pub fn settle(
        &mut self,
        members: &BTreeMap<NodeId, MemberState>,
        choose: impl Fn(&str, &[&Value]) -> Value,
    ) {
        self.files.retain(|node, _| members.contains_key(node));
        let is_first = self.agreed.is_none();
        let mut up = members.iter().filter(|it| *it.1 == MemberState::Up);
        if is_first && !up.all(|(node, _)| self.files.contains_key(node)) {
            return;
        }
        let mut agreed = self.agreed.take().unwrap_or_default();
        for name in BTreeSet::from_iter(self.files.values().flat_map(BTreeMap::keys)) {
            let votes = Vec::from_iter(self.votes(name).map(|(_, value)| value));
            if votes.iter().all(|it| *it == votes[0]) {
                agreed.insert(name.clone(), votes[0].clone());
            } else if is_first {
                agreed.insert(name.clone(), choose(name, &votes));
            }
        }
        agreed.retain(|_, value| !value.is_null());
        self.agreed = Some(agreed);
    }

    fn forget_unless_voted(&mut self, name: &str) {
        let is_voted = self.votes(name).next().is_some();
        if !is_voted && let Some(agreed) = &mut self.agreed {
            agreed.remove(name);
        }
    }
}

impl ControlState {
    /// The cluster-wide settings that can change while the cluster runs.
    pub const fn shared_settings(&self) -> &Arc<SharedSettings> {
        &self.shared_settings
    }

    pub(super) fn set_shared_settings(&mut self, next: SharedSettings) -> ControlAnswer {
        let is_retry = next == *self.shared_settings;
        if !is_retry && next.revision != self.shared_settings.revision + 1 {
            return refused("the settings have changed meanwhile");
        }
        self.shared_settings = Arc::new(next);
        self.changed.insert(rows::shared_settings_key());
        ControlAnswer::Done
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::StateMachine as _;
    use crate::control::ControlCommand;

    const KEY: &str = "key";

    /// Records the file of one of three members, and returns the value on a node without a file.
    fn report(settings: &mut SharedSettings, node: u64, value: Option<u64>) -> Option<u64> {
        let file = value.map(|it| (KEY.to_owned(), json!(it)));
        settings.record_file(NodeId(node), file.into_iter().collect());
        let members = [MemberState::Up, MemberState::Up, MemberState::Down];
        let members = (1..).map(NodeId).zip(members).collect();
        settings.settle(&members, |_, votes| votes[1].clone());
        settings.effective(&[].into()).get(KEY)?.as_u64()
    }

    #[test]
    fn files_decide_when_they_agree() {
        let settings = &mut SharedSettings::default();
        for (node, vote, expected, why) in [
            (1, Some(10), None, "the first report does not win"),
            (2, Some(20), Some(20), "a first dispute is decided"),
            (3, Some(30), Some(20), "a later one is not"),
            (2, Some(10), Some(20), "a member that is down counts"),
            (3, None, Some(10), "one without the key abstains"),
            (4, Some(40), Some(10), "a former member has no vote"),
            (1, None, Some(10), "one file is enough"),
            (2, None, None, "the default returns"),
        ] {
            assert_eq!(report(settings, node, vote), expected, "{why}");
        }
    }

    #[test]
    fn a_restore_keeps_the_values_until_they_are_unset() {
        let mut settings = SharedSettings::default();
        report(&mut settings, 1, Some(10));
        report(&mut settings, 2, Some(10));
        settings.overrides.insert(KEY.into(), json!(20));
        let mut state = ControlState::default();
        for (revision, is_done) in [(2, false), (1, true), (1, true), (0, false)] {
            settings.revision = revision;
            let command = ControlCommand::SetSharedSettings(settings.clone()).encode();
            assert_eq!(state.apply(1, &command) == ControlAnswer::Done, is_done);
        }
        state.restore(NodeId(1), 0);
        let mut loaded = ControlState::default();
        for row in state.rows() {
            loaded.load(row).expect("a valid row");
        }
        let settings = Arc::make_mut(&mut loaded.shared_settings);
        assert_eq!(settings.agreed, Some([(KEY.into(), json!(10))].into()));
        for expected in [Some(20), None] {
            assert_eq!(report(settings, 1, None), expected);
            settings.unset(KEY);
        }
    }
}
