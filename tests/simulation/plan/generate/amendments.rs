//! Generates edits, deletes and scheduled messages.

use super::{Generator, Use};
use crate::plan::{Action, Amend, CHAT, Call, Change, FAR_DELAY_S, LIVE, Right, Role, Step};

impl Generator {
    pub(super) fn amend_or_schedule(
        &mut self,
        kind: Use,
        device: usize,
        topic: &str,
    ) -> Option<Step> {
        // The teardown leaves scheduled messages alone.
        let longest_s = self.plan.empty_within_s.map_or(FAR_DELAY_S, |_| 8);
        let (qos, delay_s) = (self.pick(&[1, 2]), self.pick(&[0, 1, 1, 3, 8, longest_s]));
        let amend = Amend {
            topic: topic.into(),
            back: self.pick(&[0, 0, 0, 1, 30]),
            of_user: self.plan.user(device).filter(|_| !self.one_in(5)),
            deletes: self.one_in(3),
        };
        Some(match kind {
            Use::Amend if self.can_amend(device, topic) => {
                Step::Device(device, Action::Amend(amend, qos))
            }
            Use::AmendByHttp if self.has_history(topic) => {
                Step::Backend(match self.pick(&[0, 0, 0, 1, 1, 2]) {
                    0 => Call::Amend(amend),
                    1 => Call::Moderate(amend),
                    _ => Call::EraseModerator,
                })
            }
            Use::Schedule if topic != LIVE => Step::Device(
                device,
                Action::Schedule {
                    topic: topic.into(),
                    qos,
                    delay_s,
                },
            ),
            Use::ScheduleByHttp if topic != LIVE => Step::Backend(Call::Schedule {
                topic: topic.into(),
                delay_s,
            }),
            Use::Cancel if self.plan.has_edits && !self.one_in(3) => {
                Step::Backend(Call::DeleteScheduled)
            }
            Use::Cancel => Step::Backend(Call::Cancel),
            _ => return None,
        })
    }

    pub(super) fn amend_race(&mut self, device: usize, topic: &str) {
        if !self.can_amend(device, topic) {
            return;
        }
        let publish = Action::Publish {
            topic: topic.into(),
            qos: 1,
            retain: self.one_in(4),
            expiry_s: None,
            count: 1,
        };
        self.plan
            .steps
            .push((self.at_ms, Step::Device(device, publish)));
        self.at_ms += 600;
        for _ in 0..4 {
            let amend = Amend {
                topic: topic.into(),
                back: 0,
                of_user: self.plan.user(device),
                deletes: self.one_in(3),
            };
            let step = match self.one_in(3) {
                true => Step::Backend(Call::Amend(amend)),
                false => Step::Device(device, Action::Amend(amend, self.pick(&[1, 2]))),
            };
            self.plan.steps.push((self.at_ms, step));
            self.at_ms += self.pick(&[0, 0, 10, 100]);
        }
    }

    /// Caches and lists are compared at the end, when later steps have covered most traces of earlier ones. So some plans end with a join
    /// between a message and its edit, with edits that bury the newest message, or with the erasure of a sender.
    pub(super) fn maybe_end_with_changes_to_the_chat(&mut self) {
        let device = self.free_device(None);
        let Some(user) = self.plan.user(device).filter(|_| self.plan.has_chats()) else {
            return;
        };
        let (group, topic) = (0, || String::from(CHAT));
        let join = |user, lacks| {
            Step::Change(Change::Join {
                user,
                group,
                qos: 1,
                lacks,
            })
        };
        let edit = |back| {
            Step::Backend(Call::Amend(Amend {
                topic: topic(),
                back,
                of_user: None,
                deletes: false,
            }))
        };
        let publish = || Step::Backend(Call::Publish { topic: topic() });
        let mut steps = Vec::new();
        if self.plan.has_edits && !self.one_in(4) {
            steps.extend([Step::Change(Change::Leave { user, group }), publish()]);
            steps.extend([join(user, vec![Right::EarlierHistory]), edit(0), publish()]);
            steps.extend((0..4).map(edit));
            steps.push(Step::Device(device, Action::ListChats));
        }
        if self.plan.announces_erasures && self.one_in(2) {
            let message = Action::Publish {
                topic: topic(),
                qos: 1,
                retain: false,
                expiry_s: None,
                count: 1,
            };
            steps.extend([join(0, Vec::new()), join(1, Vec::new())]);
            steps.push(Step::Device(device, message));
            // A cache needs this time to fetch the message.
            steps.extend((0..10).map(|_| Step::Backend(Call::Resume { topic: topic() })));
            if self.one_in(2) {
                steps.push(Step::Change(Change::Leave { user, group }));
            }
            steps.push(Step::Change(Change::EraseUser(user)));
        }
        if self.plan.has_edits && self.plan.has_caches && self.one_in(2) {
            let moderate = |back, deletes| {
                Call::Moderate(Amend {
                    topic: topic(),
                    back,
                    of_user: None,
                    deletes,
                })
            };
            steps.extend((0..6).map(|_| publish()));
            let calls = [
                Call::PauseCaches(5),
                moderate(4, false),
                moderate(6, true),
                Call::EraseModerator,
            ];
            steps.extend(calls.map(Step::Backend));
        }
        for step in steps {
            self.at_ms += 1000;
            self.plan.steps.push((self.at_ms, step));
        }
    }

    fn can_amend(&self, device: usize, topic: &str) -> bool {
        let profile = &self.plan.devices[device];
        profile.is_v5 && profile.role != Role::Worker && self.has_history(topic)
    }
}
