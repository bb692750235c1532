//! WebSocket clients behind an HTTP proxy that sends `X-Forwarded-For`. The test itself is the proxy.

use std::net::SocketAddr;

use magpie_access::{Ban, Change};
use magpie_broker::Config;
use magpie_codec::{ProtocolVersion, ReasonCode};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Error;

use super::websocket::{over_websocket, request, start};
use crate::client::TestClient;
use crate::node::TestNode;

fn trust(config: &mut Config, network: &str) {
    config.websocket.trusted_proxies = vec![network.parse().unwrap()];
    config.listener.allow_anonymous = Some(true);
}

/// Sends `prefix` and an upgrade request. The error is the HTTP status of a refusal.
async fn upgrade(
    address: SocketAddr,
    prefix: &str,
    forwarded_for: &str,
) -> Result<WebSocketStream<TcpStream>, u16> {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(prefix.as_bytes()).await.unwrap();
    let mut request = request("mqtt");
    let value = forwarded_for.parse().unwrap();
    request.headers_mut().insert("X-Forwarded-For", value);
    match tokio_tungstenite::client_async(request, socket).await {
        Ok((websocket, _)) => Ok(websocket),
        Err(Error::Http(response)) => Err(response.status().as_u16()),
        Err(error) => panic!("no HTTP response: {error}"),
    }
}

/// The IP address that the node reports for a client on this WebSocket.
async fn reported(node: &TestNode, websocket: WebSocketStream<TcpStream>) -> String {
    let mut client = TestClient::over(over_websocket(websocket, 1000), ProtocolVersion::V5);
    let connack = client.say_connect("proxied", None).await;
    assert_eq!(connack.reason, ReasonCode::Success);
    let address = node.node.clients()[0].remote.ip().to_string();
    client.disconnect(ReasonCode::Success, None).await;
    node.gone("proxied").await;
    address
}

#[tokio::test]
async fn the_header_counts_only_from_a_trusted_proxy() {
    for (trusted, expected) in [("127.0.0.0/8", "2001:db8::7"), ("10.0.0.0/8", "127.0.0.1")] {
        let (node, address) = start(|config| trust(config, trusted)).await;
        let websocket = upgrade(address, "", "198.51.100.1, 2001:db8::7").await;
        assert_eq!(reported(&node, websocket.unwrap()).await, expected);
    }
}

#[tokio::test]
async fn with_the_proxy_protocol_the_address_in_its_header_must_be_trusted() {
    let (node, address) = start(|config| {
        trust(config, "127.0.0.0/8");
        config.listener.proxy_protocol = true;
    })
    .await;
    for (header, expected) in [
        ("PROXY TCP4 127.0.0.9 127.0.0.1 1 2\r\n", "198.51.100.1"),
        ("PROXY TCP4 192.0.2.7 127.0.0.1 1 2\r\n", "192.0.2.7"),
        ("PROXY UNKNOWN\r\n", "127.0.0.1"),
    ] {
        let websocket = upgrade(address, header, "198.51.100.1").await;
        assert_eq!(reported(&node, websocket.unwrap()).await, expected);
    }
}

#[tokio::test]
async fn a_ban_hits_the_client_and_not_the_proxy() {
    let (node, address) = start(|config| trust(config, "127.0.0.1")).await;
    for target in ["address:192.0.2.7", "address:127.0.0.1"] {
        let ban = Ban {
            reason: String::new(),
            until_ms: None,
        };
        let target = target.parse().unwrap();
        let now_ms = 1;
        node.change(Change::AddBan {
            target,
            ban,
            now_ms,
        })
        .await;
    }
    assert_eq!(upgrade(address, "", "192.0.2.7").await.err(), Some(403));
    let websocket = upgrade(address, "", "192.0.2.8").await;
    assert_eq!(reported(&node, websocket.unwrap()).await, "192.0.2.8");
}

#[tokio::test]
async fn limits_per_address_apply_to_each_client() {
    let limits: [fn(&mut Config); 2] = [
        |config| config.listener.max_half_open_per_address = 1,
        |config| config.listener.max_connect_rate_per_address = 1,
    ];
    for limit in limits {
        let (_node, address) = start(|config| {
            trust(config, "127.0.0.1");
            limit(config);
        })
        .await;
        let mut open = Vec::new();
        for host in 1..=20 {
            let client = format!("192.0.2.{host}");
            open.push(upgrade(address, "", &client).await.unwrap());
        }
        // A slow machine may admit a few more, but not a hundred.
        let status = loop {
            match upgrade(address, "", "192.0.2.20").await {
                Ok(websocket) => open.push(websocket),
                Err(status) => break status,
            }
            assert!(open.len() < 120, "the client is not limited");
        };
        assert_eq!(status, 429);
    }
}

#[tokio::test]
async fn a_loopback_listener_behind_a_proxy_is_not_open_to_anonymous_clients() {
    let (node, address) = start(|config| {
        trust(config, "127.0.0.1");
        config.listener.allow_anonymous = None;
    })
    .await;
    let websocket = upgrade(address, "", "192.0.2.7").await.unwrap();
    let mut client = TestClient::over(over_websocket(websocket, 1000), ProtocolVersion::V5);
    let connack = client.say_connect("anonymous", None).await;
    assert_eq!(connack.reason, ReasonCode::NotAuthorized);
    TestClient::connect(node.address, "local").await;
}
