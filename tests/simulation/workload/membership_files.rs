//! Follows two memberships into the files of all nodes and out again, with a power loss each time.
//! The text of one is cleared in between.

use std::fs;
use std::time::Duration;

use serde_json::json;

use super::api::Request;
use super::faults::{await_death, lose_power};
use super::operator::await_redundancy;
use crate::hooks::ARMED;
use crate::machine::Machine;
use crate::os::lock;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const USER: &str = "erased-member";
const TOPIC: &str = "erased-chat";
const TEXT: &str = "cleared-text";

/// The supervisor reports a node that cannot start afterwards.
pub(super) async fn observe(world: &World, point: &str) -> Result<(), Violation> {
    let delete = async |path: &str| Request::new("DELETE", path).insist(world).await;
    let of_user = format!("users/{USER}/memberships/other-chat");
    let of_topic = format!("users/other-member/memberships/{TOPIC}");
    await_redundancy(world).await;

    let join = async {
        for path in [&of_user, &of_topic] {
            Request::new("PUT", path)
                .with(json!({"history": "none"}))
                .insist(world)
                .await;
        }
        // Its batch makes all replicas write a checkpoint.
        delete("messages/other-chat").await;
    };
    tokio::join!(lose_power_at(world, point), join).0?;
    let are_filed = || is_filed(world, USER) && is_filed(world, TOPIC);
    world.until("memberships are in files", are_filed).await?;

    // A batch may rewrite the file before the erasure is answered, and then has no more to write.
    let data = format!("users/{USER}/data?messages=true");
    tokio::join!(lose_power_at(world, point), delete(&data)).0?;
    let is_gone = || !is_filed(world, USER);
    world
        .until("an erased user leaves the files", is_gone)
        .await?;

    flush_replaced_text(world, &of_topic).await?;

    delete(&of_topic).await;
    delete(&format!("messages/{TOPIC}")).await;
    let is_gone = || !is_filed(world, TOPIC);
    world
        .until("an erased topic leaves the files", is_gone)
        .await?;
    count("check: erased names leave the files of memberships");
    Ok(())
}

async fn flush_replaced_text(world: &World, membership: &str) -> Result<(), Violation> {
    for data in [json!(TEXT), json!(null)] {
        let change = Request::new("PUT", membership).with(json!({"data": data, "history": "none"}));
        change.insist(world).await;
        Request::new("POST", "erasures/flush").insist(world).await;
        if is_filed(world, TEXT) == data.is_null() {
            let guarantee = "after a flush, the files of memberships have only current texts";
            return Err(Violation::new(
                guarantee,
                format_args!("the text is {data}"),
            ));
        }
    }
    Ok(())
}

/// Cuts the power of the next node that reaches a fail point.
async fn lose_power_at(world: &World, point: &str) -> Result<(), Violation> {
    *lock(&ARMED) = Some(point.to_owned());
    let dying = async {
        loop {
            if let Some(machine) = await_death(&world.machines).await {
                return machine;
            }
        }
    };
    let machine = world
        .within("a file of memberships is written", dying)
        .await?;
    lock(&ARMED).take();
    lose_power(world, machine.index, 0, Duration::from_millis(100)).await;
    await_redundancy(world).await;
    Ok(())
}

/// Whether any node has this name in a file of memberships.
fn is_filed(world: &World, name: &str) -> bool {
    world.nodes().any(|Machine { disk, .. }| {
        let files = disk.files().into_iter();
        files
            .filter(|it| it.starts_with("memberships"))
            .any(|file| {
                let content = fs::read(disk.root.join(file)).expect("a readable file");
                content.windows(name.len()).any(|it| it == name.as_bytes())
            })
    })
}
