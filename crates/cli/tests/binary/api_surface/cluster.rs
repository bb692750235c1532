//! What only a running cluster shows: the fields of `ctl --json` and of answers of the HTTP API, and metrics with their labels.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::SemaphorePermit;

use super::lists::{binary, check, released, root, run, start};
use crate::common::{Process, free_ports, room_for_a_cluster};

/// Generous, since the machine may be busy with other tests.
const PATIENCE: Duration = Duration::from_secs(60);

/// What shows something, with an example of each.
const SHOWN: [&str; 12] = [
    "/status",
    "/nodes",
    "/clients",
    "/clients/sleeper",
    "/sessions",
    "/sessions/sleeper",
    "/retained",
    "/retained/kept%2Fa",
    "/users",
    "/users/ann",
    "/acl",
    "/bans",
];

#[test]
fn what_a_cluster_tells_stays() {
    let mut cluster = Cluster::start();
    cluster.meet_clients();
    let awake = cluster.keep_clients();
    let _receiver = cluster.use_format_4();
    let mut answers = BTreeSet::new();
    for path in SHOWN {
        let answer = cluster.http(0, &format!("/api/v1{path}"));
        collect_fields(
            &serde_json::from_str(&answer).unwrap(),
            path,
            " ",
            &mut answers,
        );
    }
    check("http_answers", &answers);
    check("metrics", &cluster.metrics());
    cluster.check_metrics_page();
    cluster.ctl("kick", &["sleeper"]);
    drop(awake);
    cluster.tidy_up();
    check("ctl_json", &cluster.told);
}

/// Three nodes, and the fields that `ctl --json` has told of them.
pub(super) struct Cluster {
    pub(super) nodes: Vec<Process>,
    ports: u16,
    home: TempDir,
    told: BTreeSet<String>,
    _permit: SemaphorePermit<'static>,
}

impl Cluster {
    pub(super) fn start() -> Self {
        let permit = room_for_a_cluster();
        let home = tempfile::tempdir().unwrap();
        let secret = home.path().join("secret");
        std::fs::write(&secret, "of a test").unwrap();
        let ports = free_ports(9);
        let seeds = [2, 5, 8].map(|offset| format!("127.0.0.1:{}", ports + offset));
        let flags = ["--seeds", &seeds.join(","), "--allow-anonymous"];
        let nodes = (0..3).map(|number| {
            let name = format!("node{}", number + 1);
            let mut node = start(&home.path().join(&name), ports + 3 * number, &flags);
            node.arg("--cluster-secret-file").arg(&secret);
            node.args(["--node-name", &name]);
            node.env("MAGPIE_CLUSTER__CHATS", "true")
                .env("MAGPIE_CLUSTER__DELAYED", "true");
            Process::start(node)
        });
        let nodes: Vec<Process> = nodes.collect();
        let cluster = Self {
            nodes,
            ports,
            home,
            told: BTreeSet::new(),
            _permit: permit,
        };
        for number in 0..3 {
            let http = cluster.http_address(number);
            until("a node is not ready", || {
                run(&mut binary(&["health", "--http", &http])).0 == 0
            });
        }
        cluster
    }

    pub(super) fn http_address(&self, number: u16) -> String {
        format!("127.0.0.1:{}", self.ports + 3 * number + 1)
    }

    fn http(&self, number: u16, path: &str) -> String {
        let url = format!("http://{}{path}", self.http_address(number));
        let answer = ureq::get(&url).call();
        let answer = answer.unwrap_or_else(|error| panic!("{url}: {error}"));
        answer.into_body().read_to_string().unwrap()
    }

    /// Asks the first node, and notes the fields of the answer.
    fn ctl(&mut self, command: &str, arguments: &[&str]) -> Value {
        self.ctl_at(0, command, arguments)
    }

    fn ctl_at(&mut self, number: u16, command: &str, arguments: &[&str]) -> Value {
        let http = self.http_address(number);
        let mut asked = binary(&["ctl", "--json", "--http", &http]);
        asked.args(command.split(' ')).args(arguments);
        let (code, text) = run(&mut asked);
        assert_eq!(code, 0, "{command} {arguments:?}: {text}");
        let answer = serde_json::from_str(&text).unwrap();
        collect_fields(&answer, command, " ", &mut self.told);
        answer
    }

    /// `magpie pub` or `magpie sub` at a node, with QoS 1.
    pub(super) fn client(
        &self,
        command: &str,
        number: u16,
        arguments: &[&str],
    ) -> std::process::Command {
        let port = (self.ports + 3 * number).to_string();
        let mut client = binary(&[command, "-p", &port, "-V", "5", "-q", "1"]);
        client.args(arguments);
        client
    }

    /// Users, rules, bans, a session that sleeps while messages come, retained messages, and a client that is refused.
    pub(super) fn meet_clients(&mut self) {
        let password = self.password();
        let password = ["ann", "--password-file", password.to_str().unwrap()];
        self.ctl("user add", &password);
        self.ctl("user passwd", &password);
        self.ctl("user superuser", &["ann", "true"]);
        self.ctl("acl add", &["allow", "all", "#"]);
        self.ctl("acl add", &["deny", "subscribe", "secret/#"]);
        let ban = ["client:bad", "--reason", "spam", "--for", "1h"];
        self.ctl("ban add", &ban);
        let expects = |mut client: std::process::Command, is_good: bool| {
            let (code, text) = run(&mut client);
            assert_eq!(code == 0, is_good, "{client:?}: {text}");
        };
        let sleeper = ["-i", "sleeper", "-c", "-x", "600", "-E", "-t", "chat/#"];
        let sleeper = [&sleeper[..], &["-t", "$share/all/jobs"]].concat();
        expects(self.client("sub", 0, &sleeper), true);
        for topic in ["chat/a", "jobs"] {
            expects(self.client("pub", 1, &["-t", topic, "-m", "x"]), true);
        }
        for topic in ["kept/a", "kept/b"] {
            let retained = ["-r", "-t", topic, "-m", "x"];
            expects(self.client("pub", 2, &retained), true);
        }
        let banned = ["-i", "bad", "-t", "chat/a", "-n"];
        expects(self.client("pub", 0, &banned), false);
        let lists = [
            "status",
            "nodes",
            "sessions list",
            "sessions show sleeper",
            "retained list",
            "retained show kept/a",
            "user list",
            "acl list",
            "ban list",
        ];
        for list in lists {
            let words: Vec<&str> = list.split(' ').collect();
            let (command, arguments) = words.split_at(words.len().min(2));
            self.ctl(&command.join(" "), arguments);
        }
    }

    fn password(&self) -> PathBuf {
        let file = self.home.path().join("password");
        std::fs::write(&file, "correct horse").unwrap();
        file
    }

    /// The sleeper wakes up, and a client goes from one node to another. They stay while these processes do.
    pub(super) fn keep_clients(&mut self) -> Vec<Process> {
        let mut awake = Vec::new();
        for (number, name) in [(0, "sleeper"), (1, "awake"), (2, "awake")] {
            let flags = ["-i", name, "-c", "-x", "600", "-t", "chat/#"];
            awake.push(Process::start(self.client("sub", number, &flags)));
            until("a client is not connected", || {
                self.http(number, "/api/v1/clients").contains(name)
            });
        }
        until("nobody tells how far the session has read", || {
            let session = self.http(0, "/api/v1/sessions/sleeper");
            session.contains(r#""floor""#)
        });
        self.ctl("clients", &["--all-nodes"]);
        // Of QoS 0: the direct way between nodes has metrics of its own.
        let port = (self.ports + 3).to_string();
        let direct = ["pub", "-p", &port, "-t", "chat/a", "-m", "x"];
        assert_eq!(run(&mut binary(&direct)).0, 0);
        awake
    }

    /// History, memberships, API keys, a sink, erasure and a backup. Returns the sink's receiver, which never answers.
    fn use_format_4(&mut self) -> TcpListener {
        let receiver = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", receiver.local_addr().unwrap());
        let sink = ["out", "--filter", "chat/#", "--url", &url, "--no-probe"];
        self.ctl("sink add", &sink);
        self.ctl("sink pause", &["out"]);
        self.ctl("history set", &["chat/#", "--for", "1d"]);
        self.ctl("membership add", &["ann", "chat/a"]);
        self.ctl("api-key add", &["reader", "--scope", "read"]);
        let publish = ["-t", "chat/a", "-m", "x"];
        assert_eq!(run(&mut self.client("pub", 1, &publish)).0, 0);
        self.ctl("history show", &["chat/a"]);
        self.ctl("erasure topic", &["chat/b", "--yes"]);
        self.ctl("membership list", &["--user", "ann"]);
        self.ctl("membership chats", &["ann"]);
        self.ctl("erasure export", &[]);
        self.ctl("secrets", &[]);
        self.ctl("reload", &[]);
        for list in ["history list", "sink list", "api-key list"] {
            self.ctl(list, &[]);
        }
        let backup = self.home.path().join("magpie.backup");
        self.ctl("backup", &[backup.to_str().unwrap()]);
        receiver
    }

    /// Undoes what was set, and takes the third node out.
    fn tidy_up(&mut self) {
        self.ctl("sessions delete", &["sleeper"]);
        self.ctl("retained clear", &["kept/b"]);
        let rules = self.ctl("acl list", &[]);
        self.ctl("acl remove", &[&rules["rules"][0]["id"].to_string()]);
        self.ctl("ban remove", &["client:bad"]);
        self.ctl("user remove", &["ann"]);
        self.ctl_at(2, "drain", &[]);
        self.nodes[2].signal(Signal::TERM);
        assert_eq!(self.nodes[2].end(), Some(0));
        until("the stopped node is not declared down", || {
            self.http(0, "/api/v1/nodes").contains(r#""down""#)
        });
        self.ctl("remove", &["node3"]);
    }

    /// The reference page is generated from the sources. This checks that it has every exported metric, with the right type and labels.
    fn check_metrics_page(&self) {
        let page = std::fs::read_to_string(root().join("docs/reference/metrics.md")).unwrap();
        let row = |name: &str| {
            page.lines()
                .find(|row| row.starts_with(&format!("| `{name}` |")))
        };
        let text: String = (0..3).map(|number| self.http(number, "/metrics")).collect();
        let (mut exported, mut wrong) = (BTreeSet::new(), BTreeSet::new());
        for line in text.lines() {
            collect_metric(line, &mut exported);
            if let Some((name, kind)) = line
                .strip_prefix("# TYPE ")
                .and_then(|it| it.split_once(' '))
                && row(name).is_none_or(|row| !row.contains(&format!("` | {kind} |")))
            {
                wrong.insert(format!("{name} is a {kind}"));
            }
        }
        for (name, label) in exported.iter().filter_map(|it| it.split_once(' ')) {
            if label != "le" && row(name).is_none_or(|row| !row.contains(&format!("`{label}`"))) {
                wrong.insert(format!("{name} has the label {label}"));
            }
        }
        assert!(
            wrong.is_empty(),
            "not in docs/reference/metrics.md: {wrong:#?}"
        );
    }

    /// Each metric, alone and with each of its labels. Some come only after a while; a counter that counted nothing yet is not told, but is in the
    /// sources.
    fn metrics(&self) -> BTreeSet<String> {
        let mut found = counters_in_sources();
        let started = Instant::now();
        loop {
            for number in 0..3 {
                for line in self.http(number, "/metrics").lines() {
                    collect_metric(line, &mut found);
                }
            }
            let known = released("metrics");
            if started.elapsed() > PATIENCE / 3 || !known.is_empty() && known.is_subset(&found) {
                return found;
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

pub(super) fn until(not_yet: &str, mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < PATIENCE, "{not_yet}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Each field of an answer, as `nodes[].name`, after `place`.
fn collect_fields(answer: &Value, place: &str, joint: &str, found: &mut BTreeSet<String>) {
    match answer {
        Value::Object(fields) => {
            for (name, value) in fields {
                let place = format!("{place}{joint}{name}");
                found.insert(place.clone());
                collect_fields(value, &place, ".", found);
            }
        }
        Value::Array(values) => {
            for value in values {
                collect_fields(value, &format!("{place}[]"), ".", found);
            }
        }
        _ => {}
    }
}

/// Of a line as `name{label="value"} 1`.
fn collect_metric(line: &str, found: &mut BTreeSet<String>) {
    let Some(name) = line.split(['{', ' ']).next().filter(|it| !it.is_empty()) else {
        return;
    };
    if name.starts_with('#') {
        return;
    }
    found.insert(name.to_owned());
    let labels = line.split_once('{').map_or("", |(_, labels)| labels);
    for part in labels.split("=\"") {
        let label = part.rsplit(['"', ',']).next().unwrap_or_default();
        if !label.is_empty() && !label.starts_with('}') {
            found.insert(format!("{name} {label}"));
        }
    }
}

/// All texts `"magpie_..._total"`.
fn counters_in_sources() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut directories = vec![root().join("crates")];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|of| of == "rs") {
                let source = std::fs::read_to_string(path).unwrap();
                let texts = source.split('"');
                let counters =
                    texts.filter(|it| it.starts_with("magpie_") && it.ends_with("_total"));
                found.extend(counters.map(str::to_owned));
            }
        }
    }
    found
}
