//! Applies configurations at any node, as through a load balancer, while another reads the ACL.
//!
//! Each generation has two ACL rules and an API key of its own, which no device uses.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::Request;
use super::changes::acl_rule;
use crate::story::count;
use crate::world::World;

const GENERATIONS: usize = 5;
const WHO: &str = "client:configured";
const ACTIONS: [&str; 2] = ["publish", "subscribe"];

pub(super) async fn apply_generations(world: &World) {
    let exported = Request::new("GET", "configuration").insist(world).await;
    let others = exported["configuration"]["acl"].as_array().expect("rules");
    // A request without an answer may take effect after a later one.
    let mut is_certain = true;
    for generation in 0..GENERATIONS {
        let file = file(others, generation);
        let apply =
            Request::new("POST", "configuration?prune=true&confirm=true").with(file.clone());
        tokio::join!(
            apply.insist_noting(world, || is_certain = false),
            watch_rules(world)
        );
        let preview = Request::new("POST", "configuration/preview").with(file);
        let left = preview.insist(world).await["differences"].take();
        let left = left.as_array().expect("differences");
        if is_certain {
            count("configuration: compared after it was applied");
            if !left.is_empty() {
                let guarantee = "an applied configuration leaves no difference";
                world.record.borrow_mut().violate(guarantee, json!(left));
            }
        }
        sleep(Duration::from_millis(300)).await;
    }
}

fn file(others: &[Value], generation: usize) -> Value {
    let topic = format!("configured/{generation}");
    let own = ACTIONS.map(|action| acl_rule("allow", action, &topic, WHO));
    let rules = [others, &own].concat();
    let key = json!({"key": format!("magpie_{generation:032}"), "scope": "read"});
    json!({"acl": rules, "api_keys": {"configured": key}})
}

async fn watch_rules(world: &World) {
    for _ in 0..6 {
        let Some(listed) = Request::new("GET", "acl").ask(world.any_node()).await else {
            return;
        };
        let mut sizes = BTreeMap::new();
        let rules = listed["rules"].as_array().expect("rules").iter();
        for rule in rules.filter(|it| it["who"] == WHO) {
            *sizes.entry(rule["pattern"].as_str()).or_insert(0) += 1;
        }
        if sizes.values().any(|size| *size != ACTIONS.len()) {
            let guarantee = "the ACL is replaced in one commit";
            world.record.borrow_mut().violate(guarantee, &listed);
        }
    }
}
