//! TLS as an operator has it: the files, SIGHUP, what `check-config` says of them, and clients of the command line.

use std::path::Path;

use magpie_tests::{Node, free_ports, run, scratch_dir};

/// A certificate that is its own authority, and its key.
fn certify(directory: &Path) {
    let names = ["localhost", "127.0.0.1"].map(str::to_owned);
    let made = rcgen::generate_simple_self_signed(names).unwrap();
    std::fs::write(directory.join("node.pem"), made.cert.pem()).unwrap();
    std::fs::write(directory.join("node.key"), made.signing_key.serialize_pem()).unwrap();
}

#[test]
fn clients_come_over_tls_and_sighup_brings_a_new_certificate() {
    let mut node = Node::new(&[("tls_cert", "node.pem"), ("tls_key", "node.key")]);
    let (home, port) = (node.path(""), node.listen("mqtts_listen").to_string());
    let path = |name: &str| home.join(name).to_str().unwrap().to_owned();
    certify(&home);
    let first = path("first.pem");
    std::fs::copy(path("node.pem"), &first).unwrap();
    node.start();

    let publish = |trust: &[&str]| {
        let what = [
            "pub", "-p", &port, "-q", "1", "-r", "-t", "a", "-m", "hello",
        ];
        run(&[&what[..], trust].concat()).0
    };
    assert_eq!(publish(&["--cafile", &first]), 0);
    assert_eq!(publish(&["--insecure"]), 0);
    let (code, out, error) = run(&["sub", "-p", &port, "-t", "a", "-C", "1", "--cafile", &first]);
    assert_eq!((code, out.as_str()), (0, "hello\n"), "{error}");

    certify(&home);
    node.reload("the certificate was read again");
    assert_ne!(publish(&["--cafile", &first]), 0);
    assert_eq!(publish(&["--cafile", &path("node.pem")]), 0);
    // One that cannot be used changes nothing.
    std::fs::write(path("node.key"), "").unwrap();
    node.reload("the certificate from before stays");
    assert_eq!(publish(&["--cafile", &path("node.pem")]), 0);
    node.stop();
}

#[test]
fn the_load_generator_speaks_tls_and_websocket() {
    let mut node = Node::new(&[("tls_cert", "node.pem"), ("tls_key", "node.key")]);
    certify(&node.path(""));
    let cafile = format!("--cafile {}", node.path("node.pem").display());
    let transports = [
        (node.listen("mqtts_listen"), cafile.clone()),
        (node.listen("ws_listen"), "--ws".to_owned()),
        (node.listen("wss_listen"), format!("--ws {cafile}")),
    ];
    node.start();
    let load = "pubsub -q 2 -V 5 --user-properties 9 --pairs 1 --size 100000 --window 2";
    for (port, flags) in transports {
        let plain = format!("bench connect --clients 1 --hosts 127.0.0.1:{port}");
        let (code, out, error) = run(&Vec::from_iter(plain.split(' ')));
        let said = out + &error;
        assert!(code == 1 && said.contains("needs --cafile"), "{said}");
        assert!(!said.contains("None"), "{said}");
        let times = "--warmup 0s --duration 200ms";
        let line = format!("bench {load} {times} --json --hosts 127.0.0.1:{port} {flags}");
        let (code, out, error) = run(&Vec::from_iter(line.split(' ')));
        assert_eq!(code, 0, "{line}: {out}{error}");
        let report: serde_json::Value = serde_json::from_str(&out).unwrap();
        assert!(report["totals"]["sent"].as_u64().unwrap() > 0, "{out}");
    }
}

#[test]
fn sighup_reloads_the_certificate_of_a_node_that_waits_for_its_cluster() {
    let mut node = Node::new(&[
        ("cluster_tls_cert", "node.pem"),
        ("cluster_tls_key", "node.key"),
        ("cluster_tls_ca", "node.pem"),
        ("cluster_secret", "of a test"),
        ("seeds", &format!("127.0.0.1:{}", free_ports(1))),
    ]);
    certify(&node.path(""));
    node.spawn().wait_for("waiting for seeds");
    node.write("node.key", "no key");
    node.reload("the certificate from before stays");
}

#[test]
fn a_ca_that_has_not_issued_the_nodes_certificate_causes_a_warning() {
    let mut node = Node::new(&[
        ("cluster_tls_cert", "node.pem"),
        ("cluster_tls_key", "node.key"),
        ("cluster_tls_ca", "ca.pem"),
    ]);
    certify(&node.path(""));
    std::fs::copy(node.path("node.pem"), node.path("ca.pem")).unwrap();
    node.start();
    let warns = || {
        [
            "check-config --cluster-tls-cert node.pem --cluster-tls-key node.key --cluster-tls-ca ca.pem",
            "ctl reload",
        ]
        .map(|line| {
            let (code, said) = node.sh(&format!("magpie {line}"));
            assert_eq!(code, 0, "{said}");
            said.contains("no CA in ca.pem has issued cluster_tls_cert")
        })
    };
    assert_eq!(warns(), [false, false]);
    certify(&node.path(""));
    assert_eq!(warns(), [true, true]);
}

#[test]
fn problems_with_certificates_are_told_by_line() {
    let directory = scratch_dir();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    certify(directory.path());
    let key = std::fs::read(path("node.key")).unwrap();
    certify(directory.path());
    let config = format!(
        "wss_listen = \"127.0.0.1:8084\"\ntls_cert = \"{}\"\ntls_key = \"{}\"\n",
        path("node.pem"),
        path("node.key")
    );
    std::fs::write(path("magpie.toml"), config).unwrap();
    let check = || run(&["check-config", "--config", &path("magpie.toml")]);
    assert_eq!(check().0, 0);
    std::fs::write(path("node.key"), key).unwrap();
    let (code, _, error) = check();
    assert_eq!(code, 1);
    assert!(error.contains("magpie.toml:3: tls_key: "), "{error}");
    assert!(
        error.contains("is not the key of the certificate"),
        "{error}"
    );
}
