//! `magpie init`. The suite `production` runs its scripts on machines with the Debian package.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;

use magpie_tests::{
    ClusterPermit, Process, free_ports, magpie, output, scratch_dir, sh, shell, until,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

const THREE: &str = "magpie init --nodes a,b,c --to one";

#[track_caller]
fn succeeds(home: &Path, line: &str) -> String {
    let (code, said) = sh(home, line);
    assert_eq!(code, 0, "{line}: {said}");
    said
}

/// The command must fail with this text, and leave all files as they were.
#[track_caller]
fn refuses(home: &Path, line: &str, text: &str) {
    let before = tree(home);
    let (code, said) = sh(home, line);
    assert!(code != 0 && said.contains(text), "{line}: {said}");
    assert!(tree(home) == before, "{line} has changed files");
}

/// The text of each file below a directory. Directories have an empty one.
fn tree(root: &Path) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(root).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() {
            let inner = tree(&entry.path()).into_iter();
            files.extend(inner.map(|(path, text)| (format!("{name}/{path}"), text)));
        }
        files.insert(name, fs::read_to_string(entry.path()).unwrap_or_default());
    }
    files
}

fn edit(path: &Path, change: impl FnOnce(String) -> String) {
    fs::write(path, change(fs::read_to_string(path).unwrap())).unwrap();
}

/// Points a node's configuration at its own directory, and expects no problem and no warning.
fn check_in_place(node: &Path) {
    edit(&node.join("magpie.toml"), |text| {
        text.replace("/etc/magpie", ".")
            .replace("/var/lib/magpie", "data")
    });
    let said = succeeds(node, "magpie check-config --config magpie.toml");
    let lines = said.lines().filter(|line| !line.starts_with("note: "));
    assert!(lines.eq(["the configuration is good"]), "{said}");
}

/// Makes a node's script run without root, with other directories in place of the system's.
fn relocate(script: &Path, etc: &str) {
    let stubs = r#"id() { echo 0; }; install() { cat "$7" >"$8"; }; runuser() { :; }; systemctl() { [ "$2" != is-active ]; }"#;
    edit(script, |text| {
        text.replace("set -eu", &format!("set -eu; {stubs}"))
            .replace("/etc/magpie", etc)
            .replace("/var/lib/magpie", &format!("{etc}/data"))
    });
}

#[test]
fn an_original_a_renewed_and_an_added_node_form_a_secured_cluster() {
    let home = scratch_dir();
    let home = home.path();
    succeeds(home, "magpie init --nodes 127.0.0.1,LocalHost --to one");
    succeeds(
        home,
        "magpie init --from one --renew --add '[::1]' --to two",
    );
    let first = free_ports(9);
    let hosts = [
        ("127.0.0.1", first),
        ("localhost", first + 3),
        ("[::1]", first + 6),
    ];
    let with_test_ports = |mut text: String| {
        for (host, port) in hosts {
            text = text.replace(&format!("{host}:7883"), &format!("{host}:{port}"));
            text = text.replace(&format!("{host}:9443"), &format!("{host}:{}", port + 2));
        }
        text
    };
    let _permit = ClusterPermit::acquire();
    let mut nodes = Vec::new();
    for (directory, (_, port)) in ["one/127.0.0.1", "two/localhost", "two/::1"]
        .into_iter()
        .zip(hosts)
    {
        let directory = home.join(directory);
        check_in_place(&directory);
        edit(&directory.join("magpie.toml"), |text| {
            let mut text = with_test_ports(text);
            for (old, new) in [
                (7883, port),
                (8883, port + 1),
                (9443, port + 2),
                (1883, 0),
                (9883, 0),
            ] {
                text = text.replace(&format!(":{old}\""), &format!(":{new}\""));
            }
            text + "partitions = 1\n"
        });
        let mut start = magpie(&["start", "--config", "magpie.toml", "--stop-with-stdin"]);
        start.current_dir(directory);
        nodes.push(Process::with_input(start, Stdio::piped()));
    }
    for (host, port) in hosts {
        let health = format!(
            "magpie health --cafile one/ca.pem --http '{host}:{}'",
            port + 2
        );
        until("the node is ready", || sh(home, &health).0 == 0);
    }

    // The script's first address does not answer.
    edit(&home.join("two/ctl"), |text| {
        with_test_ports(text.replace("127.0.0.1:9443", &format!("127.0.0.1:{}", free_ports(1))))
    });
    let binaries = Path::new(env!("CARGO_BIN_EXE_magpie")).parent().unwrap();
    let with_path = |line: &str| format!("export PATH='{}':$PATH; {line}", binaries.display());
    let ctl = |line: &str| succeeds(home, &with_path(line));
    let members: serde_json::Value = serde_json::from_str(&ctl("two/ctl --json status")).unwrap();
    assert_eq!(members["members"].as_array().unwrap().len(), 3);
    let publish = |login: &str| {
        let server = format!("-h ::1 -p {} --cafile one/ca.pem", first + 7);
        sh(
            home,
            &format!("magpie pub {server} -V 5 -q 1 -t a -m b {login}"),
        )
    };
    let (code, said) = publish("");
    assert!([0x86, 0x87].contains(&code), "{code}: {said}");
    ctl("echo secret | two/ctl user add anna");
    until("the user may publish", || {
        publish("-u anna -P secret").0 == 0
    });
    let (code, said) = sh(
        home,
        &format!(
            "magpie ctl --cafile one/ca.pem --http localhost:{} nodes",
            first + 5
        ),
    );
    assert!(code == 1 && said.contains("token is missing"), "{said}");
    check_scripts(home, hosts, &|line| sh(home, &with_path(line)));
}

/// Checks `ctl` and `finish` in the running cluster, whose first node then misses a rotation.
fn check_scripts(home: &Path, hosts: [(&str, u16); 3], run: &dyn Fn(&str) -> (i32, String)) {
    let expect = |line: &str, expected: i32, text: &str| {
        let (code, said) = run(line);
        assert!(code == expected && said.contains(text), "{line}: {said}");
        said
    };
    for command in [
        "drain",
        "--json undrain",
        "--token-file two/api-token reload",
    ] {
        expect(&format!("two/ctl {command}"), 2, "needs --node");
    }
    expect(
        "two/ctl drain --dry-run --force --node ::1",
        0,
        "::1 disconnects",
    );
    expect("two/ctl --cafile one/ca.pem explain --help", 0, "Usage");
    expect(
        "two/ctl api-key add drain --scope read 2>/dev/null >key",
        0,
        "",
    );
    for credential in ["MAGPIE_API_TOKEN=$(cat key)", "MAGPIE_API_TOKEN_FILE=key"] {
        expect(&format!("{credential} two/ctl nodes"), 0, "localhost *");
        expect(
            &format!("{credential} two/ctl user remove anna"),
            1,
            "scope",
        );
    }

    let node = home.join("one/127.0.0.1");
    relocate(&node.join("finish"), ".");
    let to_https = hosts.map(|(_, port)| format!("s|:{port}$|:{}|", port + 2));
    edit(&node.join("finish"), |text| {
        text.replace("s|:[0-9]*$|:9443|", &to_https.join(";"))
    });
    let finish = format!(
        "sed -n \"s/^identity='\\(.*\\)'/\\1/p\" one/127.0.0.1/install >one/127.0.0.1/installed; \
         SSL_CERT_FILE=ca.pem MAGPIE_HTTP_LISTEN=https://127.0.0.1:{} one/127.0.0.1/finish",
        hosts[0].1 + 2
    );
    assert!(!expect(&finish, 0, "Pinned").contains("warning"));

    // The other two nodes read this file through the links in their directories.
    fs::write(home.join("two/api-token"), "the token after the rotation").unwrap();
    expect("two/ctl nodes", 1, "two/api-token. If you have rotated");
    expect(
        "two/ctl --token-file one/api-token reload --node ::1",
        0,
        "api_token_file",
    );
    expect(&finish, 1, "refuses the API token of 127.0.0.1");
}

#[test]
fn install_keeps_restored_data_and_a_preferred_certificate_unless_forced() {
    let home = scratch_dir();
    let home = home.path();
    succeeds(home, THREE);
    succeeds(
        home,
        "magpie init --from one --renew --to two; mkdir -p etc/data",
    );
    for directory in ["one", "two"] {
        relocate(&home.join(directory).join("a/install"), "../../etc");
    }
    let installed = |name: &str, source: &str| {
        let files = tree(home);
        files[&format!("etc/{name}")] == files[&format!("{source}/{name}")]
    };
    succeeds(home, "mkdir copy; cp -RP one/a copy/a");
    refuses(home, "copy/a/install", "copied as links");
    succeeds(home, "touch etc/data/FORMAT; echo rotated >one/api-token");
    refuses(home, "one/a/install", "If you have restored it");
    succeeds(home, "one/a/install --force");
    assert_eq!(tree(home)["etc/api-token"], "rotated\n");

    for (line, is_kept, server) in [
        ("two/a/install", false, "two/a"),
        ("two/a/install", false, "two/a"),
        ("one/a/install", true, "two/a"),
        ("one/a/install --force", false, "one/a"),
        ("cp one/b/server.* etc; one/a/install", true, "one/b"),
    ] {
        let said = succeeds(home, line);
        assert_eq!(said.contains("warning: kept"), is_kept, "{line}: {said}");
        assert!(installed("server.pem", server) && installed("server.key", server));
    }
    assert!(installed("cluster.pem", "one/a"));
}

#[test]
fn a_public_name_stays_until_it_is_removed() {
    let home = scratch_dir();
    let names = |flags: &str, to: &str| {
        succeeds(home.path(), &format!("magpie init {flags} --to {to}"));
        let chain = magpie_tls::certificates(&home.path().join(to).join("a/server.pem")).unwrap();
        let has = |name: &&str| chain[0].windows(name.len()).any(|it| it == name.as_bytes());
        Vec::from_iter(["old.example", "new.example"].into_iter().filter(has)).join(" ")
    };
    assert_eq!(
        names("--nodes a --public-name old.example", "one"),
        "old.example"
    );
    assert_eq!(
        names("--from one --public-name new.example", "two"),
        "old.example new.example"
    );
    assert_eq!(
        names("--from two --remove old.example", "three"),
        "new.example"
    );
}

#[test]
fn deleting_the_earlier_directory_never_deletes_the_new_one() {
    let home = scratch_dir();
    let home = home.path();
    succeeds(home, &format!("{THREE}; ln -s one link"));
    for line in [
        "cd one; magpie init --renew --from . --to two",
        "magpie init --renew --from one --to one/new/two",
        "magpie init --renew --from one --to link/two",
        "magpie init --renew --from link --to absent/../one/two",
    ] {
        refuses(home, line, "is inside");
    }
    let said = succeeds(home, "cd one; magpie init --renew --from . --to ../one-2");
    assert!(said.contains("/one is then no longer needed"), "{said}");
}

#[test]
fn each_key_is_only_where_it_is_needed_and_only_its_owner_can_read_it() {
    let home = scratch_dir();
    succeeds(
        home.path(),
        &format!("umask 0; {THREE}; magpie init --nodes a --to other"),
    );
    let one = home.path().join("one");
    let files = tree(&one);
    let places = |name: &str| {
        let holders = files
            .iter()
            .filter(|(_, text)| text.contains(files[name].trim()));
        Vec::from_iter(holders.map(|(path, _)| path.as_str()))
    };
    for name in ["ca.key", "a/cluster.key", "b/server.key"] {
        assert_eq!(places(name), [name]);
    }
    for name in ["api-token", "cluster-secret"] {
        assert_eq!(places(name).len(), 4);
        assert_eq!(files[name], files[&format!("c/{name}")]);
        assert_ne!(files[name], tree(&home.path().join("other"))[name]);
    }
    for path in files.keys().map(String::as_str).chain([""]) {
        let mode = fs::metadata(one.join(path)).unwrap().permissions().mode();
        let is_secret = [".key", "-secret", "-token"]
            .iter()
            .any(|it| path.ends_with(it));
        let forbidden = if is_secret || one.join(path).is_dir() {
            0o077
        } else {
            0o022
        };
        assert_eq!(mode & forbidden, 0, "{path}");
    }
    assert_eq!(
        files["prometheus/magpie-alerts.yml"],
        include_str!("../../../../deploy/monitoring/alerts.yml")
    );
    // A node cannot have the name of any other entry.
    for name in files.keys().filter(|it| it.len() > 1 && !it.contains('/')) {
        refuses(
            home.path(),
            &format!("magpie init --nodes {name} --to two"),
            "generated file",
        );
    }
}

#[test]
fn nothing_is_overwritten_and_a_failed_run_leaves_no_directory() {
    let home = scratch_dir();
    let home = home.path();
    succeeds(
        home,
        &format!("mkdir one; touch file; ln -s absent link; {THREE}/"),
    );
    refuses(home, THREE, "overwrites nothing");
    refuses(
        home,
        "magpie init --from one --renew --to one",
        "overwrites nothing",
    );
    refuses(
        home,
        "magpie init --nodes a --to file",
        "cannot be used as a directory",
    );
    refuses(home, "magpie init --nodes a --to link", "cannot be created");
    // The alert rules exceed this limit, and are written after the keys.
    let limited = "trap '' XFSZ; ulimit -f 16; magpie init --nodes a --to two";
    refuses(home, limited, "cannot be created");

    let runs = ["a", "b", "c", "d"].map(|host| {
        let mut command = magpie(&["init", "--nodes", host, "--to", "two"]);
        command.current_dir(home);
        (host, Process::start(command))
    });
    let mut winners = 0;
    for (host, mut run) in runs {
        let has_won = run.end() == Some(0);
        assert_eq!(
            home.join("two").join(host).exists(),
            has_won,
            "{}",
            run.log()
        );
        winners += u32::from(has_won);
    }
    assert_eq!(winners, 1);
}

#[test]
fn a_host_has_one_spelling_and_odd_ones_are_refused() {
    let home = scratch_dir();
    let home = home.path();
    let many = Vec::from_iter((0..65).map(|it| format!("n{it}"))).join(",");
    for (hosts, text) in [
        ("a,b,A.", "a is listed twice"),
        ("fd00::1,[FD00:0::1]", "fd00::1 is listed twice"),
        ("10.0.0.1,::ffff:10.0.0.1", "10.0.0.1 is listed twice"),
        ("a,,b", "is empty"),
        ("a:7883", "without a port"),
        ("[::1]:7883", "without a port"),
        ("../a", "only a host name"),
        ("root@a", "only a host name"),
        ("0.0.0.0", "not the address of one machine"),
        ("localhost,a", "cannot reach a node at localhost"),
        ("server.key", "generated file"),
        (&many, "at most 64"),
    ] {
        refuses(
            home,
            &format!("magpie init --nodes='{hosts}' --to one"),
            text,
        );
    }
    for host in [
        "..",
        "a..",
        "-a",
        "a b",
        "a\nb",
        "*.a",
        "$(a)",
        "a\"",
        "10.0.0.256",
        "010.0.0.1",
        "nöde",
        &"a".repeat(64),
    ] {
        refuses(
            home,
            &format!("magpie init --nodes='{host}' --to one"),
            "neither a host name nor",
        );
    }
    let said = succeeds(
        home,
        "magpie init --nodes 'A.example., fd00::1,10.0.0.1' --to \"it's\"",
    );
    assert!(
        said.contains(r#"scp -r './it'\''s'/$node "root@[$node]:""#),
        "{said}"
    );
    for host in ["a.example", "fd00::1", "10.0.0.1"] {
        check_in_place(&home.join("it's").join(host));
    }
}

#[test]
fn a_later_run_keeps_all_that_it_need_not_change() {
    let home = scratch_dir();
    let home = home.path();
    succeeds(home, THREE);
    edit(&home.join("one/a/magpie.toml"), |it| {
        it + "zone = 'x'\nlog_level = 'warn'\n"
    });
    edit(&home.join("one/haproxy/haproxy.cfg"), |it| it + "# Mine.\n");
    let one = tree(&home.join("one"));
    let changed = |directory: &str| {
        let now = tree(&home.join(directory));
        let changed = one
            .keys()
            .filter(|it| now.get(*it).is_some_and(|text| *text != one[*it]));
        Vec::from_iter(changed.cloned()).join(" ")
    };

    let said = succeeds(home, "magpie init --from one --add d --remove c --to two");
    assert!(said.contains("a/magpie.toml in log_level;"), "{said}");
    assert!(
        said.contains("one/haproxy/haproxy.cfg was edited"),
        "{said}"
    );
    assert!(
        said.contains("for node in d; do") && said.contains("two/ctl remove c"),
        "{said}"
    );
    assert_eq!(
        changed("two"),
        "ctl haproxy/haproxy.cfg init.toml prometheus/prometheus.yml"
    );
    let two = tree(&home.join("two"));
    assert!(two["d/magpie.toml"].contains(r#"seeds = ["a:7883", "b:7883"]"#));
    assert!(two["prometheus/prometheus.yml"].contains(r#"["a:9443", "b:9443", "d:9443"]"#));

    succeeds(home, "magpie init --from one --renew --to three");
    let renewed = changed("three");
    for name in [
        "a/cluster.key",
        "b/cluster.pem",
        "c/server.key",
        "c/server.pem",
    ] {
        assert!(renewed.contains(name), "{renewed}");
    }
    for name in ["ca.", "secret", "token", ".toml"] {
        assert!(!renewed.contains(name), "{renewed}");
    }
    assert!(tree(&home.join("one")) == one);

    for (change, text) in [
        ("", "needs a change"),
        ("--add B", "already a node"),
        ("--add d,d", "listed twice"),
        ("--remove d", "not a node"),
        ("--remove a,b,c --add d", "at least one"),
    ] {
        refuses(
            home,
            &format!("magpie init --from one {change} --to four"),
            text,
        );
    }
    refuses(
        home,
        "magpie init --from one/a --renew --to four",
        "magpie init has written",
    );
    succeeds(home, "cp one/a/cluster.key one/ca.key");
    refuses(
        home,
        "magpie init --from one --renew --to four",
        "is not the key of",
    );
}

#[test]
fn a_renewal_extends_an_old_ca_and_an_absurd_date_is_refused() {
    let home = scratch_dir();
    let in_years = |years: u64, line: &str| {
        let ahead = (years * 365 * 24 * 3600).to_string();
        output(shell(line).env("CLOCK_AHEAD_S", ahead).current_dir(&home))
    };
    let (code, said) = in_years(200, THREE);
    assert!(code == 1 && said.contains("correct its clock"), "{said}");
    succeeds(home.path(), THREE);
    let (code, said) = in_years(7, "magpie init --from one --renew --to two");
    assert!(
        code == 0 && said.contains("Give two/ca.pem to all clients"),
        "{said}"
    );
    let files = tree(home.path());
    assert_eq!(files["one/ca.key"], files["two/ca.key"]);
    assert_ne!(files["one/ca.pem"], files["two/ca.pem"]);
    assert_eq!(files["two/ca.pem"], files["two/b/ca.pem"]);
    assert!(
        said.contains("prometheus/install") && !said.contains("haproxy/install"),
        "{said}"
    );
}

#[test]
fn an_operators_certificate_is_verified_and_used_for_clients_only() {
    let home = scratch_dir();
    let home = home.path();
    let ca_params = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let new_key = || KeyPair::generate().unwrap();
    let root = CertifiedIssuer::self_signed(ca_params("root"), new_key()).unwrap();
    let middle = CertifiedIssuer::signed_by(ca_params("middle"), new_key(), &root).unwrap();
    let key = new_key();
    let mut params = CertificateParams::new(["*.example.com".to_owned()]).unwrap();
    let leaf = params.signed_by(&key, &middle).unwrap().pem();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired = params.signed_by(&key, &middle).unwrap().pem();
    for (name, text) in [
        (
            "chain",
            format!("\u{feff}{leaf}{}{}", middle.pem(), key.serialize_pem()).replace('\n', "\r\n"),
        ),
        ("leaf", leaf.clone()),
        ("reversed", middle.pem() + &leaf),
        ("expired", expired + &middle.pem()),
        ("root", root.pem() + &root.key().serialize_pem()),
    ] {
        fs::write(home.join(name), text).unwrap();
    }
    let good = format!(
        "{THREE} --public-name mqtt.example.com --tls-cert chain --tls-key chain --tls-ca root"
    );
    for (old, new, text) in [
        ("--public-name mqtt.example.com", "", "needs --public-name"),
        (
            "mqtt.example.com",
            "mqtt.example.com,example.org",
            "not valid for example.org",
        ),
        ("cert chain", "cert leaf", "clients would refuse leaf"),
        ("cert chain", "cert expired", "has expired; renew it"),
        ("cert chain", "cert reversed", "comes before its CAs"),
        ("key chain", "key root", "not a usable key"),
        ("--tls-ca root", "", "clients would refuse chain"),
    ] {
        refuses(home, &good.replace(old, new), text);
    }

    succeeds(home, &good);
    succeeds(home, "magpie init --from one --add d --to two");
    let files = tree(&home.join("two"));
    assert_eq!(files["d/server.pem"], leaf + &middle.pem());
    assert_eq!(files["prometheus/magpie-ca.pem"], root.pem());
    assert!(files["prometheus/prometheus.yml"].contains(r#"server_name: "mqtt.example.com""#));
    assert!(files["a/install"].contains("replaced='ca.pem cluster.pem cluster.key'"));
    check_in_place(&home.join("two/d"));
    succeeds(home, "cp expired two/server.pem");
    refuses(
        home,
        "magpie init --from two --add e --to four",
        "from the earlier run cannot be used",
    );

    let trusted = good.replace("--tls-ca root", "").replace("one", "three");
    succeeds(home, &format!("export SSL_CERT_FILE=root; {trusted}"));
    assert!(!home.join("three/prometheus/magpie-ca.pem").exists());
}
