//! What backends do: publish, read history, and erase.

use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::{RETRY_AFTER, Request, in_path};
use super::token;
use crate::os::EPOCH_MS;
use crate::plan::{Amend, CHAT, Call, MODERATOR, QUEUE_LIMIT, USERS};
use crate::record::{
    Amended, At, Erased, HistoryRead, Kinds, Message, MessageId, Record, Schedule, Span,
};
use crate::story::{count, kind, tell};
use crate::world::World;

pub(crate) async fn call(world: Rc<World>, call: Call) {
    count(format_args!("backend: {}", kind(&call)));
    match call {
        Call::Publish { topic } => {
            let id = world.record.borrow_mut().add(by_backend(&topic));
            publish(&world, id).await;
        }
        Call::Amend(it) => amend(&world, &it, None).await,
        Call::Moderate(it) => amend(&world, &it, Some(MODERATOR)).await,
        Call::EraseModerator => erase_user(&world, MODERATOR).await,
        Call::PauseCaches(seconds) => {
            let _pause = world.cache_pause.read().await;
            sleep(Duration::from_secs(seconds)).await;
        }
        Call::Schedule { topic, delay_s } => {
            let id = world.record.borrow_mut().add(Message {
                schedule: Some(Schedule::new(delay_s)),
                ..by_backend(&topic)
            });
            publish(&world, id).await;
        }
        Call::AwaitRules(node) => super::changes::await_rules(&world, node).await,
        Call::Cancel => cancel(&world).await,
        Call::DeleteScheduled => {
            let added = world
                .record
                .borrow_mut()
                .add_delete_of_scheduled(by_backend);
            if let Some(id) = added {
                publish(&world, id).await;
            }
        }
        Call::ReadHistory { topic, limit, back } => {
            read_history(&world, &topic, limit, back).await;
            let kinds = next_kinds(&world.record.borrow());
            read_kinds(&world, &topic, limit, back, kinds).await;
        }
        Call::Resume { topic } => resume(&world, &topic).await,
        Call::Dump { of, limit } => super::dumps::dump(&world, of, limit).await,
        Call::Mark(user, mark) => super::chats::mark_by_http(&world, user, mark).await,
        Call::EraseTopic { topic } => {
            let path = format!("messages/{}", in_path(&topic));
            announced(
                &world,
                topic == CHAT,
                erase(&world, Erased::Topic(topic.clone()), path),
            )
            .await;
        }
        Call::EraseMessage { topic, back } => {
            let recent = world.record.borrow().recent(&topic, back);
            if let Some((message, id)) = recent {
                let path = format!("messages/{}/{id}", in_path(&topic));
                let erasing = erase(&world, Erased::Message(message), path);
                announced(&world, topic == CHAT, erasing).await;
            }
        }
        Call::FlushErasures => drop(Request::new("POST", "erasures/flush").attempt(&world).await),
    }
}

fn by_backend(topic: &str) -> Message {
    Message {
        is_by_backend: true,
        ..Message::new(topic, 1)
    }
}

async fn amend(world: &World, amend: &Amend, user: Option<usize>) {
    let message = Message {
        user,
        ..by_backend(&amend.topic)
    };
    let added = world.record.borrow_mut().add_amendment(message, amend);
    if let Some(id) = added {
        publish(world, id).await;
    }
}

async fn publish(world: &World, id: MessageId) {
    let body = {
        let record = world.record.borrow();
        let message = record.message(id);
        let mut body = json!({"topic": message.topic, "payload": id.payload(world.plan.padding), "qos": 1, "key": id.0.to_string()});
        body["sender"] = json!(message.user.map(token::user_name));
        body["delay_s"] = json!(message.schedule.as_ref().map(|it| it.delay_s));
        body["mentions"] = Value::from_iter(record.mentioned(id).map(token::user_name));
        if let Some(it) = &message.amendment {
            body[if it.deletes { "deletes" } else { "edits" }] = json!(it.id);
        }
        tell(
            "backend",
            format_args!("publishes {id} to {}{}", message.topic, message.purpose()),
        );
        body
    };
    let retrying = || {
        count("publish: a retry with an idempotency key");
        let mut record = world.record.borrow_mut();
        let is_forgotten = record.may_be_undone(record.message(id).span);
        record.messages[id.0].copies_max += usize::from(is_forgotten);
        record.messages[id.0].attempts += 1;
    };
    let request = Request::new("POST", "publish").with(body).accepting(&[404]);
    let answer = request.insist_noting(world, retrying).await;
    let mut record = world.record.borrow_mut();
    if answer["duplicate"] == true && record.message(id).attempts == 1 {
        record.violate("only a retry is a duplicate", id);
    }
    match answer["error"].as_str().map(Amended::of_reason) {
        None => record.acknowledge(id, answer["id"].as_str()),
        Some(Some(refusal)) => record.refuse_amendment(id, refusal),
        Some(None) => record.violate("a valid request is accepted", answer),
    }
}

async fn cancel(world: &World) {
    let (index, id) = {
        let mut record = world.record.borrow_mut();
        let mut all = record
            .messages
            .iter_mut()
            .enumerate()
            .rev()
            .filter_map(|(index, it)| Some((index, it.schedule.as_mut()?)));
        let Some((index, schedule)) = all.find(|it| it.1.id.is_some()) else {
            return;
        };
        schedule.may_be_cancelled = true;
        (index, schedule.id.take().expect("checked"))
    };
    tell("backend", format_args!("cancels {}", MessageId(index)));
    let began = Span::begin();
    if let Some(Value::Null) = Request::new("DELETE", format!("delayed/{id}"))
        .accepting(&[404])
        .attempt(world)
        .await
    {
        count("schedule: a message is cancelled");
        let mut record = world.record.borrow_mut();
        if !record.may_be_undone(began) {
            record.messages[index].copies_max -= 1;
        }
    }
}

/// Records how many queued messages each current session has lost to the limit.
pub(crate) async fn read_losses(world: &World) {
    if !world.plan.settings.contains_key(QUEUE_LIMIT) {
        return;
    }
    for device in 0..=world.plan.auditor() {
        let request = Request::new("GET", format!("sessions/device{device}"));
        let session = request.accepting(&[404]).insist(world).await;
        let lost = session["lost_messages"].as_u64().unwrap_or(0);
        let sessions = &mut world.record.borrow_mut().sessions;
        let current = sessions
            .iter_mut()
            .find(|it| it.device == device && it.ended == At::NEVER);
        if let Some(current) = current {
            current.lost = lost as usize;
            current.has_loss = session["messages_lost"] == true;
        }
    }
}

pub(super) async fn erase_user(world: &World, user: usize) {
    let path = format!("users/{}/data?messages=true", token::user_name(user));
    let erasing = async {
        while !erase(world, Erased::User(user), path.clone()).await {}
        true
    };
    announced(world, true, erasing).await;
}

/// Counts an erasure as silent if it `is_of_chat`, unless the rule announces it and `erasing` returns that it has succeeded.
async fn announced(world: &World, is_of_chat: bool, erasing: impl Future<Output = bool>) {
    world.record.borrow_mut().silent_erasures += usize::from(is_of_chat);
    if erasing.await && world.plan.announces_erasures {
        world.record.borrow_mut().silent_erasures -= usize::from(is_of_chat);
    }
}

/// One attempt. Returns whether it has succeeded.
async fn erase(world: &World, erased: Erased, path: String) -> bool {
    tell("backend", format_args!("erases {erased:?}"));
    let index = world.record.borrow().erasures.len();
    world
        .record
        .borrow_mut()
        .erasures
        .push((erased, Span::begin()));
    let answer = Request::new("DELETE", path).attempt(world).await;
    let is_done = answer.is_some_and(|it| it["missing"][0].is_null());
    if is_done {
        world.record.borrow_mut().erasures[index].1.end();
    }
    is_done
}

/// Reads all pages, each from any node.
pub(crate) async fn read_history(world: &World, topic: &str, limit: u32, back: Option<usize>) {
    read_kinds(world, topic, limit, back, Kinds::default()).await;
}

/// Takes turns among the filters and their combination.
fn next_kinds(record: &Record) -> Kinds {
    let filtered = record
        .reads
        .iter()
        .filter(|it| it.kinds != Kinds::default());
    let turn = filtered.count();
    Kinds {
        without_quiet: turn % 3 != 1,
        mentioning: (turn % 3 != 0).then_some(turn / 3 % USERS),
    }
}

async fn read_kinds(world: &World, topic: &str, limit: u32, back: Option<usize>, kinds: Kinds) {
    let (after, cursor) = back
        .and_then(|it| world.record.borrow().recent(topic, it))
        .unzip();
    let read = HistoryRead {
        kinds,
        ..begin_read(topic, after)
    };
    read_pages(world, read, limit, cursor).await;
}

/// Continues the topic's last read from its `upto`.
pub(crate) async fn resume(world: &World, topic: &str) {
    let (resumes, upto, kinds) = {
        let reads = &world.record.borrow().reads;
        let last = reads
            .iter()
            .rposition(|it| it.topic == topic && it.upto.is_some());
        let kinds = last.map(|it| reads[it].kinds).unwrap_or_default();
        (last, last.and_then(|it| reads[it].upto.clone()), kinds)
    };
    read_pages(
        world,
        HistoryRead {
            resumes,
            kinds,
            ..begin_read(topic, None)
        },
        5,
        upto,
    )
    .await;
}

async fn read_pages(world: &World, mut read: HistoryRead, limit: u32, mut cursor: Option<String>) {
    let (topic, after) = (&read.topic.clone(), read.after);
    let name = if cursor.is_some() { "after" } else { "before" };
    let mut filters = format!("without_quiet={}", read.kinds.without_quiet);
    if let Some(user) = read.kinds.mentioning {
        filters += "&property_name=magpie-mention&property_value=";
        filters += &token::user_name(user);
    }
    while read.is_partial {
        let from = cursor.map(|it| format!("&{name}={it}")).unwrap_or_default();
        let path = format!("messages/{}?limit={limit}&{filters}{from}", in_path(topic));
        let page = Request::new("GET", path)
            .accepting(&[404])
            .insist(world)
            .await;
        let mut record = world.record.borrow_mut();
        if page["error"].is_string() {
            if record.rule.possible_until(At::NEVER, Option::is_none) < Some(read.span.sent) {
                record.violate("a rule covers its topics", format_args!("{topic}: {page}"));
            }
            return;
        }
        if read.kinds != Kinds::default() {
            count("history: a page by kind");
        }
        add_page(&mut record, &mut read, &page);
        cursor = page["next"].as_str().map(String::from);
    }
    read.span.end();
    let numbers: Vec<_> = read.messages.iter().map(|it| it.0).collect();
    let from_s = read.complete_from_ms.saturating_sub(EPOCH_MS) as f64 / 1000.0;
    let story = format_args!(
        "history of {topic} after {after:?}: {numbers:?}, complete from {from_s}, gap: {}",
        read.has_gap
    );
    tell("backend", story);
    world.record.borrow_mut().reads.push(read);
}

pub(super) fn begin_read(topic: &str, after: Option<MessageId>) -> HistoryRead {
    HistoryRead {
        topic: topic.to_owned(),
        device: None,
        after,
        span: Span::begin(),
        messages: Vec::new(),
        is_partial: true,
        has_gap: false,
        complete_from_ms: 0,
        upto: None,
        resumes: None,
        only_sender: None,
        kinds: Kinds::default(),
    }
}

pub(super) fn add_page(record: &mut Record, read: &mut HistoryRead, page: &Value) {
    let has_gap = page["gap"].as_bool().expect("a page");
    count(if has_gap {
        "history: a page with a gap"
    } else {
        "history: a page"
    });
    read.has_gap |= has_gap;
    read.upto = read
        .upto
        .take()
        .or_else(|| page["upto"].as_str().map(String::from));
    read.is_partial = page["next"].is_string();
    read.complete_from_ms = read
        .complete_from_ms
        .max(page["complete_from_ms"].as_u64().expect("a page"));
    for message in page["messages"].as_array().expect("a page") {
        if let Some(id) =
            record.identify(message["payload"].as_str().unwrap_or_default().as_bytes())
        {
            let is_forward = read.after.is_some() || read.resumes.is_some();
            let at = if is_forward { read.messages.len() } else { 0 };
            read.messages.insert(at, id);
        }
    }
}

/// Waits until the API says that no erased message is on any disk.
pub(crate) async fn finish_erasures(world: &World) {
    while Request::new("POST", "erasures/flush").insist(world).await["pending"] != 0 {
        sleep(RETRY_AFTER).await;
    }
}
