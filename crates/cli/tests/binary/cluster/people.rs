//! What a backend does to all devices of a user, on whichever node they are, or on none.

use magpie_client::Client;
use magpie_codec::QoS;
use magpie_tests::Cluster;
use serde_json::Value;

use super::rights::{connected, next_text};

fn changed(told: &Value) -> Vec<&str> {
    assert_eq!(told["missing"].as_array().map(Vec::len), Some(0), "{told}");
    assert_eq!(told["refused"].as_array().map(Vec::len), Some(0), "{told}");
    let changed = told["changed"].as_array().unwrap().iter();
    changed.map(|client| client.as_str().unwrap()).collect()
}

async fn say(client: &Client, text: &'static str) {
    let said = client.publish("group/42", text, QoS::AtLeastOnce, false, None);
    said.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn one_request_subscribes_all_devices_of_a_user() {
    let cluster = Cluster::calm();
    let [one, two, three] = &cluster.nodes;
    for name in ["ann", "bob"] {
        one.add_user(name, name);
    }
    let mut phone = connected(one, "phone", "ann").await;
    let tablet = connected(two, "tablet", "ann").await;
    let watch = connected(three, "watch", "ann").await;
    let bob = connected(two, "bob", "bob").await;
    for sleeper in [tablet, watch] {
        sleeper.disconnect().await.unwrap();
    }
    let subscribe = "user subscribe ann group/42";
    let told = two.ctl(subscribe);
    assert_eq!(changed(&told), ["phone", "tablet", "watch"]);
    say(&bob, "welcome").await;
    assert_eq!(changed(&three.ctl(subscribe)), [""; 0], "once is enough");
    let mut tablet = connected(three, "tablet", "ann").await;
    for client in [&mut phone, &mut tablet] {
        assert_eq!(next_text(client).await, "welcome");
    }

    let unsubscribe = "user unsubscribe ann group/42";
    let told = one.ctl(unsubscribe);
    assert_eq!(changed(&told), ["phone", "tablet", "watch"]);
    say(&bob, "goodbye").await;
    // Whatever comes after it, came without it.
    one.ctl(subscribe);
    say(&bob, "back").await;
    let mut watch = connected(one, "watch", "ann").await;
    for client in [&mut phone, &mut tablet, &mut watch] {
        assert_eq!(next_text(client).await, "back");
    }

    let put = |filter: &str| format!("PUT /users/ann/subscriptions/{filter}");
    for (filter, body, status) in [
        ("a%2F%23", "", 200),
        ("a%2F%23%2Fb", "", 400),
        ("%24share%2Fg%2Fa", "", 400),
        ("a", r#"{"qos": 3}"#, 400),
        ("a", r#"{"quality": 1}"#, 400),
    ] {
        two.http.expect(&put(filter), body, status);
    }
}
