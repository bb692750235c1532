//! The Session Expiry Interval of a CONNECT applies only if that is accepted.

use magpie_cluster::Attach;
use magpie_codec::{QoS, Text};
use magpie_state::ClientId;

use crate::client::{Greeting, TestClient, text};
use crate::node::TestNode;

#[tokio::test]
async fn only_an_accepted_connect_without_expiry_ends_the_session() {
    let node = TestNode::start().await;
    node.raised().await;
    let client = ClientId(Text::from_static("phone"));
    let mut phone = TestClient::begin(node.address, "phone").await;
    phone.subscribe("a", QoS::AtLeastOnce).await;
    drop(phone);
    node.gone("phone").await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.publish("a", QoS::AtLeastOnce, "queued").await;
    // This is what a node does for a CONNECT whose attach commits after the refusal.
    let attach = Attach {
        client: client.clone(),
        clean_start: false,
        session_expiry_s: 0,
        will: None,
        owner: None,
        replaces_foreign: false,
        user_sessions_max: None,
    };
    let attached = node.cluster.sessions.attach(attach).await.unwrap();
    node.cluster.sessions.detach(attached.undo(client));
    node.cluster.sessions.detached().await;

    let last = Greeting {
        expiry_s: 0,
        ..Greeting::durable()
    };
    let (mut phone, connack) = TestClient::greet(node.address, "phone", last).await;
    assert!(connack.session_present);
    assert_eq!(text(&phone.next().await), "queued");
    // One more commit of this connection, behind that of its expiry.
    phone.subscribe("b", QoS::AtLeastOnce).await;
    let (_, connack) = TestClient::greet(node.address, "phone", Greeting::durable()).await;
    assert!(!connack.session_present);
}
