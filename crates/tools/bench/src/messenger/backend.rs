//! What a messenger's backend does over the HTTP API: imports memberships, adds single ones, and lists members.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use magpie_admin::api::chats;
use magpie_admin::api::history_rules::{HistoryLimits, SetParams};
use magpie_admin::api::memberships::{
    MembersParams, MembershipChanges, MembershipName, NewMembership, Options,
};
use magpie_admin::api::page::Page;
use magpie_admin_client::NodeHttp;
use magpie_task::Backoff;
use magpie_terminal::Interrupt;
use serde::de::IgnoredAny;

use super::model::{CHATS_PER_USER, GROUP_SIZE, Model};
use super::{STALLED_AFTER, stop_if_asked};
use crate::progress::show_progress;

/// The API's limit.
const CHANGES_PER_REQUEST: u32 = 1000;
const HISTORY_FOR: Duration = Duration::from_secs(86_400);
const HISTORY_BYTES: u64 = 1 << 30;

pub(super) struct Backend {
    nodes: Vec<NodeHttp>,
    model: Arc<Model>,
}

#[derive(serde::Deserialize)]
struct Members {
    memberships: Vec<IgnoredAny>,
}

impl Backend {
    pub(super) fn new(first: NodeHttp, others: &[String], model: Arc<Model>) -> Self {
        let mut nodes: Vec<_> = others.iter().map(|it| first.at(it)).collect();
        nodes.insert(0, first);
        Self { nodes, model }
    }

    pub(super) fn nodes(&self) -> Vec<NodeHttp> {
        self.nodes.clone()
    }

    /// Checks that every node has chats, adds a history rule unless the prefix has one, and lets the probe publish.
    pub(super) fn prepare(&self) -> anyhow::Result<()> {
        let query = chats::Params {
            limit: Some(1),
            ..chats::Params::default()
        };
        for node in &self.nodes {
            node.chats(&Model::name(0), &query).send()?;
        }
        let (node, filter) = (&self.nodes[0], format!("{}/#", self.model.prefix));
        let rules = node.history_rules().read()?.rules;
        if !rules.iter().any(|it| it.filter == filter) {
            let limits = HistoryLimits {
                for_s: HISTORY_FOR.as_secs(),
                bytes_max: Some(HISTORY_BYTES),
                ..HistoryLimits::default()
            };
            node.set_history_rule(&filter, &SetParams::default(), &limits)
                .send()?;
        }
        let (user, topic) = self.model.probe();
        let options = Options {
            publish: Some(true),
            ..Options::default()
        };
        node.add_membership(&user, &topic, &options).send()?;
        Ok(())
    }

    /// Returns the number of memberships.
    pub(super) fn import(&self, concurrent: u8, interrupt: &Interrupt) -> anyhow::Result<u64> {
        let (users, step) = (self.model.users, CHANGES_PER_REQUEST / CHATS_PER_USER);
        let next = AtomicU32::new(0);
        let import = || loop {
            let request = next.fetch_add(1, Relaxed);
            let Some(first) = request.checked_mul(step).filter(|it| *it < users) else {
                return Ok(());
            };
            show_progress(&format!("{first} of {users} users imported"));
            let added = stop_if_asked(interrupt).and_then(|()| {
                self.add_users(request, first..users.min(first.saturating_add(step)))
            });
            // The other threads stop too.
            added.inspect_err(|_| next.store(users, Relaxed))?;
        };
        thread::scope(|scope| {
            let threads: Vec<_> = (0..concurrent).map(|_| scope.spawn(import)).collect();
            let mut results = threads.into_iter().filter_map(|it| it.join().ok());
            results.try_for_each(|it: anyhow::Result<()>| it)
        })?;
        Ok(u64::from(users) * u64::from(CHATS_PER_USER))
    }

    fn add_users(&self, request: u32, users: std::ops::Range<u32>) -> anyhow::Result<()> {
        let of_user = |user| {
            (0..CHATS_PER_USER).map(move |number| NewMembership {
                user: Model::name(user),
                filter: self.model.chat(user, number).topic,
                publish: Some(true),
                qos: None,
                history: None,
                receipts: Some(true),
                data: None,
                condition: None,
            })
        };
        let body = MembershipChanges {
            add: users.flat_map(of_user).collect(),
            remove: Vec::new(),
        };
        let report = self.retried(request, |node| node.change_memberships(&body).read())?;
        match report.refused.first() {
            Some(refused) => bail!("the import was refused: {}", refused.error),
            None => Ok(()),
        }
    }

    /// The first user's chats depend on the number of users, so they show an import with another number too.
    pub(super) fn check_imported(&self) -> anyhow::Result<()> {
        let query = Page {
            limit: Some(1000),
            after: None,
        };
        let page = self.retried(0, |node| node.memberships(&Model::name(0), &query).read())?;
        let found = page["memberships"]
            .as_array()
            .context("the response has no memberships")?;
        let has = |number| {
            found
                .iter()
                .any(|it| it["filter"] == self.model.chat(0, number).topic)
        };
        ensure!(
            (0..CHATS_PER_USER).all(has),
            "the cluster lacks the memberships of {} users below {}: run without --skip-import",
            self.model.users,
            self.model.prefix
        );
        Ok(())
    }

    pub(super) fn list_members(&self, count: u32, interrupt: &Interrupt) -> anyhow::Result<u64> {
        for number in 0..count {
            stop_if_asked(interrupt)?;
            let user = (u64::from(number) * 7919 % u64::from(self.model.users)) as u32;
            let group = self.model.group(user, number).topic;
            let query = MembersParams {
                filter: group.clone(),
                limit: None,
                after: None,
            };
            let page: Members = self.retried(number, |node| node.members(&query).read_as())?;
            let found = page.memberships.len();
            // An earlier run with another number of users may have added some.
            ensure!(
                found >= GROUP_SIZE as usize,
                "{group} has {found} members instead of {GROUP_SIZE}"
            );
        }
        Ok(count.into())
    }

    pub(super) fn join_singly(&self, count: u32, interrupt: &Interrupt) -> anyhow::Result<u64> {
        let options = Options {
            publish: Some(true),
            receipts: Some(true),
            ..Options::default()
        };
        let mut done = 0;
        for (number, (user, group)) in (0..).zip(self.model.joins(count)) {
            stop_if_asked(interrupt)?;
            self.retried(number, |node| {
                node.add_membership(&user, &group, &options).send()
            })?;
            done += 1;
        }
        Ok(done)
    }

    pub(super) fn undo_joins(&self, count: u32) -> anyhow::Result<()> {
        for joins in Vec::from_iter(self.model.joins(count)).chunks(CHANGES_PER_REQUEST as usize) {
            let name = |(user, filter)| MembershipName { user, filter };
            let body = MembershipChanges {
                add: Vec::new(),
                remove: joins.iter().cloned().map(name).collect(),
            };
            self.retried(0, |node| node.change_memberships(&body).send())?;
        }
        Ok(())
    }

    /// Every request here is safe to repeat. Each attempt goes to the next node.
    fn retried<T>(
        &self,
        number: u32,
        request: impl Fn(&NodeHttp) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let (began, mut failures) = (Instant::now(), 0);
        loop {
            match request(&self.nodes[(number as usize + failures as usize) % self.nodes.len()]) {
                Err(_) if began.elapsed() < STALLED_AFTER => {}
                result => return result,
            }
            thread::sleep(Backoff::Prompt.after(failures, Duration::from_secs(1)));
            failures += 1;
        }
    }
}
