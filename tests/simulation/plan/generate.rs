//! Generates a plan from a seed. Each seed uses only some topics and kinds of steps, so that their rare combinations are common in it (swarm testing).

mod amendments;
mod clocks;
mod faults;
mod healing;
mod memberships;
mod outcasts;
mod shape;
mod standby;
mod switches;

use std::collections::BTreeMap;

use fastrand::Rng;

use super::{
    Action, Bridge, CHAT, CHATS, Call, Change, Dumped, EXPIRE_WITHIN, GROUPS, LIVE, Leave, Mark,
    OPEN_CHATS, Outage, Plan, Profile, QUEUE_LIMIT, Right, Role, Rule, STATE, ShareGroup, Sink,
    Step, USERS,
};
use crate::hooks::SIZES;
use crate::workload::moderator;

#[derive(Clone, Copy, PartialEq)]
enum Use {
    Publish,
    Retain,
    Subscribe,
    Unsubscribe,
    Replay,
    Leave,
    /// A device publishes, and leaves without waiting for the acknowledgement.
    LastWords,
    Sleep,
    Stall,
    ReadPage,
    RenewToken,
    PublishByHttp,
    ReadHistory,
    Resume,
    Mark,
    MarkByHttp,
    ListChats,
    Erase,
    Flush,
    Join,
    LeaveGroup,
    ToggleDeny,
    SetRule,
    EraseUser,
    Amend,
    AmendByHttp,
    /// Edits and deletes of one message, at nearly the same time.
    AmendRace,
    Schedule,
    ScheduleByHttp,
    Cancel,
    /// Takes away the history permission, by a membership or a token.
    Narrow,
    /// A member marks or mutes [`CHAT`] between messages.
    ChatEpisode,
    /// Some steps in a row that concern one device and one topic: see [`EPISODES`].
    Episode,
}

/// Each use with the inverse of how often a pick of it becomes a step.
const USES: [(Use, u8); 22] = [
    (Use::Publish, 1),
    (Use::Retain, 1),
    (Use::Subscribe, 1),
    (Use::Unsubscribe, 2),
    (Use::Replay, 1),
    (Use::Leave, 1),
    (Use::LastWords, 2),
    (Use::Sleep, 4),
    (Use::Stall, 1),
    (Use::ReadPage, 1),
    (Use::RenewToken, 2),
    (Use::PublishByHttp, 1),
    (Use::ReadHistory, 1),
    (Use::Resume, 1),
    (Use::Erase, 3),
    (Use::Flush, 3),
    (Use::Join, 1),
    (Use::LeaveGroup, 2),
    (Use::ToggleDeny, 2),
    (Use::SetRule, 2),
    (Use::EraseUser, 8),
    (Use::Episode, 2),
];

/// Situations that random steps seldom build. Each is followed by some random uses of the same device and topic.
const EPISODES: [&[Use]; 5] = [
    // A device returns to a backlog.
    &[Use::Join, Use::Subscribe, Use::Leave, Use::Publish],
    // It replays on top of it.
    &[
        Use::Join,
        Use::Subscribe,
        Use::Leave,
        Use::Publish,
        Use::Replay,
    ],
    // A replay is running.
    &[Use::Join, Use::Publish, Use::Publish, Use::Replay],
    // Its permission changes.
    &[
        Use::Join,
        Use::Publish,
        Use::Publish,
        Use::Replay,
        Use::Narrow,
    ],
    // A device stays offline.
    &[Use::Join, Use::Subscribe, Use::Sleep, Use::Publish],
];

/// The uses that may interrupt an episode.
const INTERRUPTIONS: [Use; 10] = [
    Use::Subscribe,
    Use::RenewToken,
    Use::Join,
    Use::LeaveGroup,
    Use::ToggleDeny,
    Use::SetRule,
    Use::Erase,
    Use::Unsubscribe,
    Use::Leave,
    Use::Publish,
];

const RULES: [Rule; 4] = [
    Rule::Ample,
    Rule::Ample,
    Rule::ShortPeriod,
    Rule::SmallBudget,
];

struct Generator {
    rng: Rng,
    plan: Plan,
    topics: Vec<&'static str>,
    at_ms: u64,
    /// The device and the topic of the running episode.
    focus: Option<(usize, &'static str)>,
    /// For each device, when its pauses so far will be over.
    free_at_ms: Vec<u64>,
    uses: Vec<(Use, u8)>,
    /// The only machine whose clock may differ from the others'.
    clock_node: usize,
}

impl Plan {
    /// A plan with five to nine nodes, in which replicas move.
    pub(crate) fn generate_large(seed: u64) -> Self {
        Generator::new(seed).healing_plan(&[5, 5, 6, 6, 7, 7, 8, 9, 9])
    }

    pub(crate) fn generate(seed: u64) -> Self {
        let mut it = Generator::new(seed);
        if seed % 5 == 3 {
            return it.healing_plan(&[3, 4, 4, 5, 5, 5, 6, 6, 7, 8, 9]);
        }
        it.choose_shape();
        let faults = it.choose_faults();
        it.begin();
        it.maybe_add_old_history();
        let fault_in = it.pick(&[4, 8, 16]);
        for _ in 0..it.rng.usize(50..=110) {
            it.at_ms += it.pick(&[0, 0, 0, 5, 20, 50, 100, 300, 1000]);
            if !faults.is_empty() && it.one_in(fault_in) {
                let kind = it.pick(&faults);
                it.add_fault(kind);
            } else {
                it.maybe_add_use();
            }
        }
        it.maybe_add_outcasts();
        it.maybe_end_with_changes_to_the_chat();
        it.maybe_end_with_a_lost_notice();
        it.maybe_add_lone_cut();
        it.maybe_add_observed_slowness();
        it.maybe_end_with_memberships();
        it.maybe_end_with_revocations();
        it.maybe_add_hoarder();
        it.maybe_add_greedy_user();
        it.maybe_add_clean_start();
        it.maybe_change_settings();
        it.maybe_apply_configurations();
        it.maybe_begin_with_import();
        it.maybe_add_wrong_clocks();
        it.drop_unsuitable_faults();
        it.maybe_add_qos0_order();
        it.maybe_add_refusals();
        it.maybe_add_connection_events();
        it.maybe_add_erasures();
        it.maybe_add_receipts();
        it.maybe_add_channels();
        it.maybe_add_missed_join();
        it.maybe_add_sensors();
        it.maybe_add_logouts();
        it.maybe_let_time_pass();
        it.maybe_end_with_stale_reads();
        it.maybe_end_with_a_pool();
        it.maybe_add_standby();
        it.draw_switches();
        it.maybe_fill_memory_instead();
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
        let mut settings = settings(&mut rng);
        if seed.is_multiple_of(3) {
            settings.insert("history.verify_every".into(), "5s".into());
        }
        if seed % 4 == 1 {
            let covers = ["chat/+,chat/g/+/#", "state/#,live/+,chat/#"][usize::from(seed % 8 == 1)];
            settings.insert("route_covers".into(), covers.into());
        }
        // A device that resends its direct messages to itself would overflow a small mailbox after each CONNECT.
        if chats.contains(&LIVE) {
            settings.insert("mailbox.bytes_max".into(), "8MiB".into());
        }
        let has_chats = has_access && has_history && rng.bool();
        if has_chats {
            chats.extend([CHAT; 2]);
            settings.insert("cluster.chats".into(), "true".into());
            settings.insert("cluster.chat_presence".into(), rng.bool().to_string());
            settings.extend(
                rng.bool()
                    .then(|| ("cluster.member_push_filters".into(), CHAT.into())),
            );
        }
        if rng.u8(..3) == 0 {
            let check = [
                ("url", &*moderator::url()),
                ("filters", pick(&mut rng, &[CHATS, "#"])),
                ("on_failure", pick(&mut rng, &["deny", "deny", "allow"])),
            ]
            .map(|(key, value)| (format!("publish_check.{key}"), value.to_owned()));
            settings.extend(check);
        }
        // An acknowledgement can overtake its sync only if the disks are slower than the network.
        let (latency_max_ms, sync_max_ms) = match pick(&mut rng, &[1, 1, 10, 60]) {
            60 if rng.bool() => (2, 60),
            sync_ms => (pick(&mut rng, &[5, 20, 80]), sync_ms),
        };
        let has_edits = has_history && rng.u8(..5) < if has_access { 3 } else { 1 };
        let workers = pick(&mut rng, &[0, 0, 2]);
        let devices = (0..rng.usize(2..=4) + workers).map(|it| profile(&mut rng, it < workers));
        let groups = [
            ShareGroup::AtLeastOnce,
            ShareGroup::ExactlyOnce,
            ShareGroup::Ordered,
        ];
        let plan = Plan {
            reaches: Default::default(),
            seed,
            devices: devices.collect(),
            nodes: pick(&mut rng, &[1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 4, 4, 5]),
            zones: Vec::new(),
            settings,
            // Whole segments take long to fill with zeros, and are never used up.
            tiny: SIZES
                .iter()
                .filter(|it| rng.u8(..4) > 0 || (**it == "log segment" && rng.u8(..8) > 0))
                .map(|it| (*it).into())
                .collect(),
            latency_max_ms,
            distances_ms: Vec::new(),
            wrong_clock: None,
            sync_max_ms,
            has_fallocate: false,
            padding: pick(&mut rng, &[0, 0, 100, 600]),
            has_access,
            has_history,
            has_edits,
            announces_erasures: has_chats && rng.u8(..4) > 0,
            has_caches: has_chats,
            has_lasting_watches: false,
            has_texts: has_chats,
            has_backup_parts: rng.bool(),
            is_imported: false,
            has_standby: false,
            has_memory_limit: false,
            has_sensors: false,
            flags_chats: false,
            switches: Vec::new(),
            checks_last_state: false,
            growth: None,
            rule: (has_history && (has_edits || rng.u8(..5) > 0)).then(|| pick(&mut rng, &RULES)),
            sink: pick(
                &mut rng,
                &[None, None, Some(Sink::Accepting), Some(Sink::Rejecting)],
            ),
            bridge: pick(
                &mut rng,
                &[
                    None,
                    None,
                    Some(Bridge::V3),
                    Some(Bridge::V5),
                    Some(Bridge::Cluster),
                ],
            ),
            bridge_outage: pick(
                &mut rng,
                &[Outage::Refuses, Outage::Closes, Outage::LimitsSessions],
            ),
            sink_rate: pick(&mut rng, &[None, None, Some(20)]),
            share_group: pick(&mut rng, &groups),
            // Idempotency keys are kept for up to 20 minutes.
            empty_within_s: match rng.u8(..100) {
                0 => Some(1400),
                1..30 => Some(120),
                _ => None,
            },
            steps: Vec::new(),
        };
        // These take away much of what is owed, and so of what can be checked.
        let is_destructive = |it| {
            [
                Use::Erase,
                Use::EraseUser,
                Use::ToggleDeny,
                Use::RenewToken,
                Use::Unsubscribe,
            ]
            .contains(&it)
        };
        let chosen = USES
            .into_iter()
            .filter(|it| rng.u8(..100) < if is_destructive(it.0) { 35 } else { 60 });
        let mut uses: Vec<_> = chosen.collect();
        uses.extend([
            (Use::Publish, 1),
            (Use::Publish, 1),
            (Use::Subscribe, 1),
            (Use::Episode, 1),
        ]);
        if has_chats {
            let of_chats = [
                Use::ChatEpisode,
                Use::Mark,
                Use::MarkByHttp,
                Use::ListChats,
                Use::ListChats,
            ];
            uses.extend(of_chats.map(|it| (it, 1)));
        }
        if plan.announces_erasures && rng.bool() {
            uses.extend([(Use::Erase, 4), (Use::EraseUser, 2)]);
        }
        if has_edits {
            uses.extend(
                [Use::Amend, Use::Amend, Use::AmendByHttp, Use::AmendRace].map(|it| (it, 1)),
            );
        }
        if plan.settings.contains_key("cluster.delayed") {
            uses.extend([
                (Use::Schedule, 1),
                (Use::Schedule, 1),
                (Use::ScheduleByHttp, 1),
                (Use::Cancel, 2),
            ]);
        }
        Self {
            free_at_ms: vec![0; plan.devices.len()],
            uses,
            clock_node: rng.usize(..plan.nodes),
            rng,
            plan,
            topics: chats,
            at_ms: 0,
            focus: None,
        }
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        pick(&mut self.rng, values)
    }

    fn one_in(&mut self, count: u8) -> bool {
        self.rng.u8(..count) == 0
    }

    /// Adds the first memberships and subscriptions.
    fn begin(&mut self) {
        // Only a chat with two members has unread messages and push events.
        let has_chats = self.plan.has_chats();
        for user in (0..USERS).filter(|_| has_chats) {
            self.plan.steps.push((
                0,
                Step::Change(Change::Join {
                    user,
                    group: 0,
                    qos: 1,
                    lacks: Vec::new(),
                }),
            ));
        }
        for kind in [Use::Join, Use::Join, Use::Subscribe, Use::Subscribe] {
            self.add(kind);
        }
    }

    /// Begins some plans with history in many files, which is older than `cluster.erase_within` when later steps read and erase it.
    fn maybe_add_old_history(&mut self) {
        if !matches!(self.plan.rule, Some(Rule::Ample)) || !self.one_in(3) {
            return;
        }
        let settings = &mut self.plan.settings;
        settings.insert("cluster.erase_within".into(), "10s".into());
        settings
            .entry("history.erase_old_within".into())
            .or_insert_with(|| "12s".into());
        for _ in 0..12 {
            self.focus = Some(self.any_focus());
            self.add(Use::Publish);
            self.at_ms += 300;
        }
        self.focus = None;
        self.at_ms += 11_000;
        self.uses
            .extend([(Use::ReadHistory, 1), (Use::Erase, 1), (Use::EraseUser, 4)]);
    }

    fn maybe_add_use(&mut self) {
        let (kind, rarity) = pick(&mut self.rng, &self.uses);
        if self.one_in(rarity) {
            self.add(kind);
        }
    }

    fn add(&mut self, kind: Use) {
        if kind == Use::Episode {
            let uses = self.pick(&EPISODES);
            let focus = self.any_focus();
            return self.episode(uses, focus);
        }
        if kind == Use::ChatEpisode {
            let focus = (self.free_device(None), CHAT);
            return self.episode(
                &[
                    Use::Join,
                    Use::Mark,
                    Use::Publish,
                    Use::Mark,
                    Use::ListChats,
                ],
                focus,
            );
        }
        let any = self.any_focus();
        let (device, topic) = self.focus.unwrap_or(any);
        if kind == Use::AmendRace {
            return self.amend_race(device, topic);
        }
        if kind == Use::LastWords {
            let away_ms = self.pick(&[50, 3000, 8000]);
            return self.last_words(device, topic, away_ms);
        }
        let step = (self.action(kind, device, topic))
            .or_else(|| self.amend_or_schedule(kind, device, topic))
            .or_else(|| self.call(kind, topic).map(Step::Backend))
            .or_else(|| self.change(kind, device, topic).map(Step::Change));
        self.plan.steps.extend(step.map(|step| (self.at_ms, step)));
    }

    fn last_words(&mut self, device: usize, topic: &str, away_ms: u64) {
        let publish = Action::Publish {
            topic: topic.into(),
            qos: self.pick(&[1, 2]),
            retain: false,
            expiry_s: self.lifetime_s(),
            count: 1,
        };
        let leave = Action::Leave {
            how: self.pick(&[Leave::Disconnect, Leave::Disconnect, Leave::Close]),
            ms: Some(away_ms),
            clean_start: false,
        };
        self.pause(device, away_ms);
        let steps = [publish, leave].map(|it| (self.at_ms, Step::Device(device, it)));
        self.plan.steps.extend(steps);
    }

    fn pause(&mut self, device: usize, ms: u64) {
        self.free_at_ms[device] = self.free_at_ms[device].max(self.at_ms).saturating_add(ms);
    }

    /// A few messages expire during the run, and more of them must outlive it.
    fn lifetime_s(&mut self) -> Option<u32> {
        let are_removed_soon = self.plan.settings.contains_key(EXPIRE_WITHIN);
        if self.one_in(if are_removed_soon { 4 } else { 30 }) {
            return Some(self.pick(&[2, 2, 10, 40]));
        }
        self.one_in(3).then(|| self.pick(&[900, 3600, 3 * 86_400]))
    }

    /// A device whose steps will run at their time, if there is one.
    fn free_device(&mut self, except: Option<usize>) -> usize {
        let mut devices: Vec<_> = (0..self.free_at_ms.len())
            .filter(|it| Some(*it) != except)
            .collect();
        self.rng.shuffle(&mut devices);
        devices
            .into_iter()
            .min_by_key(|it| self.free_at_ms[*it].max(self.at_ms))
            .expect("two devices")
    }

    fn any_focus(&mut self) -> (usize, &'static str) {
        (self.free_device(None), pick(&mut self.rng, &self.topics))
    }

    fn episode(&mut self, uses: &[Use], focus: (usize, &'static str)) {
        self.focus = Some(focus);
        let mut uses = uses.to_vec();
        let mut interruptions = INTERRUPTIONS.to_vec();
        interruptions.retain(|it| self.uses.iter().any(|known| known.0 == *it));
        uses.extend((0..self.rng.u8(..3)).map(|_| self.pick(&interruptions)));
        for kind in uses {
            self.add(kind);
            self.at_ms += self.pick(&[50, 150, 300]);
        }
        self.focus = None;
    }

    fn has_history(&self, topic: &str) -> bool {
        self.plan.has_history && topic.starts_with("chat/")
    }

    fn back(&mut self) -> Option<usize> {
        self.pick(&[None, None, None, Some(0), Some(3), Some(20)])
    }

    fn mark(&mut self) -> Mark {
        use Mark::{Muted, Read};
        self.pick(&[
            Read(0),
            Read(0),
            Read(2),
            Read(9),
            Muted(true),
            Muted(true),
            Muted(false),
        ])
    }

    fn action(&mut self, kind: Use, mut device: usize, topic: &str) -> Option<Step> {
        let (is_phone, has_history) = (
            self.plan.devices[device].role != Role::Worker,
            self.has_history(topic),
        );
        let is_wide = OPEN_CHATS.contains(&topic) && self.one_in(4);
        let (filter, topic) = (
            String::from(if is_wide { "chat/+" } else { topic }),
            topic.to_owned(),
        );
        let (qos, ms) = (
            self.pick(&[0, 1, 1, 1, 1, 2, 2]),
            self.pick(&[0, 50, 1000, 3000, 8000]),
        );
        let how = self.pick(&[Leave::Disconnect, Leave::Close, Leave::Vanish]);
        let action = match kind {
            Use::Publish | Use::Retain => {
                // In an episode, another device sends many.
                device = self.free_device(self.focus.map(|it| it.0));
                Action::Publish {
                    topic,
                    qos,
                    retain: kind == Use::Retain,
                    expiry_s: self.lifetime_s(),
                    count: match self.focus {
                        Some(_) => 8,
                        None => self.pick(&[1, 1, 2, 6]),
                    },
                }
            }
            Use::Subscribe if is_phone && self.one_in(4) => {
                let others = OPEN_CHATS.iter().filter(|it| **it != filter);
                let mut filters: Vec<_> = others.map(ToString::to_string).collect();
                filters.push(filter);
                Action::SubscribeEach { filters, qos }
            }
            Use::Subscribe if is_phone => Action::Subscribe { filter, qos },
            Use::Unsubscribe if is_phone => Action::Unsubscribe { filter },
            Use::Replay if is_phone && has_history => Action::Replay {
                filter,
                qos: qos.max(1),
                back: self.back().filter(|_| !is_wide),
            },
            Use::Leave => Action::Leave {
                how,
                ms: Some(ms),
                clean_start: is_phone && self.one_in(6),
            },
            Use::Sleep if self.free_at_ms.iter().all(|it| *it < u64::MAX) => Action::Leave {
                how,
                ms: None,
                clean_start: false,
            },
            Use::Stall => Action::Stall { ms: ms.min(5000) },
            Use::ReadPage if has_history => Action::ReadPage { topic },
            Use::Mark if is_phone => Action::Mark(self.mark()),
            Use::ListChats if is_phone => Action::ListChats,
            Use::Narrow
                if is_phone && self.plan.has_access && OPEN_CHATS.contains(&topic.as_str()) =>
            {
                Action::RenewToken {
                    denies: Some((topic, Right::History)),
                }
            }
            Use::RenewToken if is_phone && self.plan.has_access => Action::RenewToken {
                denies: (!self.one_in(3)).then(|| (topic, self.right())),
            },
            _ => return None,
        };
        let pause = match action {
            Action::Leave { ms, .. } => ms.unwrap_or(u64::MAX),
            Action::Stall { ms } => ms,
            _ => 0,
        };
        self.pause(device, pause);
        Some(Step::Device(device, action))
    }

    fn call(&mut self, kind: Use, topic: &str) -> Option<Call> {
        let (has_history, topic) = (self.has_history(topic), topic.to_owned());
        Some(match (kind, self.back()) {
            (Use::PublishByHttp, _) if topic != LIVE => Call::Publish { topic },
            (Use::ReadHistory, _) if has_history && self.one_in(4) => Call::Dump {
                of: match self.rng.usize(..3) {
                    0 => Dumped::All,
                    1 => Dumped::Topic(topic),
                    _ => Dumped::User(self.rng.usize(..USERS)),
                },
                limit: self.pick(&[1, 5, 1000]),
            },
            (Use::ReadHistory, back) if has_history => Call::ReadHistory {
                topic,
                limit: self.pick(&[2, 5, 1000]),
                back,
            },
            (Use::Resume, _) if has_history => Call::Resume { topic },
            (Use::MarkByHttp, _) => Call::Mark(self.rng.usize(..USERS), self.mark()),
            (Use::Erase, Some(back)) => Call::EraseMessage { topic, back },
            (Use::Erase, None) => Call::EraseTopic { topic },
            (Use::Flush, _) => Call::FlushErasures,
            _ => return None,
        })
    }

    fn right(&mut self) -> Right {
        self.pick(&[
            Right::Publish,
            Right::Subscribe,
            Right::History,
            Right::History,
        ])
    }

    fn change(&mut self, kind: Use, device: usize, topic: &str) -> Option<Change> {
        let (user, group) = (
            self.plan.user(device),
            GROUPS.iter().position(|it| it.0 == topic),
        );
        let lacks = [Right::Publish, Right::History, Right::EarlierHistory];
        Some(match kind {
            Use::Join | Use::Narrow => Change::Join {
                user: user?,
                group: group?,
                qos: self.pick(&[1, 2]),
                lacks: lacks
                    .into_iter()
                    .filter(|it| self.one_in(5) || (kind, *it) == (Use::Narrow, Right::History))
                    .collect(),
            },
            Use::LeaveGroup => Change::Leave {
                user: user?,
                group: group?,
            },
            Use::ToggleDeny => Change::ToggleDeny {
                user: user?,
                topic: topic.into(),
                right: self.right(),
            },
            Use::SetRule if self.plan.has_history => {
                Change::SetRule((self.plan.has_edits || !self.one_in(3)).then(|| self.pick(&RULES)))
            }
            Use::EraseUser => Change::EraseUser(user?),
            _ => return None,
        })
    }
}

fn settings(rng: &mut Rng) -> BTreeMap<String, String> {
    let choices: [(_, &[_]); 14] = [
        ("partitions", &["1", "2", "3"]),
        ("cluster.log_retain", &["1s", "1s", "10s", "1m"]),
        ("cluster.log_hold", &["0s", "0s", "5s", "15m"]),
        ("cluster.erase_within", &["10s", "1h"]),
        (EXPIRE_WITHIN, &["", "", "6s"]),
        ("history.erase_old_within", &["", "12s", "2h"]),
        ("cluster.delayed", &["", "true"]),
        (QUEUE_LIMIT, &["", "", "", "2KiB"]),
        ("cluster.share_window", &["2", "256"]),
        ("cluster.events", &["false", "false", "true"]),
        ("cluster.push_filters", &["", CHATS]),
        ("cluster.push_delay", &["500ms", "3s"]),
        ("session.inflight_max", &["2", "4", "256"]),
        ("mailbox.bytes_max", &["8KiB", "8MiB"]),
    ];
    let chosen = choices.map(|(key, values)| (key.to_owned(), pick(rng, values).to_owned()));
    let mut settings = BTreeMap::from_iter(chosen.into_iter().filter(|it| !it.1.is_empty()));
    // The second deadline must be the longer one. With a short `expire_within`, the disks are searched without a flush, so it must be short too.
    let (is_short, is_searched) = (
        settings["cluster.erase_within"] == "10s",
        settings.contains_key(EXPIRE_WITHIN),
    );
    if let Some(old) = settings
        .get_mut("history.erase_old_within")
        .filter(|_| is_searched || !is_short)
    {
        *old = if is_searched { "12s" } else { "2h" }.into();
    }
    settings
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
        is_bridge: is_v5 && rng.u8(..4) == 0,
        wants_live: is_v5 && rng.bool(),
        expiry_s,
        will_delay_s: pick(rng, &[None, None, Some(0), Some(if is_v5 { 2 } else { 0 })]),
        receive_maximum: pick(rng, &[1, 2, 100]),
        busy_ms: pick(rng, &[0, 0, 30, 150]),
    }
}

fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.usize(..values.len())]
}
