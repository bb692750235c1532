//! Endings of a plan for the rare states of memberships, which later random steps would hide.

use super::Generator;
use crate::plan::{Action, CHAT, Call, Change, Leave, Step, USERS};

/// A step has taken effect by then, unless a fault delays it.
const PAUSE_MS: u64 = 3000;

impl Generator {
    /// Plans with caches have endings of their own.
    pub(super) fn maybe_end_with_memberships(&mut self) {
        if !self.plan.has_access || self.plan.has_caches {
            return;
        }
        // A full mailbox may drop QoS 0 messages, so they are checked only with a large one.
        let rounds = match self.plan.settings["mailbox.bytes_max"] == "8MiB" {
            true => self.covered_route(),
            false => self.offline_rejoin(),
        };
        for steps in rounds {
            self.at_ms += PAUSE_MS;
            let at_ms = self.at_ms;
            let steps = steps.into_iter().map(|it| (at_ms, it));
            self.plan.steps.extend(steps);
        }
    }

    /// QoS 0 messages for members that have only a covering route. The first connect to a node adds the cover, and the second uses it.
    fn covered_route(&self) -> Vec<Vec<Step>> {
        let reconnects = self.for_all_devices(&disconnect(Some(500)));
        let messages = self.for_all_devices(&Action::Publish {
            topic: CHAT.into(),
            qos: 0,
            retain: false,
            expiry_s: None,
            count: 1,
        });
        vec![joins(), reconnects.clone(), reconnects, messages]
    }

    /// A message between a leave and a new join, of members that are offline.
    fn offline_rejoin(&self) -> Vec<Vec<Step>> {
        let sleeps = self.for_all_devices(&disconnect(None));
        let leave = |user| Step::Change(Change::Leave { user, group: 0 });
        let leaves = (0..USERS).map(leave).collect();
        let message = vec![Step::Backend(Call::Publish { topic: CHAT.into() })];
        vec![joins(), sleeps, leaves, message, joins()]
    }

    fn for_all_devices(&self, action: &Action) -> Vec<Step> {
        let devices = 0..self.plan.devices.len();
        devices.map(|it| Step::Device(it, action.clone())).collect()
    }
}

const fn disconnect(ms: Option<u64>) -> Action {
    Action::Leave {
        how: Leave::Disconnect,
        ms,
        clean_start: false,
    }
}

fn joins() -> Vec<Step> {
    let join = |user| Change::Join {
        user,
        group: 0,
        qos: 1,
        lacks: Vec::new(),
    };
    (0..USERS).map(join).map(Step::Change).collect()
}
