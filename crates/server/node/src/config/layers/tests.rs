#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use super::super::problem::Problems;
use super::*;

/// The settings of these layers, or all their problems.
fn settings(layers: &Layers) -> Result<Settings, Problems> {
    let (merged, problems) = merge(layers);
    if problems.is_empty() {
        Ok(merged.settings)
    } else {
        Err(Problems(problems))
    }
}

fn layers(
    file: &str,
    variables: &[(&str, &str)],
    flags: &[(&str, &str)],
) -> (tempfile::TempDir, Layers) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("magpie.toml");
    std::fs::write(&path, file).unwrap();
    let owned = |pairs: &[(&str, &str)]| {
        pairs
            .iter()
            .map(|(key, text)| ((*key).to_owned(), (*text).to_owned()))
            .collect()
    };
    let layers = Layers {
        defaults: None,
        file: Some(path),
        variables: owned(variables),
        flags: owned(flags),
    };
    (directory, layers)
}

fn good(file: &str, variables: &[(&str, &str)], flags: &[(&str, &str)]) -> Settings {
    let (_directory, layers) = layers(file, variables, flags);
    settings(&layers).unwrap()
}

/// Compares the problems, one per line, without the directory of the file.
fn check(file: &str, variables: &[(&str, &str)], flags: &[(&str, &str)], expected: &[&str]) {
    let (directory, layers) = layers(file, variables, flags);
    let problems =
        settings(&layers).map_or_else(|problems| problems.to_string(), |_| String::new());
    let directory = format!("{}/", directory.path().display());
    let found: Vec<_> = problems
        .lines()
        .map(|line| line.replace(&directory, ""))
        .collect();
    assert_eq!(found, expected);
}

#[test]
fn nothing_set_gives_the_defaults() {
    assert_eq!(settings(&Layers::default()).unwrap(), Settings::default());
}

#[test]
fn each_layer_overrides_the_one_before() {
    let file = "partitions = 4\nreplication_factor = 1\nlog_level = \"warn\"\n[session]\nreceive_maximum = 7\ninflight_max = 8";
    let variables = [
        ("MAGPIE_REPLICATION_FACTOR", "5"),
        ("MAGPIE_LOG_LEVEL", "debug"),
        ("MAGPIE_SESSION__INFLIGHT_MAX", "9"),
    ];
    let settings = good(file, &variables, &[("log_level", "trace")]);
    assert_eq!(settings.partitions, 4);
    assert_eq!(settings.replication_factor, 5);
    assert_eq!(settings.log_level, "trace");
    assert_eq!(settings.session.receive_maximum, 7);
    assert_eq!(settings.session.inflight_max, 9);
    assert_eq!(settings.session.topic_levels, 128);
}

#[test]
fn values_have_types() {
    let file =
        "seeds = [\"a:1\", \"b:2\"]\n[cluster]\ndown_after = \"20s\"\nlog_retain_bytes = \"1MiB\"";
    let variables = [
        ("MAGPIE_NODE_NAME", "17"),
        ("MAGPIE_DIRECT_FILTERS", "a/#, b/+"),
        ("MAGPIE_ALLOW_ANONYMOUS", "true"),
    ];
    let settings = good(
        file,
        &variables,
        &[("mqtt_listen", "[::]:1883"), ("proxy_protocol", "true")],
    );
    assert_eq!(settings.seeds, ["a:1", "b:2"]);
    assert_eq!(settings.direct_filters, ["a/#", "b/+"]);
    assert_eq!(settings.cluster.down_after, Some(Duration::from_secs(20)));
    assert_eq!(settings.cluster.log_retain_bytes.as_u64(), 1 << 20);
    assert_eq!(settings.node_name, "17");
    assert_eq!(settings.listener.allow_anonymous, Some(true));
    assert!(settings.listener.proxy_protocol);
    assert_eq!(
        settings.listener.mqtt_listen,
        Some("[::]:1883".parse().unwrap())
    );
}

/// An environment variable cannot hold a list in any other form.
#[test]
fn every_list_is_taken_as_a_text_with_commas() {
    let variables = [(
        "MAGPIE_WEBSOCKET__ORIGINS",
        "https://a.example, https://b.example",
    )];
    let origins = good("", &variables, &[]).websocket.origins;
    assert_eq!(origins, ["https://a.example", "https://b.example"]);
    let is_list = |key: &Key| keys::default(key).is_some_and(|default| default.is_array());
    for key in keys::known().filter(is_list) {
        let text = match key.name {
            "trusted_proxies" => "10.0.0.0/24, ::1",
            _ => "jwt, users",
        };
        let variable = keys::variable_of(&key.path());
        let (_directory, layers) = layers("", &[(&variable, text)], &[]);
        // Its elements are tables.
        let is_for_files = key.path() == "cluster.retention";
        assert_eq!(settings(&layers).is_err(), is_for_files, "{}", key.path());
    }
}

#[test]
fn the_issuer_is_one_text_or_several() {
    for (text, expected) in [
        ("https://a/", &["https://a/"][..]),
        ("https://a/x, https://b/x", &["https://a/x", "https://b/x"]),
        ("CN=id,O=example", &["CN=id,O=example"]),
        ("17", &["17"]),
        ("", &[""]),
    ] {
        let from_file = good(&format!("[auth]\njwt_issuer = {text:?}"), &[], &[]);
        let from_variable = good("", &[("MAGPIE_AUTH__JWT_ISSUER", text)], &[]);
        assert_eq!(from_file.auth.jwt_issuer, expected);
        assert_eq!(from_variable.auth.jwt_issuer, expected);
    }
    let list = r#"["a,b", "c"]"#;
    let from_file = good(&format!("[auth]\njwt_issuer = {list}"), &[], &[]);
    let from_variable = good("", &[("MAGPIE_AUTH__JWT_ISSUER", list)], &[]);
    assert_eq!(from_file.auth.jwt_issuer, ["a,b", "c"]);
    assert_eq!(from_variable.auth.jwt_issuer, ["a,b", "c"]);
}

#[test]
fn all_mistakes_are_reported_at_once_with_their_origins() {
    let file = "partitons = 4\nmqtt_listen = \"localhost\"\n\n[session]\nreceive_maximum = 70000\nmax_packet_size = \"big\"\n[colour]\nred = 1\n";
    let variables = [
        ("MAGPIE_PARTITIONS", "many"),
        ("MAGPIE_LOG_FORMAT", "xml"),
        ("MAGPIE_SESION__X", "1"),
    ];
    check(
        file,
        &variables,
        &[("replication_factor", "-1")],
        &[
            "magpie.toml:1: partitons: there is no such key; did you mean partitions?",
            "magpie.toml:2: mqtt_listen: \"localhost\": expected an IP address and a port like \"127.0.0.1:1883\" or \"[::]:1883\"",
            "magpie.toml:5: session.receive_maximum: 70000: expected a whole number from 0 to 65535",
            "magpie.toml:6: session.max_packet_size: \"big\": expected a size like \"64KiB\" or \"1MiB\"",
            "magpie.toml:7: colour: there is no such key",
            "MAGPIE_PARTITIONS: \"many\": expected a whole number from 0 to 65535",
            "MAGPIE_LOG_FORMAT: \"xml\": expected one of text, json",
            "MAGPIE_SESION__X: there is no such key",
            "--replication-factor: -1: expected a whole number from 0 to 255",
        ],
    );
}

#[test]
fn broken_syntax_is_reported_with_its_lines() {
    let (directory, layers) = layers(
        "partitions = \nlog_level = \"info\nnode_name = \"a\"",
        &[],
        &[],
    );
    let problems = settings(&layers).unwrap_err().to_string();
    let lines: Vec<_> = problems
        .lines()
        .map(|line| line.split(": ").next().unwrap())
        .collect();
    let file = directory.path().join("magpie.toml").display().to_string();
    assert_eq!(lines[..2], [format!("{file}:1"), format!("{file}:2")]);
}

#[test]
fn a_file_that_is_not_there_is_a_problem() {
    let layers = Layers {
        file: Some("/nowhere/magpie.toml".into()),
        ..Layers::default()
    };
    let problems = settings(&layers).unwrap_err().to_string();
    assert!(
        problems.starts_with("/nowhere/magpie.toml: cannot be read: "),
        "{problems}"
    );
}

#[test]
fn unrelated_variables_are_ignored() {
    let variables = [
        ("PATH", "/bin"),
        ("MAGPIE_CLUSTER_SECRET", "s"),
        ("MAGPIE_COMMIT", "0123456789"),
        ("MAGPIE_SERVICE_HOST", "10.0.0.1"),
        ("MAGPIE_PORT", "tcp://10.0.0.1:1883"),
        ("MAGPIE_PORT_1883_TCP_ADDR", "10.0.0.1"),
        ("MAGPIE_HEADLESS_SERVICE_PORT", "1883"),
        ("MAGPIE_MQTT_SERVICE_HOST", "10.0.0.2"),
        ("MAGPIE_MQTT_PORT", "tcp://10.0.0.2:1883"),
        ("MAGPIE_MQTT_PORT_1883_TCP", "tcp://10.0.0.2:1883"),
        ("MAGPIE_MQTT_NAME", "/web/magpie-mqtt"),
        ("MAGPIE_MQTT_ENV_HOME", "/root"),
    ];
    check("", &variables, &[], &[]);
}

#[test]
fn defaults_of_an_image_are_below_the_file() {
    let (directory, mut layers) =
        layers("partitions = 4", &[("MAGPIE_DEFAULTS", "elsewhere")], &[]);
    let defaults = directory.path().join("defaults.toml");
    std::fs::write(
        &defaults,
        "partitions = 5\nhttp_listen = \"0.0.0.0:9883\"\n",
    )
    .unwrap();
    layers.defaults = Some(defaults);
    let settings = settings(&layers).unwrap();
    assert_eq!(settings.partitions, 4);
    assert_eq!(settings.http_listen.to_string(), "0.0.0.0:9883");
}

#[test]
fn a_confusable_character_is_named() {
    check(
        "partitions\u{a0}= 4\n",
        &[("MAGPIE_MQTT_LISTEN", "127.0.0.1:1883\u{200b}")],
        &[],
        &[
            "magpie.toml:1: invalid unquoted key, expected letters, numbers, `-`, `_`; U+00A0 is a non-breaking space; write a plain one",
            "MAGPIE_MQTT_LISTEN: \"127.0.0.1:1883\u{200b}\": expected an IP address and a port like \"127.0.0.1:1883\" or \"[::]:1883\"; U+200B is an invisible character; remove it",
        ],
    );
}

#[test]
fn a_field_that_is_no_setting_is_an_unknown_key() {
    check(
        "[auth]\npassword_queue = 5\n[connection]\nclose_timeout = \"1s\"",
        &[("MAGPIE_HTTP__REQUEST_TIMEOUT", "1s")],
        &[],
        &[
            "magpie.toml:2: auth.password_queue: there is no such key",
            "magpie.toml:3: connection: there is no such key",
            "MAGPIE_HTTP__REQUEST_TIMEOUT: there is no such key",
        ],
    );
}

#[test]
fn named_listeners_merge_key_by_key() {
    let file = "[listeners.old-devices]\nlisten = '0.0.0.0:1'\ntransport = 'tls'\nauth = ['users']";
    let variables = [
        ("MAGPIE_LISTENERS__OLD_DEVICES__AUTH", "certificate, jwt"),
        ("MAGPIE_LISTENERS__OLD_DEVICES__TLS_RECORD_SIZE", "1KiB"),
        // The first looks like a variable that Kubernetes injects, and the second is one.
        ("MAGPIE_LISTENERS__MY_SERVICE__LISTEN", "0.0.0.0:2"),
        ("MAGPIE_LISTENERS_SERVICE_HOST", "10.0.0.1"),
    ];
    let listeners = good(file, &variables, &[]).listeners;
    assert_eq!(
        Vec::from_iter(listeners.keys()),
        ["my_service", "old-devices"]
    );
    let expected = NamedListener {
        listen: Some(([0, 0, 0, 0], 1).into()),
        transport: magpie_broker::Transport::Tls,
        auth: Some(vec![magpie_auth::Kind::Certificate, magpie_auth::Kind::Jwt]),
        tls_record_size: Some(bytesize::ByteSize::kib(1)),
        ..NamedListener::default()
    };
    assert_eq!(listeners["old-devices"], expected);
}

#[test]
fn mistakes_in_named_listeners_are_explained() {
    for (file, expected) in [
        (
            "[listeners.a]\nlisen = '0.0.0.0:1'",
            "did you mean listeners.a.listen?",
        ),
        (
            "[listeners.a]\ntls_crl = 'a'",
            "did you mean listeners.a.tls_client_crl?",
        ),
        ("tls_ca = 'a'", "did you mean tls_client_ca?"),
        (
            "[listeners.a]\ntransport = 'ssl'",
            "expected one of tcp, tls, ws, wss",
        ),
        (
            "[listeners.a]\nmax_half_open = 1",
            "move it above the first [section]",
        ),
        (
            "[listeners]\nlisten = '0.0.0.0:1'",
            "each listener needs a name",
        ),
        (
            "[[listeners]]\nlisten = '0.0.0.0:1'",
            "each listener needs a name",
        ),
        (
            "[listeners.mqtts]\nlisten = '0.0.0.0:1'",
            "the listener of mqtts_listen",
        ),
        (
            "[listeners.Devices]\nlisten = '0.0.0.0:1'",
            "cannot name a listener",
        ),
        (
            "[listeners.a__b]\nlisten = '0.0.0.0:1'",
            "cannot name a listener",
        ),
        (
            "[listeners.'']\nlisten = '0.0.0.0:1'",
            "cannot name a listener",
        ),
        (
            "[listeners.'a.b']\nlisten = '0.0.0.0:1'",
            "there is no such key",
        ),
    ] {
        let (_directory, layers) = layers(file, &[], &[]);
        let problems = settings(&layers).unwrap_err().to_string();
        assert!(problems.contains(expected), "{file}: {problems}");
    }
}
