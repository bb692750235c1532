//! A node with an API token and an audit log.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use ureq::http::Request;

use crate::common::{Process, free_ports, magpie, run};

pub(super) const TOKEN: &str = "the-first-token-of-a-test";

pub(super) struct Node {
    /// MQTT; then HTTP and the cluster.
    pub(super) port: u16,
    /// `None` while it is stopped.
    pub(super) process: Option<Process>,
    command: Vec<String>,
    home: TempDir,
}

impl Node {
    /// A cluster of one that is ready.
    pub(super) fn alone() -> Self {
        let mut node = Self::new(free_ports(3));
        node.start();
        node.wait_for("listening");
        node
    }

    pub(super) fn new(port: u16) -> Self {
        let mut node = Self {
            port,
            process: None,
            command: ["start", "--allow-anonymous", "--partitions=2"]
                .map(str::to_owned)
                .to_vec(),
            home: tempfile::tempdir().unwrap(),
        };
        for (flag, port) in ["mqtt", "http", "cluster"].into_iter().zip(port..) {
            node.flag(&format!("{flag}-listen"), &format!("127.0.0.1:{port}"));
        }
        node.file_flag("data-dir", "data");
        node.file_flag("audit-log", "audit");
        node.file_flag("api-token-file", "token");
        node.write("token", TOKEN);
        node
    }

    /// Sets a flag, replacing its previous value.
    pub(super) fn flag(&mut self, flag: &str, value: &str) {
        let prefix = format!("--{flag}=");
        self.command.retain(|it| !it.starts_with(&prefix));
        self.command.push(prefix + value);
    }

    pub(super) fn file_flag(&mut self, flag: &str, name: &str) {
        self.flag(flag, self.path(name).to_str().unwrap());
    }

    pub(super) fn without_token(&mut self) {
        self.command
            .retain(|it| !it.starts_with("--api-token-file"));
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    pub(super) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), content).unwrap();
    }

    pub(super) fn start(&mut self) {
        let mut command = magpie(&[]);
        command.args(&self.command);
        self.process = Some(Process::start(command));
    }

    /// The exit code and the standard error of `check-config` with this node's flags.
    pub(super) fn check_config(&self) -> (i32, String) {
        let flags = self.command[1..].iter().map(String::as_str);
        let (code, _, error) = run(&["check-config"]
            .into_iter()
            .chain(flags)
            .collect::<Vec<_>>());
        (code, error)
    }

    pub(super) fn wait_for(&mut self, log: &str) -> String {
        self.process.as_mut().unwrap().wait_for(log)
    }

    /// Sends SIGHUP, and waits for a line of the log.
    pub(super) fn reload(&mut self, log: &str) -> String {
        let process = self.process.as_ref().unwrap();
        process.signal(rustix::process::Signal::HUP);
        self.wait_for(log)
    }

    /// `magpie ctl` with a token or key.
    pub(super) fn ctl(&self, credential: &str, line: &str) -> Command {
        let mut command = magpie(&["ctl", "--http", &format!("127.0.0.1:{}", self.port + 1)]);
        command
            .args(line.split(' '))
            .env("MAGPIE_API_TOKEN", credential);
        command
    }

    /// The output of a `ctl` command that must succeed.
    pub(super) fn prints(&self, line: &str) -> String {
        let output = self.ctl(TOKEN, line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Adds a key, and returns its secret.
    pub(super) fn add_key(&self, arguments: &str) -> String {
        let added = self.prints(&format!("--json api-key add {arguments}"));
        let added: Value = serde_json::from_str(&added).unwrap();
        added["key"].as_str().unwrap().to_owned()
    }

    /// An MQTT client of the command line.
    pub(super) fn client(&self, line: &str) -> Command {
        let mut command = magpie(&line.split(' ').collect::<Vec<_>>());
        command.args(["-p", &self.port.to_string()]);
        command
    }

    pub(super) fn call(&self, credential: &str, request: &str, body: &str) -> (u16, String) {
        call(self.port, credential, request, body)
    }

    /// The JSON of a response that must have this status.
    #[track_caller]
    pub(super) fn expect(&self, credential: &str, request: &str, body: &str, status: u16) -> Value {
        let (found, text) = self.call(credential, request, body);
        assert_eq!(found, status, "{request} {body}: {text}");
        serde_json::from_str(&text).unwrap_or_default()
    }

    /// Sends the head of a request, and waits for the head of a response with this status.
    pub(super) fn begin(
        &self,
        credential: &str,
        request: &str,
        headers: &str,
        status: u16,
    ) -> TcpStream {
        let (method, path) = request.split_once(' ').unwrap();
        let mut stream = TcpStream::connect(("127.0.0.1", self.port + 1)).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let head = format!(
            "{method} /api/v1{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAuthorization: Bearer {credential}\r\n{headers}\r\n"
        );
        stream.write_all(head.as_bytes()).unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            head.push(char::from(byte[0]));
        }
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
        stream
    }

    /// Waits for a line of the audit log that has all these parts, and returns the whole log.
    #[track_caller]
    pub(super) fn audited(&self, parts: &[&str]) -> String {
        let read = || std::fs::read_to_string(self.path("audit")).unwrap();
        let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
        until(|| read().lines().any(has_all));
        read()
    }
}

/// Sends `request`, such as `GET /status`, to the node whose first port is `port`. Returns the status and the body.
pub(super) fn call(port: u16, credential: &str, request: &str, body: &str) -> (u16, String) {
    let (method, path) = request.split_once(' ').unwrap();
    let request = Request::builder()
        .method(method)
        .uri(format!("http://127.0.0.1:{}/api/v1{path}", port + 1))
        .header("Authorization", format!("Bearer {credential}"))
        .header("Content-Type", "application/json");
    let config = ureq::Agent::config_builder().http_status_as_error(false);
    let agent = config.proxy(None).build().new_agent();
    let response = match method {
        "GET" | "DELETE" => agent.run(request.body(()).unwrap()),
        _ => agent.run(request.body(body).unwrap()),
    };
    let mut response = response.unwrap();
    let body = response.body_mut().read_to_vec().unwrap();
    let text = String::from_utf8_lossy(&body).into_owned();
    (response.status().as_u16(), text)
}

/// Reads until the node closes the connection.
pub(super) fn rest_of(mut stream: TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

#[track_caller]
pub(super) fn until(mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !holds() {
        assert!(Instant::now() < deadline, "it did not happen in time");
        std::thread::sleep(Duration::from_millis(50));
    }
}
