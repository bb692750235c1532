//! Named listeners: each has its own authenticators, TLS settings, revocation lists and limit.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use bytesize::ByteSize;
use magpie_auth::{Kind, NameSource};
use magpie_broker::{ClientCertificate, Config, NamedListener, Transport};
use magpie_codec::{Connect, Packet, ProtocolVersion, QoS, ReasonCode, Text};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::version;

use super::certificates::{Authority, Certified};
use super::tls::{is_refused, say_hello};
use crate::access::user;
use crate::authentication::{now_s, token, with_tokens_and};
use crate::client::{Greeting, Socket, TestClient};
use crate::node::TestNode;

fn listener(transport: Transport) -> NamedListener {
    NamedListener {
        listen: Some(([127, 0, 0, 1], 0).into()),
        transport,
        ..NamedListener::default()
    }
}

/// Adds the listeners, and a certificate at the top level for them to inherit.
fn add(config: &mut Config, authority: &Authority, listeners: &[(&str, NamedListener)]) {
    authority.install(&authority.server());
    let (certificate, key) = authority.paths();
    config.listener.tls_cert = Some(certificate);
    config.listener.tls_key = Some(key);
    let named = listeners
        .iter()
        .map(|(name, it)| ((*name).to_owned(), it.clone()));
    config.listeners.extend(named);
    assert_eq!(config.problems(), []);
}

fn address(node: &TestNode, listener: &str) -> SocketAddr {
    node.node.listening().named[listener]
}

async fn present(
    authority: &Authority,
    own: Option<&Certified>,
    address: SocketAddr,
) -> std::io::Result<impl Socket + use<>> {
    let mut trusting = authority.trusting();
    trusting.own = own;
    trusting.connect(address).await
}

/// Every way to authenticate.
#[derive(Debug, Clone, Copy)]
enum Proof {
    Nothing,
    Certificate,
    Password,
    Scram,
    TokenAsPassword,
    TokenAsMethod,
}

/// Whether the listener accepts the proof, or for SCRAM, answers with a challenge.
async fn accepts(authority: &Authority, address: SocketAddr, proof: Proof) -> bool {
    let own = matches!(proof, Proof::Certificate).then(|| authority.client("pump"));
    let socket = present(authority, own.as_ref(), address).await.unwrap();
    let token = token(&format!(r#"{{"sub":"ann","exp":{}}}"#, now_s() + 3600));
    let (password, method) = match proof {
        Proof::Nothing | Proof::Certificate => (None, None),
        Proof::Password => (Some("pencil".to_owned()), None),
        Proof::TokenAsPassword => (Some(token), None),
        Proof::Scram => (None, Some(("SCRAM-SHA-256", "n,,n=ann,r=abc".to_owned()))),
        Proof::TokenAsMethod => (None, Some(("JWT", token))),
    };
    let properties = method.map(|(method, data)| magpie_codec::ConnectProperties {
        authentication_method: Some(Text::from_static(method)),
        authentication_data: Some(Bytes::from(data)),
        ..Default::default()
    });
    let connect = Connect {
        version: ProtocolVersion::V5,
        is_bridge: false,
        client_id: Text::from_static(""),
        clean_start: true,
        keep_alive_s: 0,
        username: password.is_some().then(|| Text::from_static("ann")),
        password: password.map(Bytes::from),
        will: None,
        properties: properties.map(Box::new),
    };
    let mut client = TestClient::over(socket, ProtocolVersion::V5);
    client.send(&Packet::Connect(Box::new(connect))).await;
    match client.receive().await {
        Packet::ConnAck(connack) => connack.reason == ReasonCode::Success,
        other => matches!(other, Packet::Auth(_)),
    }
}

#[tokio::test]
async fn a_listener_accepts_only_its_own_authenticators() {
    let authority = Authority::new();
    let with = |auth: Option<&[Kind]>, allow_anonymous| NamedListener {
        auth: auth.map(<[Kind]>::to_vec),
        allow_anonymous,
        tls_client_ca: Some(authority.file()),
        tls_client_cert: Some(ClientCertificate::Optional),
        ..listener(Transport::Tls)
    };
    let listeners = [
        ("all", with(None, None)),
        ("closed", with(None, Some(false))),
        ("devices", with(Some(&[Kind::Certificate]), None)),
        ("people", with(Some(&[Kind::Users]), None)),
        ("tokens", with(Some(&[Kind::Jwt]), None)),
        ("guests", with(Some(&[]), Some(true))),
    ];
    let (node, _secret) = with_tokens_and(|config| {
        config.listener.allow_anonymous = Some(true);
        config.auth.certificate_name = Some(NameSource::Cn);
        add(config, &authority, &listeners);
    })
    .await;
    node.set_user("ann", user("pencil")).await;
    for (proof, expected) in [
        (Proof::Nothing, "all guests"),
        // On the last listener, the certificate gives no name, and the client is anonymous.
        (Proof::Certificate, "all closed devices guests"),
        (Proof::Password, "all closed people"),
        (Proof::Scram, "all closed people"),
        (Proof::TokenAsPassword, "all closed tokens"),
        (Proof::TokenAsMethod, "all closed tokens"),
    ] {
        let mut accepting = Vec::new();
        for (name, _) in &listeners {
            if accepts(&authority, address(&node, name), proof).await {
                accepting.push(*name);
            }
        }
        assert_eq!(accepting.join(" "), expected, "{proof:?}");
    }
}

#[tokio::test]
async fn a_listener_inherits_the_certificate_but_no_client_ca_and_no_proxy_setting() {
    let (authority, other) = (Authority::new(), Authority::new());
    other.install(&other.server());
    let own = NamedListener {
        tls_cert: Some(other.paths().0),
        tls_key: Some(other.paths().1),
        ..listener(Transport::Tls)
    };
    let node = TestNode::start_with(|config| {
        config.listener.mqtts_listen = Some(([127, 0, 0, 1], 0).into());
        config.listener.tls_client_ca = Some(authority.file());
        config.listener.proxy_protocol = true;
        add(
            config,
            &authority,
            &[("heir", listener(Transport::Tls)), ("own", own)],
        );
    })
    .await;
    for (name, ca, stranger) in [("heir", &authority, &other), ("own", &other, &authority)] {
        let address = address(&node, name);
        assert!(present(stranger, None, address).await.is_err());
        let _client = say_hello(present(ca, None, address).await.unwrap(), "browser").await;
        assert_eq!(node.node.clients()[0].listener.as_deref(), Some(name));
    }
}

#[tokio::test]
async fn a_full_listener_leaves_the_others_open_and_recovers() {
    let small = NamedListener {
        max_connections: Some(1),
        ..listener(Transport::Tcp)
    };
    let node = TestNode::start_with(|it| add(it, &Authority::new(), &[("small", small)])).await;
    let small = address(&node, "small");
    let first = TestClient::connect(small, "first").await;
    assert!(is_refused(TcpStream::connect(small).await).await);
    let _other = TestClient::connect(node.address, "other").await;
    first.disconnect(ReasonCode::Success, None).await;
    crate::until("a free slot", || node.node.totals().connections == 1).await;
    TestClient::connect(small, "second").await;
}

#[tokio::test]
async fn a_new_list_closes_the_revoked_connections_and_no_others() {
    let authority = Authority::new();
    let certificate = |serial: u64| authority.sign(|it| it.serial_number = Some(serial.into()));
    let (stolen, good) = (certificate(200), certificate(201));
    let list = authority.revoke(&[]);
    let lax = NamedListener {
        tls_client_ca: Some(authority.file()),
        ..listener(Transport::Tls)
    };
    let strict = NamedListener {
        tls_client_crl: Some(list.clone()),
        ..lax.clone()
    };
    let node = TestNode::start_with(|config| {
        config.listener.mqtts_listen = Some(([127, 0, 0, 1], 0).into());
        config.listener.tls_client_ca = Some(authority.file());
        config.listener.tls_client_crl = Some(list.clone());
        add(config, &authority, &[("lax", lax), ("strict", strict)]);
    })
    .await;
    let warnings = node.node.config().warnings().into_iter();
    let evaded = warnings.filter(|it| it.what.contains("to the same lists"));
    assert_eq!(
        Vec::from_iter(evaded.map(|it| it.key)),
        ["listeners.lax.tls_client_ca"]
    );
    let reload = || {
        let files = node.node.config().listener_files();
        files
            .iter()
            .filter(|it| node.node.reload_tls(it).is_err())
            .count()
    };
    let (flat, strict) = (
        node.node.listening().mqtts.unwrap(),
        address(&node, "strict"),
    );
    let open = async |own, address| present(&authority, Some(own), address).await.unwrap();
    let thieves = [
        say_hello(open(&stolen, flat).await, "flat").await,
        say_hello(open(&stolen, strict).await, "strict").await,
    ];
    let others = [
        say_hello(open(&good, strict).await, "good").await,
        say_hello(open(&stolen, address(&node, "lax")).await, "lax").await,
    ];
    // This client is past its handshake, and waits with its CONNECT until after the reload.
    let mut patient = TestClient::over(open(&stolen, strict).await, ProtocolVersion::V5);

    // A broken certificate of the server does not keep the list out.
    std::fs::write(authority.paths().1, "no key").unwrap();
    authority.revoke(&[200]);
    assert_eq!(reload(), 1);
    for mut thief in thieves {
        assert_eq!(thief.closed_with().await, ReasonCode::NotAuthorized);
    }
    assert_eq!(
        patient.say_connect("good", None).await.reason,
        ReasonCode::NotAuthorized
    );
    for mut client in others {
        client.publish("a", QoS::AtLeastOnce, "still here").await;
    }

    // A damaged file leaves the previous list in use.
    std::fs::write(list, "").unwrap();
    assert_eq!(reload(), 3);
    for address in [flat, strict] {
        assert!(is_refused(present(&authority, Some(&stolen), address).await).await);
        say_hello(open(&good, address).await, "good").await;
    }
}

#[tokio::test]
async fn a_list_drops_the_scheduled_messages_of_its_certificates() {
    let authority = Authority::new();
    let devices = NamedListener {
        tls_client_ca: Some(authority.file()),
        tls_client_crl: Some(authority.revoke(&[])),
        ..listener(Transport::Tls)
    };
    let node = TestNode::start_limited(
        |cluster| cluster.settings.get_mut().delayed = true,
        |config| add(config, &authority, &[("devices", devices)]),
    )
    .await;
    let mut reader = TestClient::connect(node.address, "reader").await;
    reader.subscribe("a", QoS::AtLeastOnce).await;
    let mut clients = Vec::new();
    for (serial, name) in [(200_u64, "thief"), (201, "owner")] {
        let own = authority.sign(|it| it.serial_number = Some(serial.into()));
        let socket = present(&authority, Some(&own), address(&node, "devices")).await;
        clients.push((say_hello(socket.unwrap(), name).await, name));
    }
    authority.revoke(&[200]);
    for (client, name) in &mut clients {
        client
            .publish("$delayed/3/a", QoS::AtLeastOnce, *name)
            .await;
    }
    for files in node.node.config().listener_files() {
        node.node.reload_tls(&files).unwrap();
    }
    // The thief's message is due first.
    assert_eq!(reader.next().await.payload, "owner");
}

#[tokio::test]
async fn each_listener_has_its_own_alpn_names() {
    const AWS: &str = "x-amzn-mqtt-ca";
    let authority = Authority::new();
    let with = |names: &[&str]| NamedListener {
        tls_alpn: Some(names.iter().map(|&it| it.to_owned()).collect()),
        ..listener(Transport::Tls)
    };
    let node = TestNode::start_with(|config| {
        config.listener.mqtts_listen = Some(([127, 0, 0, 1], 0).into());
        config.listener.wss_listen = Some(([127, 0, 0, 1], 0).into());
        config.listener.tls_alpn = vec![AWS.to_owned()];
        let usual = listener(Transport::Tls);
        add(
            config,
            &authority,
            &[
                ("both", with(&["mqtt", AWS])),
                ("any", with(&[])),
                ("usual", usual),
            ],
        );
    })
    .await;
    let listening = node.node.listening();
    for (address, expected) in [
        (listening.mqtts.unwrap(), [false, true, false]),
        (listening.wss.unwrap(), [false, false, true]),
        (listening.named["both"], [true, true, false]),
        (listening.named["any"], [true, true, true]),
        (listening.named["usual"], [true, false, false]),
    ] {
        for (name, expected) in ["mqtt", AWS, "http/1.1"].iter().zip(expected) {
            let mut trusting = authority.trusting();
            trusting.protocols = std::slice::from_ref(name);
            assert_eq!(
                trusting.connect(address).await.is_ok(),
                expected,
                "{name} at {address}"
            );
        }
    }
}

/// Relays one connection to `node`, and notes the size of the largest TLS record that the node sends.
async fn measuring(node: SocketAddr, largest: Arc<Mutex<usize>>) -> SocketAddr {
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = relay.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut from_client, mut to_client) = relay.accept().await?.0.into_split();
        let (mut from_node, mut to_node) = TcpStream::connect(node).await?.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await });
        let mut header = [0; 5];
        while from_node.read_exact(&mut header).await.is_ok() {
            let mut record = header.to_vec();
            record.resize(
                5 + usize::from(u16::from_be_bytes([header[3], header[4]])),
                0,
            );
            from_node.read_exact(&mut record[5..]).await?;
            let before = *largest.lock();
            *largest.lock() = before.max(record.len());
            to_client.write_all(&record).await?;
        }
        std::io::Result::Ok(())
    });
    address
}

#[tokio::test]
async fn queued_commands_reach_a_device_in_records_that_fit_its_buffer() {
    let authority = Authority::new();
    let size = Some(ByteSize::kib(1));
    let small = NamedListener {
        tls_record_size: size,
        ..listener(Transport::Tls)
    };
    let node = TestNode::start_with(|config| {
        config.listener.mqtts_listen = Some(([127, 0, 0, 1], 0).into());
        config.listener.tls_record_size = size;
        add(
            config,
            &authority,
            &[("small", small), ("usual", listener(Transport::Tls))],
        );
    })
    .await;
    let mut backend = TestClient::connect(node.address, "backend").await;
    let commands = Vec::from_iter((0..18).map(|number| format!("{number:0>100}")));
    let flat = node.node.listening().mqtts.unwrap();
    for (number, (address, version, fits)) in [
        (flat, &version::TLS13, true),
        (address(&node, "small"), &version::TLS12, true),
        (address(&node, "small"), &version::TLS13, true),
        (address(&node, "usual"), &version::TLS12, false),
    ]
    .into_iter()
    .enumerate()
    {
        let id = format!("device{number}");
        let mut device = TestClient::begin(node.address, &id).await;
        device.subscribe(&id, QoS::AtLeastOnce).await;
        device.disconnect(ReasonCode::Success, None).await;
        node.gone(&id).await;
        for command in &commands {
            backend
                .publish(&id, QoS::AtLeastOnce, command.clone())
                .await;
        }
        let largest = Arc::<Mutex<usize>>::default();
        let mut trusting = authority.trusting();
        trusting.versions = std::slice::from_ref(&version);
        let socket = trusting
            .connect(measuring(address, Arc::clone(&largest)).await)
            .await;
        let device = TestClient::over(socket.unwrap(), ProtocolVersion::V5);
        let mut device = device.asking(&id, Greeting::durable()).await;
        assert!(matches!(device.receive().await, Packet::ConnAck(it) if it.session_present));
        assert_eq!(device.next_payloads(commands.len()).await, commands);
        let largest = *largest.lock();
        assert_eq!(largest <= 1024, fits, "case {number}: {largest} bytes");
    }
}
