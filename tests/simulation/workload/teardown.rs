//! Deletes all that a run has created.

use super::api::{Request, in_path};
use super::changes::{membership, rule_request};
use super::{import, sensors};
use crate::plan::{CHATS, GROUPS, USERS};
use crate::world::World;

/// The devices must have left.
pub(crate) async fn delete_all(world: &World) {
    let mut requests = vec![rule_request(CHATS, None, Some(&world.plan))];
    let delete = |path| Request::new("DELETE", path).accepting(&[404]);
    requests.push(delete("sinks/archive".into()));
    for (user, group) in (0..USERS).flat_map(|user| (0..GROUPS.len()).map(move |it| (user, it))) {
        requests.extend(
            world
                .plan
                .has_access
                .then(|| membership("DELETE", user, group)),
        );
    }
    if world.plan.is_imported {
        requests.extend(import::removals());
    }
    if world.plan.has_sensors {
        requests.extend(sensors::removals());
    }
    // With the two observers.
    requests
        .extend((0..world.plan.devices.len() + 2).map(|it| delete(format!("sessions/device{it}"))));
    let retained = Request::new("GET", "retained").insist(world).await;
    for message in retained["messages"].as_array().expect("a list") {
        let topic = message["topic"].as_str().expect("a topic");
        requests.push(delete(format!("retained/{}", in_path(topic))));
    }
    for request in requests {
        request.insist(world).await;
    }
}
