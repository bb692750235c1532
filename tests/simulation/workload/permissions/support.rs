//! Applies random changes to one chat and one user. After each, a model predicts the findings of
//! `explain`, the user's pages, and the markers that another member sees.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use magpie_codec::{Packet, QoS};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::chats::RULE_HOLDS_AFTER;
use super::deny;
use crate::story::count;
use crate::workload::api::{Request, in_path};
use crate::workload::changes::rule_request;
use crate::workload::slowness::canary::{Canary, join, leave, topic};
use crate::world::World;

const USER: &str = "supported";
const WATCHER: &str = "onlooker";
const STEPS: usize = 40;
/// The messages that are explained after each step.
const EXPLAINED: usize = 3;
const NOTICES_WITHIN: Duration = Duration::from_millis(600);
/// The findings that keep a message out of the user's pages.
const REASONS: [&str; 8] = [
    "deleted",
    "erased",
    "not_found",
    "not_a_member",
    "before_join",
    "no_history_permission",
    "denied",
    "cleared",
];

struct Message {
    id: Value,
    is_quiet: bool,
    /// The number of the message that it edits, or else its own. Numbers begin at 1.
    original: usize,
    /// `deleted` or `erased`.
    removal: Option<&'static str>,
}

/// Each position is the number of the last message that it covers.
#[derive(Default)]
struct Member {
    joined: usize,
    history: &'static str,
    has_receipts: bool,
    read: usize,
    receipt: usize,
    delivered: usize,
    cleared: usize,
    is_muted: bool,
}

struct Chat<'a> {
    world: &'a World,
    topic: String,
    messages: Vec<Message>,
    member: Option<Member>,
    /// The request that removes the rule.
    denial: Option<Request>,
    is_banned: bool,
    watcher: Canary,
    /// The user's highest `read` or `delivered`, according to the notices of the watch.
    watched: Value,
}

pub(super) async fn explain(world: &World) -> anyhow::Result<()> {
    let topic = topic(USER);
    let rule = json!({"for_s": 86_400, "bytes_max": 1 << 24, "edit_within_s": 3600, "announce_erasures": true});
    let path = format!("history-rules/{}", in_path(&topic));
    Request::new("PUT", path).with(rule).insist(world).await;
    let options = json!({"qos": 0, "receipts": true});
    join(WATCHER, &topic).with(options).insist(world).await;
    let mut watcher = Canary::connect(world.any_node(), WATCHER, WATCHER).await?;
    watcher.request(&topic, json!({"watch": true})).await?;
    let mut chat = Chat {
        world,
        topic: topic.clone(),
        messages: Vec::new(),
        member: None,
        denial: None,
        is_banned: false,
        watcher,
        watched: Value::Null,
    };
    chat.publish(None, false).await;
    for _ in 0..STEPS {
        world.stages.update(|it| it + 1);
        chat.change().await;
        chat.check().await?;
    }
    chat.watcher.disconnect().await;
    let unban = Request::new("DELETE", format!("bans/user:{USER}")).accepting(&[404]);
    let leaves = [leave(USER, &topic), leave(WATCHER, &topic), unban];
    for request in leaves.into_iter().chain(chat.denial) {
        request.insist(world).await;
    }
    rule_request(&topic, None, None).insist(world).await;
    Ok(())
}

impl Chat<'_> {
    async fn change(&mut self) {
        let world = self.world;
        let number = world.below(self.messages.len()) + 1;
        let message = &self.messages[number - 1];
        let is_original = message.original == number && message.removal.is_none();
        let id = message.id.clone();
        match world.below(20) {
            0..4 => self.publish(None, world.below(3) == 0).await,
            4..6 if is_original => {
                self.publish(Some(number), false).await;
                self.publish(Some(number), false).await;
            }
            6 if is_original => {
                let delete =
                    json!({"topic": self.topic, "deletes": id, "key": format!("delete{number}")});
                Request::new("POST", "publish")
                    .with(delete)
                    .insist(world)
                    .await;
                self.messages[number - 1].removal = Some("deleted");
            }
            7 if is_original => {
                let path = format!(
                    "messages/{}/{}",
                    in_path(&self.topic),
                    id.as_str().unwrap_or_default()
                );
                Request::new("DELETE", path).insist(world).await;
                self.messages[number - 1].removal = Some("erased");
            }
            8 if self.member.take().is_some() => drop(leave(USER, &self.topic).insist(world).await),
            9 => {
                match self.denial.take() {
                    Some(removal) => drop(removal.insist(world).await),
                    None => self.denial = Some(deny(world, USER, "history", &self.topic).await),
                }
                sleep(RULE_HOLDS_AFTER).await;
            }
            10 => {
                self.is_banned = !self.is_banned && world.below(2) == 0;
                let method = if self.is_banned { "PUT" } else { "DELETE" };
                let ban = Request::new(method, format!("bans/user:{USER}")).with(json!({}));
                ban.accepting(&[404]).insist(world).await;
                sleep(RULE_HOLDS_AFTER).await;
            }
            11 => self.join().await,
            _ if self.member.is_none() => self.join().await,
            _ => self.mark(number).await,
        }
    }

    async fn publish(&mut self, edits: Option<usize>, is_quiet: bool) {
        let number = self.messages.len() + 1;
        let message = json!({
            "topic": self.topic, "payload": number.to_string(), "key": format!("support{number}"),
            "edits": edits.map(|it| &self.messages[it - 1].id),
            "user_properties": if is_quiet { json!({"magpie-quiet": "1"}) } else { json!({}) },
        });
        let request = Request::new("POST", "publish").with(message);
        self.messages.push(Message {
            id: request.insist(self.world).await["id"].take(),
            is_quiet: is_quiet || edits.is_some(),
            original: edits.unwrap_or(number),
            removal: None,
        });
    }

    /// Joins, or changes the options.
    async fn join(&mut self) {
        let joined = self.messages.len();
        let member = self.member.get_or_insert_with(|| Member {
            joined,
            ..Member::default()
        });
        member.history = ["all", "all", "joined", "joined", "none"][self.world.below(5)];
        member.has_receipts = self.world.below(4) > 0;
        let options = json!({"qos": 0, "history": member.history, "receipts": member.has_receipts});
        join(USER, &self.topic)
            .with(options)
            .insist(self.world)
            .await;
    }

    async fn mark(&mut self, number: usize) {
        let id = &self.messages[number - 1].id;
        let Some(member) = &mut self.member else {
            return;
        };
        let shown = if member.has_receipts { number } else { 0 };
        let change = match self.world.below(8) {
            0 => {
                member.is_muted = !member.is_muted;
                json!({"muted_until_ms": u64::from(member.is_muted) << 50})
            }
            1 => {
                member.cleared = member.cleared.max(number);
                json!({"clear": id})
            }
            2 | 3 => {
                member.read = member.read.max(number);
                member.receipt = member.receipt.max(shown);
                json!({"read": id})
            }
            _ => {
                member.delivered = member.delivered.max(shown);
                json!({"delivered": id})
            }
        };
        let path = format!("users/{USER}/chats/{}", in_path(&self.topic));
        Request::new("PUT", path)
            .with(change)
            .insist(self.world)
            .await;
    }

    fn findings(&self, number: usize) -> BTreeSet<&'static str> {
        let message = &self.messages[number - 1];
        let holds = |is_true: &dyn Fn(&Member) -> bool| self.member.as_ref().is_some_and(is_true);
        let is_hidden = holds(&|it| {
            message.original <= it.joined && (it.history != "all" || self.denial.is_some())
        });
        let is_obtainable = message.removal.is_none() && !is_hidden;
        let is_read = is_obtainable && holds(&|it| number <= it.read);
        let findings = [
            ("quiet", message.is_quiet && message.removal.is_none()),
            ("not_a_member", self.member.is_none()),
            ("before_join", holds(&|it| message.original <= it.joined)),
            (
                "no_history_permission",
                self.denial.is_some() || !holds(&|it| it.history != "none"),
            ),
            ("denied", self.denial.is_some()),
            ("banned", self.is_banned),
            ("cleared", holds(&|it| message.original <= it.cleared)),
            ("muted", holds(&|it| it.is_muted)),
            (
                "delivered",
                is_obtainable && !is_read && holds(&|it| number <= it.delivered),
            ),
            ("read", is_read),
        ];
        let findings = findings.into_iter().filter(|it| it.1).map(|it| it.0);
        findings.chain(message.removal).collect()
    }

    async fn check(&mut self) -> anyhow::Result<()> {
        let pages = self.pages().await?;
        for _ in 0..EXPLAINED {
            let number = self.world.below(self.messages.len()) + 1;
            let message = &self.messages[number - 1];
            let id = message.id.as_str().unwrap_or_default();
            let path = format!(
                "explain/message?user={USER}&topic={}&id={id}",
                in_path(&self.topic)
            );
            let answer = Request::new("GET", path).insist(self.world).await;
            let found = answer["findings"].as_array().into_iter().flatten();
            let found = BTreeSet::from_iter(found.filter_map(Value::as_str));
            // Only its pending erasure tells what has become of the edit of a removed message.
            if message.original != number && self.messages[message.original - 1].removal.is_some() {
                ensure!(
                    found.contains("erased") || found.contains("not_found"),
                    "edit {number}: {answer}"
                );
            } else {
                let expected = self.findings(number);
                ensure!(
                    found == expected,
                    "message {number} should have {expected:?}: {answer}"
                );
            }
            found
                .iter()
                .for_each(|it| count(format_args!("explain: {it}")));
            let has_reason = REASONS.iter().any(|it| found.contains(it));
            ensure!(
                answer["in_history"] == true || has_reason,
                "message {number}: {answer}"
            );
            if let Some(pages) = &pages {
                ensure!(
                    answer["in_history"] == pages.contains(&number),
                    "the pages have {pages:?}, but {number}: {answer}"
                );
            }
        }
        self.check_markers().await
    }

    /// The numbers of the messages in the user's pages; `None` if the user cannot connect.
    async fn pages(&self) -> anyhow::Result<Option<Vec<usize>>> {
        if self.is_banned {
            return Ok(None);
        }
        let mut device = Canary::connect(self.world.any_node(), USER, USER).await?;
        let all = self
            .read_pages(&mut device, json!({"limit": 5}))
            .await?
            .concat();
        let from = (self.world.below(2) == 0).then_some(0);
        let query = json!({"limit": 5, "without_superseded": true, "from": from});
        let short = self.read_pages(&mut device, query).await?;
        device.disconnect().await;
        let original = |number: &usize| self.messages[number - 1].original;
        for page in &short {
            let edits = Vec::from_iter(page.iter().filter(|it| original(it) != **it).map(original));
            ensure!(
                BTreeSet::from_iter(&edits).len() == edits.len(),
                "{page:?} has a superseded edit"
            );
        }
        let short = short.concat();
        for number in all.iter().filter(|it| !short.contains(it)) {
            let supersedes = |it: &usize| it > number && original(it) == original(number);
            ensure!(
                original(number) != *number && short.iter().any(supersedes),
                "{short:?} lacks {number}"
            );
            count("history: a superseded edit is left out");
        }
        Ok(Some(all))
    }

    async fn read_pages(
        &self,
        device: &mut Canary,
        mut query: Value,
    ) -> anyhow::Result<Vec<Vec<usize>>> {
        let cursor = if query["from"].is_null() {
            "before"
        } else {
            "after"
        };
        let mut pages = Vec::new();
        loop {
            let topic = format!("$history/{}", self.topic);
            device
                .send_message(&topic, &query.to_string(), QoS::AtMostOnce)
                .await?;
            let page = device.next_json().await?;
            if page["code"] == "not_authorized" {
                return Ok(pages);
            }
            let messages = page["messages"]
                .as_array()
                .with_context(|| page.to_string())?;
            let numbers = messages
                .iter()
                .filter_map(|it| it["payload"].as_str()?.parse().ok());
            pages.push(numbers.collect());
            if page["next"].is_null() {
                return Ok(pages);
            }
            query[cursor] = page["next"].clone();
        }
    }

    async fn check_markers(&mut self) -> anyhow::Result<()> {
        let id = |number: usize| number.checked_sub(1).map(|it| self.messages[it].id.clone());
        let member = self.member.as_ref().filter(|it| it.has_receipts);
        let (read, delivered) =
            member.map_or((0, 0), |it| (it.receipt, it.receipt.max(it.delivered)));
        let row = json!({"user": USER, "read": id(read), "delivered": id(delivered)});
        self.follow_watch().await?;
        ensure!(
            self.watched == row["delivered"],
            "the watch has {}, and not {row}",
            self.watched
        );
        for (with_delivered, is_listed) in [(false, read > 0), (true, delivered > 0)] {
            let request = json!({"readers": true, "with_delivered": with_delivered});
            let answer = self.watcher.request(&self.topic, request).await?;
            let short = json!({"user": USER, "read": row["read"]});
            let row = if with_delivered || delivered > read {
                &row
            } else {
                &short
            };
            let expected = Vec::from_iter(is_listed.then_some(row));
            ensure!(
                answer["readers"] == json!(expected),
                "{answer} should have {expected:?}"
            );
        }
        Ok(())
    }

    async fn follow_watch(&mut self) -> anyhow::Result<()> {
        while let Some(packet) = self
            .watcher
            .receive(Instant::now() + NOTICES_WITHIN)
            .await?
        {
            let Packet::Publish(message) = packet else {
                anyhow::bail!("the watcher has received {packet:?}");
            };
            let notice: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
            match notice["event"].as_str() {
                Some("member_joined" | "member_left") => self.watched = Value::Null,
                Some("member_delivered") => count("chats: a notice of member_delivered"),
                _ => {}
            }
            for marker in [&notice["read"], &notice["delivered"]] {
                if marker.as_str() > self.watched.as_str() {
                    self.watched = marker.clone();
                }
            }
        }
        Ok(())
    }
}
