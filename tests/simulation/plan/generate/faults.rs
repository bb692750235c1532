//! Generates the faults of a plan.

use super::{Generator, Use};
use crate::hooks::POINTS;
use crate::plan::{
    Action, CERTIFICATE_IDS, CHAT, Call, Change, Effect, Fault, Filter, HOLD, HOLD_BYTES, Leave,
    Mark, QUEUE_LIMIT, REBUILD_AFTER, SMALL_LIMITS, Side, Slowness, Sources, Step,
};

/// Makes a fault of one kind, given a node and another one; `None` skips it this time.
type Kind = fn(&mut Generator, usize, usize) -> Option<Fault>;

/// It waits for an acknowledgement, so a message is published with it.
const BLACKOUT: Kind = |it, _, _| {
    it.add(Use::Publish);
    Some(Fault::Blackout)
};
const FAIL_RECEIVER: Kind = |_, _, _| Some(Fault::FailReceiver);

const KINDS: [Kind; 30] = [
    |_, node, _| Some(Fault::Stop(node)),
    |_, node, _| Some(Fault::Kill(node)),
    |it, _, _| Some(Fault::KillAt(it.pick(&POINTS).into())),
    |it, _, _| Some(it.death_in_a_takeover()),
    |it, node, _| {
        let in_sync = it.rng.u32(..6);
        Some(Fault::PowerLoss { node, in_sync })
    },
    |it, _, _| {
        let point = it.pick(&["shards.written", "shards.committed"]);
        let erases_soon = it.plan.settings["cluster.erase_within"] == "10s";
        (it.plan.has_access && erases_soon).then(|| Fault::MembershipFiles(point.into()))
    },
    BLACKOUT,
    |_, node, _| Some(Fault::Freeze(node)),
    |_, node, _| Some(Fault::StallDisk(node)),
    |it, node, _| {
        it.plan.has_fallocate = true;
        let free_mib = it.pick(&[0, 0, 10, 100]);
        Some(Fault::FillDisk { node, free_mib })
    },
    |_, _, _| Some(Fault::DamagePayloads),
    |it, node, _| Some(it.fault_in_a_trim(node)),
    |_, node, _| Some(Fault::Isolate(node)),
    |_, node, other| Some(Fault::Cut(node, other)),
    |_, node, other| Some(Fault::CutOneWay(node, other)),
    |_, node, _| Some(Fault::Delay(node)),
    |it, node, _| Some(Fault::Slow(it.slowness(node))),
    |it, node, other| Some(Fault::Filter(it.filter(node, other))),
    |it, node, _| Some(it.crash_loop(node)),
    FAIL_RECEIVER,
    |it, node, _| it.one_in(2).then(|| it.deletion(node)),
    |it, node, _| {
        Some(if it.one_in(3) {
            Fault::Rebalance
        } else {
            Fault::Drain(node)
        })
    },
    |it, _, _| {
        if it.one_in(4) {
            it.push_fault(Fault::KillAt("join.answered".into()));
        }
        it.one_in(2).then_some(Fault::AddNode)
    },
    |_, node, _| Some(Fault::RemoveNode(node)),
    |_, node, _| Some(Fault::ReplaceNode(node)),
    |it, node, _| it.rollback(node),
    |it, _, _| {
        it.one_in(2)
            .then(|| Fault::LoseNewNode(it.rng.u64(200..2500)))
    },
    |_, node, _| Some(Fault::CloneNode(node)),
    |it, _, _| it.one_in(3).then_some(Fault::Unmount),
    |it, _, _| it.restore(),
];

const RESTORES_MAX: usize = 2;

impl Generator {
    /// The kinds that this plan uses.
    pub(super) fn choose_faults(&mut self) -> Vec<Kind> {
        let mut kinds: Vec<_> = KINDS.into_iter().filter(|_| self.one_in(4)).collect();
        // Some guarantees hold only without faults, such as that no will follows a DISCONNECT.
        if self.one_in(4) {
            kinds.clear();
        }
        kinds.extend((!kinds.is_empty() && self.plan.sync_max_ms > 10).then_some(BLACKOUT));
        kinds.extend(self.plan.sink.map(|_| FAIL_RECEIVER));
        kinds.extend(
            self.plan
                .settings
                .get("publish_check.url")
                .map(|_| FAIL_RECEIVER),
        );
        kinds
    }

    pub(super) fn add_fault(&mut self, kind: Kind) {
        let node = self.rng.usize(..self.plan.nodes);
        let other = self.node_other_than(node);
        if let Some(fault) = kind(self, node, other) {
            self.push_fault(fault);
        }
    }

    /// A single node has no other, and gets itself.
    pub(super) fn node_other_than(&mut self, node: usize) -> usize {
        (node + self.rng.usize(1..self.plan.nodes.max(2))) % self.plan.nodes
    }

    pub(super) fn filter(&mut self, node: usize, other: usize) -> Filter {
        let sides = [Side::Node, Side::Peer, Side::Either];
        Filter {
            node,
            peer: self.one_in(2).then_some(other),
            dialler: self.pick(&sides),
            sender: self.pick(&sides),
            effect: match self.rng.u8(..5) {
                0 | 1 => Effect::Drop,
                2 | 3 => Effect::DropAbove(self.pick(&[1200, 1450, 8000])),
                _ => Effect::Rate(self.pick(&[1000, 10_000, 100_000])),
            },
        }
    }

    pub(super) fn crash_loop(&mut self, node: usize) -> Fault {
        let every_ms = self.pick(&[500, 3000, 8000]);
        Fault::CrashLoop { node, every_ms }
    }

    /// Gives some plans without faults a long partial partition. Leadership is only observed in one that no other fault disturbs.
    pub(super) fn maybe_add_lone_cut(&mut self) {
        if !self.is_disturbed() && self.one_in(3) {
            let node = self.rng.usize(..self.plan.nodes);
            let cut = self.pick(&[Fault::Cut as fn(_, _) -> _, Fault::CutOneWay]);
            let cut = cut(node, (node + 1) % self.plan.nodes);
            self.plan.steps.insert(0, (0, Step::Fault(cut, 13_000)));
        }
    }

    /// Gives some plans without faults a slowness that lasts as long as its promise needs.
    pub(super) fn maybe_add_observed_slowness(&mut self) {
        if !self.is_disturbed() && self.one_in(2) {
            let node = self.rng.usize(..self.plan.nodes);
            let slowness = self.slowness(node);
            let ms = match slowness {
                Slowness::StalledLinks => 6000,
                Slowness::StalledProcesses => 15_000,
                _ => 24_000,
            };
            let step = Step::Fault(Fault::ObservedSlow(slowness), ms);
            self.plan.steps.insert(0, (0, step));
        }
    }

    /// Applies configurations during the last fault, if no other step changes the ACL.
    pub(super) fn maybe_apply_configurations(&mut self) {
        let steps = &mut self.plan.steps;
        let changes_rules = steps.iter().any(|(_, step)| {
            matches!(
                step,
                Step::Change(Change::ToggleDeny { .. }) | Step::Fault(Fault::Revocations, _)
            )
        });
        let fault = steps.iter().rposition(|it| matches!(it.1, Step::Fault(..)));
        if let Some(at) = fault.filter(|_| self.plan.has_access && !changes_rules) {
            steps.insert(at, (steps[at].0, Step::Change(Change::ApplyConfigurations)));
        }
    }

    /// Lets one user fill the queues in some plans that have no other cause of a loss.
    pub(super) fn maybe_add_hoarder(&mut self) {
        if self.is_disturbed() || self.plan.settings.contains_key(QUEUE_LIMIT) || self.one_in(2) {
            return;
        }
        let settings = [
            ("partitions", "1"),
            ("cluster.log_retain", "1s"),
            (HOLD, &format!("{HOLD_BYTES}B")),
        ];
        self.plan
            .settings
            .extend(settings.map(|(key, value)| (key.into(), value.into())));
        // The hoarder's messages are larger than a tiny segment.
        self.plan.tiny.retain(|it| it != "log segment");
        self.plan.steps.insert(0, (0, Step::Fault(Fault::Hoard, 0)));
    }

    /// In some plans without faults, a user fills the shared limits while the devices work.
    pub(super) fn maybe_add_greedy_user(&mut self) {
        if !self.is_disturbed() && self.one_in(2) {
            let settings = SMALL_LIMITS.map(|(key, value)| (key.into(), value.into()));
            self.plan.settings.extend(settings);
            self.plan.steps.insert(0, (0, Step::Fault(Fault::Greed, 0)));
        }
    }

    /// Devices would be refused at the ceiling of memory, and by a crowded node. So two seeds in fifty
    /// run a stored plan without them.
    pub(super) fn maybe_fill_memory_instead(&mut self) {
        if self.plan.seed % 50 == 24 {
            let stored = include_str!("../../regressions/crowded-node-limits-the-others.json");
            self.plan = crate::plan::Plan {
                reaches: Default::default(),
                seed: self.plan.seed,
                ..serde_json::from_str(stored).expect("a plan")
            };
        } else if self.plan.seed % 50 == 49 {
            let stored = if self.plan.seed % 100 == 49 {
                include_str!("../../regressions/full-index-loses-a-message.json")
            } else {
                include_str!("../../regressions/partition-cannot-borrow.json")
            };
            let mut tiny = std::mem::take(&mut self.plan.tiny);
            // The command that withdraws the routes is larger than a tiny segment.
            tiny.retain(|it| it != "log segment");
            tiny.push(crate::hooks::MEMORY_BUDGET.into());
            self.plan = crate::plan::Plan {
                reaches: Default::default(),
                seed: self.plan.seed,
                tiny,
                ..serde_json::from_str(stored).expect("a plan")
            };
        }
    }

    /// An import goes through later backups, restores and splits like any other history.
    pub(super) fn maybe_begin_with_import(&mut self) {
        let mut steps = self.plan.steps.iter();
        let has_restore = steps.any(|it| matches!(it.1, Step::Fault(Fault::Restore { .. }, _)));
        self.plan.is_imported = has_restore && self.plan.has_history && self.one_in(2);
    }

    /// The size of a discarded queue is exact only without faults.
    pub(super) fn maybe_add_clean_start(&mut self) {
        if !self.is_disturbed() {
            self.plan
                .steps
                .insert(0, (0, Step::Fault(Fault::CleanStart, 0)));
        }
    }

    /// QoS 0 messages are sure to arrive only without faults.
    pub(super) fn maybe_add_qos0_order(&mut self) {
        let mut steps = self.plan.steps.iter();
        let is_calm = steps.any(|it| matches!(it.1, Step::Fault(Fault::CleanStart, _)));
        if is_calm {
            let fault = if self.one_in(2) {
                Fault::OrderedQueue
            } else {
                Fault::RetainedAnswers
            };
            self.plan.steps.insert(0, (0, Step::Fault(fault, 0)));
        }
    }

    /// A fault could hide a DISCONNECT from its node, or close a connection for another reason.
    pub(super) fn maybe_add_refusals(&mut self) {
        let mut steps = self.plan.steps.iter();
        let is_calm = steps.any(|it| matches!(it.1, Step::Fault(Fault::CleanStart, _)));
        if is_calm && self.plan.has_access {
            let step = Step::Fault(Fault::Refusals, 0);
            self.plan.steps.insert(0, (0, step));
        }
    }

    /// Plans without faults get only the setting, because the check kills a node.
    pub(super) fn maybe_add_connection_events(&mut self) {
        if !self.one_in(4) {
            return;
        }
        let settings = &mut self.plan.settings;
        settings.insert("cluster.connection_events".into(), "true".into());
        let disturbs = |step: &Step| matches!(step, Step::Fault(Fault::Kill(_), _));
        if self.plan.steps.iter().any(|it| disturbs(&it.1)) {
            self.push_fault(Fault::ConnectionEvents);
        }
    }

    /// Plans without faults stay so, because some guarantees are checked only there.
    pub(super) fn maybe_add_erasures(&mut self) {
        let plan = &mut self.plan;
        let disturbs = |it: &(u64, Step)| matches!(it.1, Step::Fault(Fault::Kill(_), _));
        if plan.has_access && plan.seed % 4 == 2 && plan.steps.iter().any(disturbs) {
            plan.steps.insert(0, (0, Step::Fault(Fault::Erasures, 0)));
        }
    }

    /// Plans without faults stay so, because the check kills nodes.
    pub(super) fn maybe_add_receipts(&mut self) {
        let plan = &mut self.plan;
        let disturbs = |it: &(u64, Step)| matches!(it.1, Step::Fault(Fault::Kill(_), _));
        let is_limited = plan.settings.contains_key(QUEUE_LIMIT);
        if !is_limited && plan.seed % 4 == 3 && plan.steps.iter().any(disturbs) {
            let downtime_ms = plan.seed % 3 * 4000;
            plan.steps
                .insert(0, (0, Step::Fault(Fault::Receipts, downtime_ms)));
        }
    }

    /// Plans without faults stay so, because the check kills a node.
    pub(super) fn maybe_add_channels(&mut self) {
        let plan = &mut self.plan;
        let disturbs = |it: &(u64, Step)| matches!(it.1, Step::Fault(Fault::Kill(_), _));
        if plan.has_chats() && plan.seed % 4 < 2 && plan.steps.iter().any(disturbs) {
            let step = Step::Fault(Fault::Channels, plan.seed % 3 * 6000);
            plan.steps.insert(0, (0, step));
        }
    }

    /// Plans without faults stay so, because the check freezes a node.
    pub(super) fn maybe_add_missed_join(&mut self) {
        let is_disturbed = self.is_disturbed();
        let plan = &mut self.plan;
        if plan.has_access && plan.nodes >= 3 && plan.seed.is_multiple_of(4) && is_disturbed {
            let node = (plan.seed / 4) as usize % plan.nodes;
            plan.steps
                .insert(0, (0, Step::Fault(Fault::MissedJoin(node), 0)));
        }
    }

    /// Adds changes of settings at the times of other steps.
    pub(super) fn maybe_change_settings(&mut self) {
        if self.plan.steps.is_empty() || self.one_in(2) {
            return;
        }
        for number in 0..self.rng.u64(2..6) {
            let index = self.rng.usize(..self.plan.steps.len());
            let at_ms = self.plan.steps[index].0;
            self.plan
                .steps
                .insert(index, (at_ms, Step::Change(Change::Configure(number))));
        }
    }

    /// Plans without faults stay so, because some guarantees are checked only there.
    pub(super) fn maybe_end_with_revocations(&mut self) {
        if self.plan.has_access && self.is_disturbed() && self.one_in(4) {
            self.push_fault(Fault::Revocations);
            let fleet = Step::Fault(Fault::Fleet, 0);
            self.plan.steps.push((self.at_ms, fleet));
            let settings = &mut self.plan.settings;
            settings.insert(CERTIFICATE_IDS.into(), "true".into());
        }
    }

    /// Adds revocations of tokens at the times of other steps, and sometimes the step that checks
    /// them in depth. That one shifts all clocks, so what is stamped meanwhile may outlive the run.
    pub(super) fn maybe_add_logouts(&mut self) {
        if !self.plan.has_access || self.plan.steps.is_empty() || self.one_in(2) {
            return;
        }
        for number in 0..self.rng.u64(2..6) {
            let index = self.rng.usize(..self.plan.steps.len());
            let at_ms = self.plan.steps[index].0;
            let step = Step::Change(Change::LogOut(number));
            self.plan.steps.insert(index, (at_ms, step));
        }
        let is_suitable = self.plan.nodes >= 3 && self.plan.distances_ms.is_empty();
        if is_suitable && self.is_disturbed() && self.one_in(3) {
            let step = Step::Fault(Fault::Logouts, 0);
            self.plan.steps.push((self.at_ms, step));
            self.plan.empty_within_s = None;
        }
    }

    fn deletion(&mut self, node: usize) -> Fault {
        if self.one_in(2) {
            let is_older = self.one_in(2);
            return Fault::ShortenLog { node, is_older };
        }
        let mut directories = ["log", "db", ""].map(String::from).to_vec();
        self.rng.shuffle(&mut directories);
        directories.truncate(self.rng.usize(1..=3));
        let stops = self.one_in(2);
        // It may be empty, so it is never the only one.
        directories.push("memberships".into());
        Fault::DeleteFiles { directories, stops }
    }

    fn slowness(&mut self, node: usize) -> Slowness {
        self.pick(&[
            Slowness::Disk(node),
            Slowness::HungDisk(node),
            Slowness::Links(node),
            Slowness::HungLinks(node),
            Slowness::FlappingLinks(node),
            Slowness::AllDisks,
            Slowness::AllLinks,
            Slowness::StalledLinks,
            Slowness::StalledProcesses,
        ])
    }

    /// Ends some plans with markers that a frozen node misses: the others take it for unreachable, but it keeps its clients.
    pub(super) fn maybe_end_with_a_lost_notice(&mut self) {
        if !self.plan.has_caches || !self.is_disturbed() || !self.one_in(3) {
            return;
        }
        self.plan.has_lasting_watches = true;
        let join = |user| {
            Step::Change(Change::Join {
                user,
                group: 0,
                qos: 1,
                lacks: Vec::new(),
            })
        };
        let mark = |user| Step::Backend(Call::Mark(user, Mark::Read(0)));
        let freeze = Fault::Freeze(self.rng.usize(..self.plan.nodes));
        // The first pause outlasts the earlier faults.
        let steps = [
            (14_000, join(0)),
            (0, join(1)),
            (2000, Step::Backend(Call::Publish { topic: CHAT.into() })),
            (2000, Step::Fault(freeze, 3000)),
            (2200, mark(0)),
            (0, mark(1)),
        ];
        for (pause_ms, step) in steps {
            self.at_ms += pause_ms;
            self.plan.steps.push((self.at_ms, step));
        }
    }

    /// An outcast comes late and alone, so it disturbs no step at the start.
    pub(super) fn is_disturbed(&self) -> bool {
        let disturbs = |step: &Step| matches!(step, Step::Fault(fault, _) if !matches!(fault, Fault::FailReceiver | Fault::Outcast { .. }));
        self.plan.steps.iter().any(|it| disturbs(&it.1))
    }

    pub(super) fn maybe_end_with_a_pool(&mut self) {
        let seed = self.plan.seed;
        if seed % 7 == 2 && self.is_disturbed() {
            let in_order = seed.is_multiple_of(3);
            let step = Step::Fault(Fault::Pool { in_order }, 0);
            self.plan.steps.push((self.at_ms + 1000, step));
        }
    }

    fn push_fault(&mut self, fault: Fault) {
        // The longest exceeds `cluster.down_after`.
        let step = Step::Fault(fault, self.pick(&[100, 1000, 3000, 13_000]));
        self.plan.steps.push((self.at_ms, step));
    }

    /// A device abandons its connection, and the node of its next one dies before it has closed that.
    fn death_in_a_takeover(&mut self) -> Fault {
        let leave = Action::Leave {
            how: Leave::Vanish,
            ms: Some(50),
            clean_start: false,
        };
        let step = Step::Device(self.free_device(None), leave);
        self.plan.steps.push((self.at_ms, step));
        Fault::KillAt("attach.committed".into())
    }

    /// A backlog is published, and a fault strikes at about the time when it moves from the log to payload files.
    fn fault_in_a_trim(&mut self, node: usize) -> Fault {
        self.plan
            .settings
            .insert("cluster.log_retain".into(), "1s".into());
        let focus = self.any_focus();
        self.episode(
            &[
                Use::Join,
                Use::Subscribe,
                Use::Sleep,
                Use::Publish,
                Use::Publish,
            ],
            focus,
        );
        self.at_ms += self.rng.u64(500..2000);
        match self.rng.u8(..6) {
            0 => Fault::DamagePayloads,
            1 => Fault::KillAt("payloads.written".into()),
            2 => Fault::KillAt("payloads.committed".into()),
            3 => {
                self.plan.has_fallocate = true;
                Fault::FillDisk { node, free_mib: 0 }
            }
            _ => Fault::PowerLoss {
                node,
                in_sync: self.rng.u32(1..12),
            },
        }
    }

    /// A rollback takes long, so a plan has at most one.
    fn rollback(&mut self, node: usize) -> Option<Fault> {
        let is_one = |it: &Step| {
            matches!(
                it,
                Step::Fault(Fault::RollBack(_) | Fault::RollBackMajority { .. }, _)
            )
        };
        if self.plan.steps.iter().any(|it| is_one(&it.1)) {
            return None;
        }
        let restarts = self.one_in(2);
        Some(if self.one_in(3) {
            Fault::RollBackMajority { node, restarts }
        } else {
            Fault::RollBack(node)
        })
    }

    fn restore(&mut self) -> Option<Fault> {
        let steps = self.plan.steps.iter();
        let restores = steps.filter(|it| matches!(it.1, Step::Fault(Fault::Restore { .. }, _)));
        (restores.count() < RESTORES_MAX).then(|| {
            let sources = self.pick(&[
                Sources::Backup,
                Sources::Backup,
                Sources::BackupAndSurvivor,
                Sources::AllDirectories,
            ]);
            Fault::Restore {
                sources,
                doubles_partitions: self.one_in(3),
                is_state_only: sources == Sources::Backup && !self.one_in(3),
                factor: (self.plan.settings.contains_key(REBUILD_AFTER))
                    .then(|| self.pick(&[3, 5])),
            }
        })
    }
}
