//! What only a running cluster shows: the fields of `ctl --json` and of answers of the HTTP API, and metrics with their labels.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use magpie_metrics::Kind;
use magpie_tests::{Cluster, Node, PATIENCE, Process, until};
use serde_json::Value;

use super::lists::{check, released};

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
    let mut survey = Survey::start();
    survey.meet_clients();
    let awake = survey.keep_clients();
    let _receiver = survey.use_format_4();
    let mut answers = BTreeSet::new();
    for path in SHOWN {
        collect_fields(&survey.node(0).http.get(path), path, " ", &mut answers);
    }
    check("http_answers", &answers);
    check("metrics", &survey.metrics());
    survey.ctl("kick", &["sleeper"]);
    drop(awake);
    survey.tidy_up();
    check("ctl_json", &survey.told);
}

/// Three nodes, and the fields that `ctl --json` has told of them.
pub(super) struct Survey {
    pub(super) cluster: Cluster,
    told: BTreeSet<String>,
}

impl Survey {
    pub(super) fn start() -> Self {
        let settings = [
            "allow_anonymous",
            "trust_loopback",
            "cluster.chats",
            "cluster.delayed",
        ]
        .map(|key| (key, "true"));
        Self {
            cluster: Cluster::new(&settings).started(),
            told: BTreeSet::new(),
        }
    }

    pub(super) fn node(&self, number: usize) -> &Node {
        &self.cluster.nodes[number]
    }

    fn shows(&self, number: usize, path: &str, text: &str) {
        until(text, || {
            self.node(number).http.get(path).to_string().contains(text)
        });
    }

    /// Asks the first node, and notes the fields of the answer.
    fn ctl(&mut self, command: &str, arguments: &[&str]) -> Value {
        self.ctl_at(0, command, arguments)
    }

    fn ctl_at(&mut self, number: usize, command: &str, arguments: &[&str]) -> Value {
        let answer = self
            .node(number)
            .ctl(&format!("{command} {}", arguments.join(" ")));
        collect_fields(&answer, command, " ", &mut self.told);
        answer
    }

    /// Users, rules, bans, a session that sleeps while messages come, retained messages, and a client that is refused.
    pub(super) fn meet_clients(&mut self) {
        self.node(0).write("password", "correct horse");
        let password = ["ann", "--password-file", "password"];
        self.ctl("user add", &password);
        self.ctl("user passwd", &password);
        self.ctl("user superuser", &["ann", "true"]);
        self.ctl("user revoke-tokens", &["ann"]);
        self.ctl("user lift-revocation", &["ann"]);
        self.ctl("acl add", &["allow", "all", "#"]);
        self.ctl("acl add", &["deny", "subscribe", "secret/#"]);
        let ban = ["client:bad", "--reason", "spam", "--for", "1h"];
        self.ctl("ban add", &ban);
        let [one, two, three] = &self.cluster.nodes;
        one.prints("sub -V 5 -q 1 -i sleeper -c -x 600 -E -t chat/# -t $share/all/jobs");
        for topic in ["chat/a", "jobs"] {
            two.prints(&format!("pub -V 5 -q 1 -t {topic} -m x"));
        }
        for topic in ["kept/a", "kept/b"] {
            three.prints(&format!("pub -V 5 -q 1 -r -t {topic} -m x"));
        }
        assert_ne!(one.run("pub -V 5 -q 1 -i bad -t chat/a -n").0, 0);
        // The status has these fields only after the replicas' first comparison.
        self.shows(0, "/status", r#""equal""#);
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

    /// The sleeper wakes up, and a client goes from one node to another. They stay while these processes do.
    pub(super) fn keep_clients(&mut self) -> Vec<Process> {
        let mut awake = Vec::new();
        for (number, name) in [(0, "sleeper"), (1, "awake"), (2, "awake")] {
            let line = format!("sub -V 5 -q 1 -i {name} -c -x 600 -t chat/#");
            awake.push(self.node(number).background(&line));
            self.shows(number, "/clients", name);
        }
        self.shows(0, "/sessions/sleeper", r#""floor""#);
        self.ctl("clients", &["--all-nodes"]);
        // Of QoS 0: the direct way between nodes has metrics of its own.
        self.node(1).prints("pub -t chat/a -m x");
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
        self.ctl("membership add", &["ann", "chat/a", "--data", "d"]);
        self.ctl("membership private", &["ann", "chat/a", "p"]);
        self.ctl("api-key add", &["reader", "--scope", "read"]);
        self.node(1).prints("pub -V 5 -q 1 -t chat/a -m x");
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
        self.ctl("backup", &["magpie.backup"]);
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
        self.cluster.nodes[2].stop();
        self.shows(0, "/nodes", r#""down""#);
        self.ctl("remove", &["node3"]);
    }

    /// Each metric, alone and with each of its labels. Some come only after a while; a counter that counted nothing yet may not be exported, but it is
    /// declared.
    fn metrics(&self) -> BTreeSet<String> {
        let counters = magpie_metrics::all().filter(|it| it.kind == Kind::Counter);
        let mut found = BTreeSet::from_iter(counters.map(|it| it.name.to_owned()));
        let started = Instant::now();
        loop {
            for number in 0..3 {
                for line in self.node(number).http.metrics().lines() {
                    collect_metric(line, &mut found);
                }
            }
            let known = released("metrics");
            if started.elapsed() > PATIENCE || !known.is_empty() && known.is_subset(&found) {
                return found;
            }
            std::thread::sleep(Duration::from_millis(200));
        }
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
