//! `bench` loses one of its servers.

use magpie_tests::{Node, PATIENCE, Process, free_ports, magpie, within};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

#[test]
fn bench_shows_what_it_has_and_ends_its_sessions_elsewhere() {
    let node = Node::anonymous();
    for (load, figure) in [
        (
            "pubsub --durable -q 1 --pairs 4 --cross --warmup 0s --duration 1h",
            "/totals/sent",
        ),
        ("offline --sessions 4 --messages 100000000", "/published"),
    ] {
        let mut watcher = node.background("sub -d -t load/# -C 20 -F %t");
        watcher.wait_for("subscribed to load/#");
        let (port, second_server) = forward_to(node.port);
        let hosts = format!("127.0.0.1:{port},127.0.0.1:{}", node.port);
        let line = format!("bench {load} --window 1 --topic-prefix load --hosts {hosts} --json");
        let mut bench = Process::start(magpie(&line.split(' ').collect::<Vec<_>>()));
        assert_eq!(watcher.end(), Some(0));
        drop(second_server);
        assert_eq!(bench.end(), Some(1));
        let report: serde_json::Value = serde_json::from_str(&bench.wait_for("{")).unwrap();
        assert!(report["failure"].is_string(), "{report:#}");
        assert!(
            report.pointer(figure).unwrap().as_u64() > Some(0),
            "{report:#}"
        );
        // The last ones end with connections that the node has yet to see closed.
        within(PATIENCE, "the sessions end", || {
            !node.prints("ctl sessions list").contains("bench-")
        });
    }
}

/// Another port that leads to the same sessions, as a second node would, until the runtime is dropped.
fn forward_to(node_port: u16) -> (u16, Runtime) {
    let runtime = Runtime::new().unwrap();
    let port = free_ports(1);
    let listener = runtime
        .block_on(TcpListener::bind(("127.0.0.1", port)))
        .unwrap();
    runtime.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut node = TcpStream::connect(("127.0.0.1", node_port)).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut node).await },
            );
        }
    });
    (port, runtime)
}
