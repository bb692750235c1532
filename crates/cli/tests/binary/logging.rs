//! A node whose log is not read.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use magpie_tests::{Node, PATIENCE, Process, until, wrapped};
use rustix::process::Signal;
use serde_json::Value;

const LOST: &str = "magpie_logging_lost_total";

/// Starts a node that logs to a pipe, and makes it log more than the pipe and its queue hold.
fn blocked() -> (Node, Process, BufReader<File>) {
    let node = Node::new(&[
        ("log_level", "info,magpie_broker=trace"),
        ("log_format", "json"),
    ]);
    assert_eq!(node.sh("mkfifo log").0, 0);
    let process = Process::start(wrapped(r#"exec "$@" 2>log"#, &node.configured("start")));
    let pipe = BufReader::new(File::open(node.path("log")).unwrap());
    let address = ("127.0.0.1", node.port);
    until("the node listens", || TcpStream::connect(address).is_ok());
    // Each PUBACK with an unknown packet id causes a line with the client id.
    let connect = [
        &b"\x10\xf4\x07\0\x04MQTT\x04\x02\0\0\x03\xe8"[..],
        &[b'x'; 1000],
    ]
    .concat();
    let round = [b"\x40\x02\0\x01".repeat(200), vec![0xc0, 0]].concat();
    let mut client = TcpStream::connect(address).unwrap();
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut exchange = |request: &[u8], expected: &[u8]| {
        client.write_all(request).unwrap();
        let mut answer = vec![0; expected.len()];
        client.read_exact(&mut answer).unwrap();
        assert_eq!(answer, expected);
    };
    exchange(&connect, &[0x20, 2, 0, 0]);
    // The lines are expensive in a debug build, so each small round has its own time limit.
    let has_lost = (0..60).any(|_| {
        exchange(&round, &[0xd0, 0]);
        node.http.metric(LOST).unwrap() > 0
    });
    assert!(has_lost, "12 MB of lines fit into the queue");
    node.prints("pub -q 1 -t a -m hello");
    assert!(node.http.is_ready());
    (node, process, pipe)
}

#[test]
fn a_node_serves_while_its_log_is_blocked_and_then_reports_the_gap() {
    let (node, mut process, pipe) = blocked();
    let parse = |line: std::io::Result<String>| serde_json::from_str::<Value>(&line.unwrap());
    let mut lines = pipe.lines().map(|line| parse(line).unwrap());
    let dropped = lines.find_map(|line| line["dropped"].as_u64());
    assert_eq!(dropped, node.http.metric(LOST));
    process.signal(Signal::TERM);
    assert!(lines.any(|line| line["message"] == "stopped"));
    assert_eq!(process.end(), Some(0));
}

#[test]
fn a_node_stops_while_its_log_is_blocked() {
    let (_node, mut process, _pipe) = blocked();
    process.signal(Signal::TERM);
    assert_eq!(process.end(), Some(0));
}
