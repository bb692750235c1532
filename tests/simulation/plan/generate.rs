//! Generates a plan from a seed. Each seed uses only some topics and kinds of steps, so that their rare combinations are common in it (swarm testing).

use std::collections::BTreeMap;

use fastrand::Rng;

use super::{
    Action, CHATS, Call, Change, Fault, GROUPS, LIVE, Leave, OPEN_CHATS, Plan, Profile, Right,
    Role, Rule, STATE, ShareGroup, Sink, Sources, Step, USERS,
};
use crate::hooks::{POINTS, SIZES};

/// The kinds that [`Generator::use_of`] and [`Generator::fault`] know.
const USES: u8 = 19;
const FAULTS: u8 = 20;

struct Generator {
    rng: Rng,
    plan: Plan,
    topics: Vec<&'static str>,
}

impl Plan {
    pub(crate) fn generate(seed: u64) -> Self {
        let mut it = Generator::new(seed);
        let (mut uses, faults) = (it.swarm(USES, 60), it.swarm(FAULTS, 25));
        uses.extend([0, 0, 0, 0, 2]);
        let (mut at, fault_in) = (0, it.pick(&[10, 20, 40]));
        // Most runs begin with subscriptions and memberships.
        let mut opening = vec![2, 2, 2, 14, 14];
        for _ in 0..it.rng.usize(100..=200) {
            at += it.pick(&[0, 0, 0, 5, 20, 50, 100, 300, 1000]);
            let step = match opening.pop() {
                Some(kind) => it.use_of(kind),
                None if !faults.is_empty() && it.one_in(fault_in) => {
                    let kind = it.pick(&faults);
                    it.fault(kind)
                }
                None => {
                    let kind = it.pick(&uses);
                    it.use_of(kind)
                }
            };
            it.plan.steps.extend(step.map(|step| (at, step)));
        }
        it.plan
    }
}

impl Generator {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let (has_access, has_history) = (rng.u8(..5) < 3, rng.u8(..4) > 0);
        let mut chats = OPEN_CHATS.to_vec();
        chats.extend(GROUPS.iter().filter(|_| has_access).map(|it| it.0));
        rng.shuffle(&mut chats);
        chats.truncate(rng.usize(1..=3));
        chats.extend([STATE, LIVE].iter().filter(|_| rng.u8(..4) == 0));
        // A device that resends its direct messages to itself would overflow a small mailbox after each CONNECT.
        let mut settings = settings(&mut rng);
        if chats.contains(&LIVE) {
            settings.insert("mailbox.bytes_max".into(), "8MiB".into());
        }
        let workers = pick(&mut rng, &[0, 0, 2]);
        let devices = (0..rng.usize(2..=4) + workers).map(|it| profile(&mut rng, it < workers));
        let rules = [
            Rule::Ample,
            Rule::Ample,
            Rule::ShortPeriod,
            Rule::SmallBudget,
        ];
        let groups = [
            ShareGroup::AtLeastOnce,
            ShareGroup::ExactlyOnce,
            ShareGroup::Ordered,
        ];
        let plan = Plan {
            seed,
            devices: devices.collect(),
            nodes: pick(&mut rng, &[3, 3, 3, 4]),
            settings,
            // Whole segments take long to fill with zeros, and are never used up.
            tiny: SIZES
                .iter()
                .filter(|it| rng.u8(..4) > 0 || (**it == "log segment" && rng.u8(..8) > 0))
                .map(|it| (*it).into())
                .collect(),
            latency_max_ms: pick(&mut rng, &[5, 20, 80]),
            sync_max_ms: pick(&mut rng, &[1, 1, 10, 60]),
            has_fallocate: false,
            padding: pick(&mut rng, &[0, 0, 100, 600]),
            has_access,
            has_history,
            rule: (has_history && rng.u8(..5) > 0).then(|| pick(&mut rng, &rules)),
            sink: pick(
                &mut rng,
                &[None, None, Some(Sink::Accepting), Some(Sink::Rejecting)],
            ),
            share_group: pick(&mut rng, &groups),
            // Idempotency keys are kept for up to 20 minutes.
            empty_within_s: match rng.u8(..100) {
                0 => Some(1400),
                1..30 => Some(120),
                _ => None,
            },
            steps: Vec::new(),
        };
        Self {
            rng,
            plan,
            topics: chats,
        }
    }

    fn swarm(&mut self, kinds: u8, percent: u8) -> Vec<u8> {
        (0..kinds)
            .filter(|_| self.rng.u8(..100) < percent)
            .collect()
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        pick(&mut self.rng, values)
    }

    fn one_in(&mut self, count: u8) -> bool {
        self.rng.u8(..count) == 0
    }

    fn use_of(&mut self, kind: u8) -> Option<Step> {
        let topic = String::from(pick(&mut self.rng, &self.topics));
        let has_history = self.plan.has_history && topic.starts_with("chat/");
        let back = self.pick(&[None, None, Some(0), Some(3), Some(20)]);
        let call = match kind {
            0..=9 => return self.action(kind, topic, has_history, back),
            14.. => return self.change(kind, topic).map(Step::Change),
            10 if topic != LIVE => Call::Publish { topic },
            11 if has_history => Call::ReadHistory {
                topic,
                limit: self.pick(&[2, 5, 1000]),
                back,
            },
            12 if self.one_in(3) => match back {
                Some(back) => Call::EraseMessage { topic, back },
                None => Call::EraseTopic { topic },
            },
            13 if self.one_in(3) => Call::FlushErasures,
            _ => return None,
        };
        Some(Step::Backend(call))
    }

    fn action(
        &mut self,
        kind: u8,
        topic: String,
        has_history: bool,
        back: Option<usize>,
    ) -> Option<Step> {
        let device = self.rng.usize(..self.plan.devices.len());
        let is_phone = self.plan.devices[device].role != Role::Worker;
        let is_wide = OPEN_CHATS.contains(&topic.as_str()) && self.one_in(4);
        let filter = if is_wide {
            "chat/+".into()
        } else {
            topic.clone()
        };
        let (qos, ms) = (
            self.pick(&[0, 1, 1, 1, 2, 2]),
            self.pick(&[0, 50, 1000, 3000, 8000]),
        );
        let how = self.pick(&[Leave::Disconnect, Leave::Close, Leave::Vanish]);
        let action = match kind {
            0 | 1 => Action::Publish {
                topic,
                qos,
                retain: kind == 1,
                expires: self.one_in(20),
                count: self.pick(&[1, 1, 3, 10]),
            },
            2 if is_phone => Action::Subscribe { filter, qos },
            3 if is_phone && self.one_in(2) => Action::Unsubscribe { filter },
            4 if is_phone && has_history => Action::Replay {
                filter,
                qos: qos.max(1),
                back: back.filter(|_| !is_wide),
            },
            5 => Action::Leave {
                how,
                ms: Some(ms),
                clean_start: is_phone && self.one_in(6),
            },
            6 if self.one_in(4) => Action::Leave {
                how,
                ms: None,
                clean_start: false,
            },
            7 => Action::Stall { ms: ms.min(5000) },
            8 if has_history => Action::ReadPage { topic },
            9 if is_phone && self.plan.has_access && self.one_in(2) => Action::RenewToken {
                denies: self.one_in(2).then(|| (topic, self.right())),
            },
            _ => return None,
        };
        Some(Step::Device(device, action))
    }

    fn right(&mut self) -> Right {
        self.pick(&[Right::Publish, Right::Subscribe, Right::History])
    }

    fn change(&mut self, kind: u8, topic: String) -> Option<Change> {
        let user = self.plan.has_access.then(|| self.rng.usize(..USERS));
        let group = GROUPS.iter().position(|it| it.0 == topic);
        Some(match kind {
            14 => {
                let lacks = [Right::Publish, Right::History, Right::EarlierHistory];
                Change::Join {
                    user: user?,
                    group: group?,
                    qos: self.pick(&[1, 2]),
                    lacks: lacks.into_iter().filter(|_| self.one_in(4)).collect(),
                }
            }
            15 if self.one_in(2) => Change::Leave {
                user: user?,
                group: group?,
            },
            16 if self.one_in(2) => Change::ToggleDeny {
                user: user?,
                topic,
                right: self.right(),
            },
            17 if self.plan.has_history && self.one_in(2) => {
                let rules = [
                    Rule::Ample,
                    Rule::Ample,
                    Rule::ShortPeriod,
                    Rule::SmallBudget,
                ];
                Change::SetRule((!self.one_in(3)).then(|| self.pick(&rules)))
            }
            18 if self.one_in(8) => Change::EraseUser(user?),
            _ => return None,
        })
    }

    fn fault(&mut self, kind: u8) -> Option<Step> {
        let (node, nodes) = (self.rng.usize(..self.plan.nodes), self.plan.nodes);
        let other = (node + self.rng.usize(1..nodes)) % nodes;
        let is_restore = |it: &(u64, Step)| matches!(it.1, Step::Fault(Fault::Restore { .. }, _));
        let fault = match kind {
            0 => Fault::Stop(node),
            1 => Fault::Kill(node),
            2 => Fault::KillAt(self.pick(&POINTS).into()),
            3 => Fault::PowerLoss {
                node,
                in_sync: self.rng.u32(..6),
            },
            4 => Fault::Blackout,
            5 => Fault::Freeze(node),
            6 => Fault::StallDisk(node),
            7 => {
                self.plan.has_fallocate = true;
                Fault::FillDisk {
                    node,
                    free_mib: self.pick(&[0, 0, 10, 100]),
                }
            }
            8 => Fault::Isolate(node),
            9 => Fault::Cut(node, other),
            10 => Fault::CutOneWay(node, other),
            11 => Fault::Delay(node),
            12 => Fault::WrongClock {
                node,
                ahead_ms: self.pick(&[-60_000, -3000, 3000, 60_000]),
            },
            13 => Fault::FailReceiver,
            14 => Fault::Drain(node),
            15 => Fault::AddNode,
            16 => Fault::RemoveNode(node),
            17 => Fault::ReplaceNode(node),
            18 if self.one_in(3) => Fault::Unmount,
            19 if self.plan.steps.iter().filter(|it| is_restore(it)).count() < 2 => {
                Fault::Restore {
                    sources: self.pick(&[
                        Sources::Backup,
                        Sources::BackupAndSurvivor,
                        Sources::AllDirectories,
                    ]),
                    doubles_partitions: self.one_in(3),
                }
            }
            _ => return None,
        };
        // The longest exceeds `cluster.down_after`.
        Some(Step::Fault(fault, self.pick(&[100, 1000, 3000, 13_000])))
    }
}

fn settings(rng: &mut Rng) -> BTreeMap<String, String> {
    let choices: [(_, &[_]); 9] = [
        ("partitions", &["1", "2", "3"]),
        ("cluster.log_retain", &["1s", "1s", "10s", "1m"]),
        ("cluster.erase_within", &["10s", "1h"]),
        ("cluster.share_window", &["2", "256"]),
        ("cluster.events", &["false", "false", "true"]),
        ("cluster.push_filters", &["", CHATS]),
        ("cluster.push_delay", &["500ms", "3s"]),
        ("session.inflight_max", &["2", "4", "256"]),
        ("mailbox.bytes_max", &["8KiB", "8MiB"]),
    ];
    let chosen = choices.map(|(key, values)| (key.to_owned(), pick(rng, values).to_owned()));
    chosen.into_iter().filter(|it| !it.1.is_empty()).collect()
}

fn profile(rng: &mut Rng, is_worker: bool) -> Profile {
    let is_v5 = rng.u8(..4) > 0;
    let expiry_s = match rng.u8(..8) {
        0 if !is_worker => 0,
        1 if !is_worker && is_v5 => 3,
        _ => Profile::LASTING_S,
    };
    Profile {
        role: match is_worker {
            true => Role::Worker,
            false => Role::Phone(rng.usize(..USERS)),
        },
        is_v5,
        expiry_s,
        will_delay_s: pick(rng, &[None, None, Some(0), Some(if is_v5 { 2 } else { 0 })]),
        receive_maximum: pick(rng, &[1, 2, 100]),
        busy_ms: pick(rng, &[0, 0, 30, 150]),
    }
}

fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.usize(..values.len())]
}
