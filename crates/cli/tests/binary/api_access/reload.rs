//! Reloads of certificates and secrets: on request with a result, and when files change.

use std::fs;
use std::os::unix::fs::symlink;

use magpie_tests::{Node, output, shell, until};
use rcgen::{CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::json;

use super::{TOKEN, audited, check_config, guarded};

const NEW: &str = "the-second-token-of-a-test";
const JWT_SECRET: &str = "a secret for tokens, of more than 32 bytes";

/// The settings of `magpie_reload_failed` that are 1.
fn failed(node: &Node) -> Vec<String> {
    let text = node.http.metrics();
    let setting = |line: &str| {
        let rest = line.strip_prefix("magpie_reload_failed{setting=\"")?;
        rest.strip_suffix("\"} 1").map(str::to_owned)
    };
    let mut settings: Vec<_> = text.lines().filter_map(setting).collect();
    settings.sort();
    settings
}

/// Runs the command of `systemctl reload`, as the Debian package has it.
fn systemctl_reload(node: &Node) -> (i32, String) {
    let unit = include_str!("../../../../../deploy/debian/magpie.service");
    let line = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecReload="));
    let mut command = shell(&line.unwrap().replace("/usr/bin/magpie", "magpie"));
    command.env("MAINPID", node.process().id().to_string());
    output(&mut command)
}

/// Sets the section `[auth]` to files of the node.
fn with_auth(node: &mut Node, files: &[(&str, &str)]) {
    let line = |(key, name): &(&str, &str)| format!("{key} = {:?}\n", node.path(name));
    let lines: String = files.iter().map(line).collect();
    node.write(
        "config",
        format!("[auth]\njwt_audience = \"mqtt\"\n{lines}"),
    );
    node.set("config", "config");
}

#[test]
#[cfg_attr(target_os = "macos", ignore = "reload --pid needs Linux")]
fn a_failed_reload_is_returned_and_is_an_alarm_until_it_succeeds() {
    let mut node = guarded(&[]);
    node.set("cluster_secret_file", "secret");
    with_auth(&mut node, &[("jwt_secret_file", "jwt")]);
    let good = [
        ("secret", JWT_SECRET),
        ("jwt", JWT_SECRET),
        ("token", TOKEN),
    ];
    good.iter().for_each(|(name, text)| node.write(name, text));
    node.start();
    let all = [
        "audit_log",
        "api_token_file",
        "cluster_secret_file",
        "auth.jwt_secret_file",
    ];
    let expected = json!({ "reloaded": all, "pending": [], "failed": [], "warnings": [], "needs_restart": [] });
    assert_eq!(node.http.expect("POST /reload", "", 200), expected);

    good.iter().for_each(|(name, _)| node.write(name, ""));
    let body = node.http.expect("POST /reload", "", 409);
    assert_eq!(
        (&body["field"], &body["reloaded"]),
        (&json!("api_token_file"), &json!(["audit_log"]))
    );
    let results = [
        output(&mut node.command("ctl reload")),
        systemctl_reload(&node),
    ];
    let alarms = node.http.get("/alarms").to_string();
    for setting in &all[1..] {
        assert!(
            alarms.contains(&format!("could not reload {setting}")),
            "{alarms}"
        );
        for (code, text) in &results {
            assert!(
                *code == 1 && text.contains(&format!("{setting}: ")),
                "{text}"
            );
        }
    }
    assert_eq!(
        failed(&node),
        [
            "api_token_file",
            "auth.jwt_secret_file",
            "cluster_secret_file"
        ]
    );
    audited(&node, &["node.reload", "is empty"]);

    // Only the node still knows the token that it accepts.
    good.iter().for_each(|(name, text)| node.write(name, text));
    node.write("token", NEW);
    let (code, text) = output(node.command("ctl reload").env("MAGPIE_API_TOKEN", NEW));
    assert!(code == 1 && text.contains("--pid"), "{text}");
    assert_eq!(
        systemctl_reload(&node),
        (0, format!("reloaded {}\n", all.join(", ")))
    );
    node.http.expect("GET /status", "", 401);
    let alarms = node.http.with(NEW).get("/alarms").to_string();
    assert!(
        !alarms.contains("reload") && failed(&node).is_empty(),
        "{alarms}"
    );
}

/// A root CA, and a key with its certificate for localhost, followed by that of the intermediate CA.
fn certify() -> (String, String, [String; 2]) {
    let [root_key, middle_key, key] = [(); 3].map(|()| KeyPair::generate().unwrap());
    let [root, middle] = ["root", "middle"].map(|name| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params
    });
    let ca = root.self_signed(&root_key).unwrap().pem();
    let intermediate = middle.signed_by(&middle_key, &Issuer::new(root, root_key));
    let leaf = CertificateParams::new(["localhost".to_owned()]).unwrap();
    let leaf = leaf.signed_by(&key, &Issuer::new(middle, middle_key));
    (
        ca,
        key.serialize_pem(),
        [leaf, intermediate].map(|it| it.unwrap().pem()),
    )
}

/// Replaces the files of a volume as Kubernetes does: `NAME` links to `..data/NAME`, and `..data` to a directory.
fn project(node: &Node, directory: &str, files: &[(&str, &str)]) {
    fs::create_dir(node.path(directory)).unwrap();
    for (name, content) in files {
        node.write(&format!("{directory}/{name}"), content);
        let _ = symlink(format!("..data/{name}"), node.path(name));
    }
    symlink(directory, node.path("..data_tmp")).unwrap();
    fs::rename(node.path("..data_tmp"), node.path("..data")).unwrap();
}

#[test]
fn changed_certificates_are_served_without_a_signal_once_they_match_their_key() {
    let mut node = guarded(&[]);
    let (https, mqtts) = (node.listen("https_listen"), node.listen("mqtts_listen"));
    for prefix in ["tls", "cluster_tls"] {
        node.set(&format!("{prefix}_cert"), "tls.crt");
        node.set(&format!("{prefix}_key"), "tls.key");
    }
    node.set("cluster_tls_ca", "old.pem");
    let ((old_ca, old_key, old), (new_ca, new_key, new)) = (certify(), certify());
    node.write("old.pem", old_ca);
    node.write("new.pem", new_ca);
    project(
        &node,
        "..1",
        &[("tls.crt", &old.concat()), ("tls.key", &old_key)],
    );
    node.start();
    let is_served = |ca: &str| {
        [
            format!("health --http https://localhost:{https} --cafile {ca}"),
            format!("pub -h localhost -p {mqtts} -t a -n --cafile {ca}"),
        ]
        .map(|line| node.sh(&format!("magpie {line}")).0 == 0)
    };

    node.write("token", NEW);
    project(
        &node,
        "..2",
        &[("tls.crt", &new.concat()), ("tls.key", &old_key)],
    );
    until("the keys are reported", || {
        failed(&node) == ["cluster_tls_key", "tls_key"]
    });
    assert_eq!(is_served("old.pem"), [true, true]);
    project(
        &node,
        "..3",
        &[("tls.crt", &new.concat()), ("tls.key", &new_key)],
    );
    until("the reload succeeds", || failed(&node).is_empty());
    assert_eq!(is_served("new.pem"), [true, true]);
    // Secrets are not watched by default.
    node.http.get("/status");
}

#[test]
fn changed_secrets_are_loaded_without_a_signal_if_they_are_watched() {
    let mut node = guarded(&[]);
    node.set("watch_secrets", "true");
    node.start();
    node.write("token", NEW);
    node.wait_for("reloaded the API token");
    node.http.with(NEW).get("/status");
    node.http.expect("GET /status", "", 401);
}

#[test]
fn whitespace_around_a_secret_is_named_wherever_it_is_read() {
    let mut node = guarded(&[]);
    node.set("cluster_secret_file", "secret");
    with_auth(&mut node, &[("jwt_secret_file", "jwt")]);
    node.write("secret", format!("{JWT_SECRET} \r\n"));
    node.write("jwt", "short");
    let (code, error) = check_config(&node);
    assert!(
        code == 1 && error.contains("config:3: auth.jwt_secret_file"),
        "{error}"
    );
    node.write("jwt", format!("\t{JWT_SECRET}\n"));
    // An API token has always been trimmed.
    node.write("token", format!(" {TOKEN} \n"));
    let checked = check_config(&node);
    node.start();
    let logged = node.process().log();
    for (code, text) in [
        checked,
        (0, logged),
        output(
            node.command("ctl reload")
                .env("MAGPIE_API_TOKEN", format!(" {TOKEN} ")),
        ),
    ] {
        let is_named = text.contains("the secret ends with a space")
            && text.contains("the secret begins with a tab");
        assert!(
            code == 0 && is_named && !text.contains(JWT_SECRET),
            "{text}"
        );
        assert_eq!(text.matches("counts as part of it").count(), 2, "{text}");
    }

    node.write("password", "secret \n");
    let (code, text) = output(&mut node.command("ctl user add ann --password-file password"));
    assert!(
        code == 0 && text.contains("the password ends with a space"),
        "{text}"
    );
    let log_in = |password| {
        let mut command = node.command("pub -t a -n -u ann");
        command.args(["-P", password]);
        output(&mut command)
    };
    assert_eq!(log_in("secret ").0, 0);
    let (code, text) = log_in(" secret");
    assert!(
        code == 4 && text.contains("the password begins with a space"),
        "{text}"
    );
    audited(
        &node,
        &["ann", "the password begins or ends with whitespace"],
    );
}
