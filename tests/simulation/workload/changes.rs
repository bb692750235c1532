//! Changes of what the cluster allows and keeps: ACL rules, memberships, history rules and the sink.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};

use super::api::{Request, in_path};
use super::{backend, configuration, logouts, other_broker, receiver, token};
use crate::plan::{CHAT, CHATS, Change, EDIT_WITHIN_S, GROUPS, Plan, Right, Rule, USERS};
use crate::record::{At, MemberList, Source, Span, Timeline, Withheld, outside, withheld};
use crate::story::{count, kind, tell};
use crate::world::{CLIENTS, World};

/// The ids of the ACL rules that deny something.
pub(crate) type Denials = BTreeMap<Source, u64>;

pub(crate) async fn set_up(world: &World) {
    let plan = &world.plan;
    if plan.has_access {
        let allowed = [
            ("all", "chat/+"),
            ("history", "chat/+"),
            ("all", "state/+"),
            ("all", "live/+"),
        ];
        let rules =
            allowed.map(|(action, pattern)| acl_rule("allow", action, pattern, "everybody"));
        Request::new("POST", "acl")
            .with(json!(rules))
            .insist(world)
            .await;
    }
    if plan.has_history {
        set_rule(world, plan.rule).await;
    }
    if plan.sink.is_some() {
        let (url, batch) = match plan.bridge {
            Some(_) => (format!("mqtt://{CLIENTS}:{}", other_broker::PORT), 8),
            None => (format!("http://{CLIENTS}:{}/", receiver::PORT), 3),
        };
        let sink = json!({"url": url, "filters": [CHATS], "batch": batch, "rate": plan.sink_rate, "probe": false});
        Request::new("POST", "sinks/archive")
            .with(sink)
            .insist(world)
            .await;
    }
}

pub(crate) async fn make(world: Rc<World>, change: Change) {
    let mut denials = world.change_turn.lock().await;
    tell("backend", format_args!("{change:?}"));
    count(format_args!("backend: {}", kind(&change)));
    let mut span = Span::begin();
    match change {
        Change::ToggleDeny { user, topic, right } => {
            let source = Source::Rule(user, topic.clone(), right);
            let listed = Request::new("GET", "acl").insist(&world).await;
            check_rules(&world, &listed);
            if let Some(id) = denials.remove(&source) {
                change_access(
                    &world,
                    source,
                    Vec::new(),
                    Request::new("DELETE", format!("acl/{id}")),
                )
                .await;
            } else {
                let who = format!("user:{}", token::user_name(user));
                let request = Request::new("POST", "acl").with(acl_rule(
                    "deny",
                    token::action(right),
                    &topic,
                    &who,
                ));
                let rule =
                    change_access(&world, source.clone(), withheld(&topic, &[right]), request)
                        .await;
                denials.insert(source, rule["id"].as_u64().expect("a rule"));
            }
        }
        Change::Join {
            user,
            group,
            qos,
            mut lacks,
        } => {
            if !join(&world, user, group, qos, &lacks).await {
                lacks.push(Right::History);
                join(&world, user, group, qos, &lacks).await;
            }
            return list_members(&world, group).await;
        }
        Change::Leave { user, group } => {
            let request = membership("DELETE", user, group);
            change_access(
                &world,
                Source::Membership(user, group),
                outside(group),
                request,
            )
            .await;
            return list_members(&world, group).await;
        }
        Change::Configure(number) => return super::settings::change(&world, number).await,
        Change::ApplyConfigurations => return configuration::apply_generations(&world).await,
        Change::LogOut(number) => return logouts::log_out(&world, number).await,
        Change::SetRule(rule) => return set_rule(&world, rule).await,
        Change::EraseUser(user) => erase_user(&world, user).await,
    }
    span.end();
    world.record.borrow_mut().revocations.push(span);
}

/// Returns false if the membership is refused, because it is of a chat without a history rule.
async fn join(world: &World, user: usize, group: usize, qos: u8, lacks: &[Right]) -> bool {
    let history = if lacks.contains(&Right::History) {
        "none"
    } else if lacks.contains(&Right::EarlierHistory) {
        "joined"
    } else {
        "all"
    };
    let body = json!({
        "qos": qos,
        "history": history,
        "publish": !lacks.contains(&Right::Publish),
        "receipts": world.plan.has_caches && qos == 1,
    });
    let (source, sent) = (Source::Membership(user, group), At::now());
    let withheld = withheld(GROUPS[group].0, lacks);
    world
        .record
        .borrow_mut()
        .source(source.clone())
        .begin(withheld);
    let request = membership("PUT", user, group).with(body);
    let answer = request.accepting(&[409]).insist(world).await;
    let mut record = world.record.borrow_mut();
    if answer["error"].is_null() {
        record.source(source).end();
        return true;
    }
    let lacked_rule = record.rule.possible_until(At::now(), Option::is_none) >= Some(sent);
    let is_chat = world.plan.has_chats() && GROUPS[group].1 == CHAT;
    if !is_chat || !lacked_rule || history == "none" {
        record.violate("a valid request is accepted", answer);
    }
    count("a chat without history is refused");
    false
}

pub(super) fn acl_rule(effect: &str, action: &str, pattern: &str, who: &str) -> Value {
    json!({"effect": effect, "action": action, "pattern": pattern, "who": who})
}

pub(super) fn membership(method: &'static str, user: usize, group: usize) -> Request {
    let (user, filter) = (token::user_name(user), in_path(GROUPS[group].1));
    Request::new(method, format!("users/{user}/memberships/{filter}"))
}

async fn list_members(world: &World, group: usize) {
    let mut span = Span::begin();
    let page = Request::new(
        "GET",
        format!("memberships?filter={}", in_path(GROUPS[group].1)),
    )
    .insist(world)
    .await;
    span.end();
    let rows = page["memberships"].as_array().expect("a page");
    let users = (0..USERS)
        .filter(|user| rows.iter().any(|it| it["user"] == token::user_name(*user)))
        .collect();
    world.record.borrow_mut().member_lists.push(MemberList {
        span,
        group,
        users,
        only_user: None,
    });
}

async fn change_access(
    world: &World,
    source: Source,
    withheld: Withheld,
    request: Request,
) -> Value {
    let timeline =
        || std::cell::RefMut::map(world.record.borrow_mut(), |it| it.source(source.clone()));
    timeline().begin(withheld);
    // A failed change of a membership never undoes a later one.
    let failed = || {
        if matches!(source, Source::Rule(..)) {
            timeline().doubt();
        }
    };
    let answer = request.insist_noting(world, failed).await;
    timeline().end();
    answer
}

pub(super) fn rule_request(
    filter: &str,
    rule: Option<Rule>,
    features_of: Option<&Plan>,
) -> Request {
    let path = format!("history-rules/{}", in_path(filter));
    let has_flag = features_of.is_some_and(|it| it.flags_chats);
    let (for_s, bytes_max) = match rule {
        None if has_flag => {
            return Request::new("DELETE", path + "?confirm=true").accepting(&[404]);
        }
        None => return Request::new("DELETE", path).accepting(&[404]),
        Some(Rule::Ample) => (86_400, 1 << 24),
        Some(Rule::ShortPeriod) => (Rule::SHORT_PERIOD_S, 1 << 24),
        Some(Rule::SmallBudget) => (86_400, 4096),
    };
    let edit_within_s = features_of
        .filter(|it| it.has_edits)
        .map_or(0, |_| EDIT_WITHIN_S);
    let announces = features_of.is_some_and(|it| it.announces_erasures);
    let mut options = json!({
        "for_s": for_s,
        "bytes_max": bytes_max,
        "edit_within_s": edit_within_s,
        "announce_erasures": announces,
    });
    if has_flag {
        // The devices also publish at QoS 0, and retain messages.
        options["only_stored"] = false.into();
        options["chats"] = true.into();
    }
    Request::new("PUT", path).with(options)
}

async fn set_rule(world: &World, rule: Option<Rule>) {
    world.record.borrow_mut().rule.begin(rule);
    let failed = || world.record.borrow_mut().rule.doubt();
    rule_request(CHATS, rule, Some(&world.plan))
        .insist_noting(world, failed)
        .await;
    world.record.borrow_mut().rule.end();
}

async fn erase_user(world: &World, user: usize) {
    let each_membership = |change: &dyn Fn(&mut Timeline<Withheld>, usize)| {
        for group in 0..GROUPS.len() {
            change(
                world
                    .record
                    .borrow_mut()
                    .source(Source::Membership(user, group)),
                group,
            );
        }
    };
    each_membership(&|it, group| it.begin(outside(group)));
    backend::erase_user(world, user).await;
    each_membership(&|it, _| it.end());
}

/// Asks often enough to see each phase of a node's join.
pub(super) async fn await_rules(world: &World, node: usize) {
    for _ in 0..500 {
        if let Some(listed) = Request::new("GET", "acl").ask(node).await {
            return check_rules(world, &listed);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn check_rules(world: &World, listed: &Value) {
    if world.plan.has_access && listed["total"] == 0 {
        world
            .record
            .borrow_mut()
            .violate("every node lists the ACL rules", listed);
    }
}
