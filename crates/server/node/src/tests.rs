//! A node that runs inside the test's process and serves MQTT.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::time::Duration;

use magpie_client::{Client, Options};
use magpie_codec::{QoS, TopicFilter, TopicName};
use tokio::net::TcpStream;

use crate::config::{Layers, NodeConfig};
use crate::{Error, Metrics, Node, Status, Stop};

/// Only so that a hang fails the test.
const HANG: Duration = Duration::from_secs(120);

/// A cluster of one node on free ports.
fn config(data_dir: &Path) -> NodeConfig {
    let layers = Layers::default()
        .with("data_dir", data_dir.to_str().unwrap())
        .with("partitions", "2")
        .with("mqtt_listen", "127.0.0.1:0")
        .with("http_listen", "127.0.0.1:0")
        .with("cluster_listen", "127.0.0.1:0");
    NodeConfig::load(&layers).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_mqtt_until_it_is_stopped() {
    let test = async {
        let data_dir = tempfile::tempdir().unwrap();
        let metrics = Metrics::install().unwrap();
        let bound = Node::bind(config(data_dir.path()), metrics.clone()).await;
        let (node, handle) = bound.unwrap();
        let mut status = handle.status();
        assert_eq!(*status.borrow(), Status::Starting);
        let running = tokio::spawn(node.run());
        let addresses = handle.listening().await.unwrap();
        status.wait_for(|it| *it == Status::Ready).await.unwrap();
        TcpStream::connect(addresses.http).await.unwrap();

        let port = addresses.clients.mqtt.unwrap().port();
        let options = Options::new("127.0.0.1", port);
        let mut client = Client::connect(options).await.unwrap();
        let filter = TopicFilter::try_from("greetings/#").unwrap();
        client.subscribe(filter, QoS::AtLeastOnce).await.unwrap();
        let topic = TopicName::from_static("greetings/world");
        let published = client.publish(topic.clone(), "hello", QoS::AtLeastOnce, false, None);
        published.await.unwrap();
        let message = client.next().await.unwrap();
        assert_eq!((message.topic, message.payload), (topic, "hello".into()));

        // A failed start is an error for the caller, and does not affect the process or the first node.
        let bound = Node::bind(config(data_dir.path()), metrics).await;
        let (second, second_handle) = bound.unwrap();
        let error = second.run().await.unwrap_err();
        assert!(
            matches!(&error, Error::Start(why) if why.contains("in use")),
            "{error:?}"
        );
        assert_eq!(second_handle.listening().await, None);

        handle.stop(Stop::Drain);
        assert_eq!(running.await.unwrap(), Ok(()));
        assert!(client.next().await.is_err(), "the client is disconnected");
        while status.changed().await.is_ok() {}
    };
    tokio::time::timeout(HANG, Box::pin(test)).await.unwrap();
}
