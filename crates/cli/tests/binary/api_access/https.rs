//! The HTTPS listener, with `ctl` and `health` as its clients.

use magpie_tests::{Node, magpie, streams};

use super::{TOKEN, check_config, guarded};

/// Writes a new self-signed certificate, and a copy of it named `ca`.
fn certify(node: &Node, ca: &str) {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    node.write("node.pem", made.cert.pem());
    node.write("node.key", made.signing_key.serialize_pem());
    node.write(ca, made.cert.pem());
}

/// Runs a command in the node's directory. Returns its standard output, or its standard error if it fails.
fn run(node: &Node, line: &str, variables: &[(&str, &str)]) -> Result<String, String> {
    let mut command = magpie(&line.split(' ').collect::<Vec<_>>());
    command
        .current_dir(node.path(""))
        .env("MAGPIE_API_TOKEN", TOKEN);
    match streams(command.envs(variables.iter().copied())) {
        (0, out, _) => Ok(out),
        (_, _, error) => Err(error),
    }
}

#[test]
fn ctl_and_health_speak_https_and_sighup_renews_the_certificate() {
    let mut node = guarded(&[]);
    let (plain, port) = (node.port + 1, node.listen("https_listen"));
    let (code, error) = check_config(&node);
    assert!(code == 1 && error.contains("tls_cert"), "{error}");
    certify(&node, "first.pem");
    node.set("tls_cert", "node.pem");
    node.set("tls_key", "node.key");
    // MQTT clients would need a certificate; those of the API do not.
    node.set("tls_client_ca", "first.pem");
    node.start();

    let url = format!("https://localhost:{port}");
    let health =
        |node: &Node, ca: &str| run(node, &format!("health --http {url} --cafile {ca}"), &[]);
    assert_eq!(health(&node, "first.pem").as_deref(), Ok("ready\n"));
    let ctl = format!("ctl --http localhost:{port} --cafile first.pem");
    let key = run(
        &node,
        &format!("{ctl} api-key add monitor --scope read"),
        &[],
    )
    .unwrap();
    let with_key = [("MAGPIE_API_TOKEN", key.as_str())];
    run(&node, &format!("{ctl} trace --topic a --for 1s"), &with_key).unwrap();
    let refusal = run(&node, &format!("{ctl} api-key list"), &with_key).unwrap_err();
    assert!(refusal.contains("needs the scope admin"), "{refusal}");
    let system = [("SSL_CERT_FILE", "first.pem")];
    run(&node, &format!("ctl --http {url} status"), &system).unwrap();

    for (flags, expected) in [
        (
            format!("https://127.0.0.1:{port} --cafile first.pem"),
            "does not have 127.0.0.1 in its subjectAltName",
        ),
        (
            format!("https://localhost:{plain} --cafile first.pem"),
            "does not use TLS on this port",
        ),
        (format!("127.0.0.1:{port}"), "use --http https://"),
        (
            format!("http://localhost:{plain} --cafile first.pem"),
            "--cafile is for HTTPS",
        ),
        (format!("{url} --cafile absent.pem"), "absent.pem"),
    ] {
        let error = run(&node, &format!("ctl status --http {flags}"), &[]).unwrap_err();
        assert!(error.contains(expected), "{flags}: {error}");
    }

    certify(&node, "second.pem");
    node.reload("reloaded the HTTPS certificate");
    let error = health(&node, "first.pem").unwrap_err();
    assert!(error.contains("by a trusted CA; set --cafile"), "{error}");
    health(&node, "second.pem").unwrap();
    node.write("node.key", "");
    node.reload("HTTPS keeps the previous certificate");
    health(&node, "second.pem").unwrap();
}
