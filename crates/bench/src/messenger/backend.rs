//! What a messenger's backend does over the HTTP API: imports memberships, adds single ones, and lists members.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use magpie_admin_client::{Method, NodeHttp, segment};
use magpie_task::Backoff;
use magpie_terminal::Interrupt;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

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

#[derive(Serialize)]
struct Additions {
    add: Vec<Addition>,
}

#[derive(Serialize)]
struct Addition {
    user: String,
    filter: String,
    publish: bool,
    receipts: bool,
}

#[derive(serde::Deserialize)]
struct Page {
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
        for node in &self.nodes {
            node.get::<Value>(&format!("/users/{}/chats?limit=1", Model::name(0)))?;
        }
        let (node, filter) = (&self.nodes[0], format!("{}/#", self.model.prefix));
        let rules: Value = node.get("/history-rules")?;
        let mut rules = rules["rules"].as_array().into_iter().flatten();
        if !rules.any(|it| it["filter"] == filter) {
            let rule = json!({ "for_s": HISTORY_FOR.as_secs(), "bytes_max": HISTORY_BYTES });
            node.send(
                Method::PUT,
                &format!("/history-rules/{}", segment(&filter)),
                &rule,
            )?;
        }
        let (user, topic) = self.model.probe();
        node.send(
            Method::PUT,
            &membership_path(&user, &topic),
            &json!({ "publish": true }),
        )?;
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
            (0..CHATS_PER_USER).map(move |number| Addition {
                user: Model::name(user),
                filter: self.model.chat(user, number).topic,
                publish: true,
                receipts: true,
            })
        };
        let body = Additions {
            add: users.flat_map(of_user).collect(),
        };
        let report = self.retried(request, |node| {
            node.send(Method::POST, "/memberships", &body)
        })?;
        match report["refused"][0]["error"].as_str() {
            Some(error) => bail!("the import was refused: {error}"),
            None => Ok(()),
        }
    }

    /// The first user's chats depend on the number of users, so they show an import with another number too.
    pub(super) fn check_imported(&self) -> anyhow::Result<()> {
        let page: Value = self.retried(0, |node| {
            node.get(&format!("/users/{}/memberships?limit=1000", Model::name(0)))
        })?;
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
            let page: Page = self.retried(number, |node| {
                node.get(&format!("/memberships?filter={}", segment(&group)))
            })?;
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
        let (options, mut done) = (json!({ "publish": true, "receipts": true }), 0);
        for (number, (user, group)) in (0..).zip(self.model.joins(count)) {
            stop_if_asked(interrupt)?;
            self.retried(number, |node| {
                node.send(Method::PUT, &membership_path(&user, &group), &options)
            })?;
            done += 1;
        }
        Ok(done)
    }

    pub(super) fn undo_joins(&self, count: u32) -> anyhow::Result<()> {
        let joins = self
            .model
            .joins(count)
            .map(|(user, filter)| json!({ "user": user, "filter": filter }));
        for some in Vec::from_iter(joins).chunks(CHANGES_PER_REQUEST as usize) {
            self.retried(0, |node| {
                node.send(Method::POST, "/memberships", &json!({ "remove": some }))
            })?;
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

fn membership_path(user: &str, filter: &str) -> String {
    format!("/users/{user}/memberships/{}", segment(filter))
}
