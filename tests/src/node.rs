//! One node as a process: its settings, its life cycle, and its clients.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use magpie_client::{Client, Options};
use magpie_codec::ProtocolVersion;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::{Http, Process, free_ports, magpie, output, scratch_dir, shell, streams, until};

/// Keys and values for [`Node::set`].
pub type Settings<'a> = &'a [(&'a str, &'a str)];

/// A node with its own ports and two partitions, running or not. Its process is killed with this value.
///
/// The node and its commands run in its home directory, so settings and arguments name files by relative paths.
pub struct Node {
    /// The MQTT port. The HTTP port and the cluster port follow it.
    pub port: u16,
    /// A client of its HTTP port.
    pub http: Http,
    settings: BTreeMap<String, String>,
    token: Option<String>,
    pub(crate) process: Option<Process>,
    home: PathBuf,
    _scratch: Option<TempDir>,
}

impl Node {
    /// A ready cluster of one, which accepts anonymous clients even when it has users.
    pub fn anonymous() -> Self {
        Self::new(&[("allow_anonymous", "true")]).started()
    }

    /// A stopped node in a new home directory.
    pub fn new(settings: Settings<'_>) -> Self {
        let scratch = scratch_dir();
        let mut node = Self::at(scratch.path(), "data", settings);
        node._scratch = Some(scratch);
        node
    }

    /// A stopped node whose home directory belongs to the test.
    pub fn at(home: &Path, data_dir: &str, settings: Settings<'_>) -> Self {
        let port = free_ports(3);
        let mut node = Self {
            port,
            http: Http::at(port + 1),
            settings: BTreeMap::new(),
            token: None,
            process: None,
            home: home.to_owned(),
            _scratch: None,
        };
        for (name, port) in ["mqtt", "http", "cluster"].into_iter().zip(port..) {
            node.set(&format!("{name}_listen"), format!("127.0.0.1:{port}"));
        }
        for (key, value) in [&[("data_dir", data_dir), ("partitions", "2")], settings].concat() {
            node.set(key, value);
        }
        node
    }

    /// Sets a key of the configuration for the next start. Secrets and keys of sections (`cluster.heartbeat`) become variables; others become flags.
    pub fn set(&mut self, key: &str, value: impl Display) {
        self.settings.insert(key.to_owned(), value.to_string());
    }

    /// Returns a key to its default, and returns the value that it had.
    pub fn unset(&mut self, key: &str) -> String {
        self.settings.remove(key).expect(key)
    }

    /// Sets a listener such as `ws_listen` to a free port, and returns the port.
    pub fn listen(&mut self, key: &str) -> u16 {
        let port = free_ports(1);
        self.set(key, format!("127.0.0.1:{port}"));
        port
    }

    /// Makes `http` and the node's commands present this API token.
    pub fn use_token(&mut self, token: &str) {
        (self.http, self.token) = (self.http.with(token), Some(token.to_owned()));
    }

    /// The address at which other nodes reach this one.
    pub fn seed(&self) -> &str {
        &self.settings["cluster_listen"]
    }

    /// A path in the home directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.home.join(name)
    }

    /// The path of the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.path(&self.settings["data_dir"])
    }

    /// Writes a file in the home directory.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), content).unwrap();
    }

    /// The command `start` or `check-config` with the node's settings.
    pub fn configured(&self, name: &str) -> Command {
        let mut command = magpie(&[name]);
        command.current_dir(&self.home);
        for (key, value) in &self.settings {
            if key.contains('.') || key == "cluster_secret" || key == "api_token" {
                let name = key.replace('.', "__").to_uppercase();
                command.env(format!("MAGPIE_{name}"), value);
            } else {
                command.arg(format!("--{}={value}", key.replace('_', "-")));
            }
        }
        command
    }

    /// Starts the process without waiting. It also exits if the test's process is killed.
    pub fn spawn(&mut self) -> &mut Process {
        let mut command = self.configured("start");
        command.arg("--stop-with-stdin");
        let process = Process::with_input(command, Stdio::piped());
        self.process.insert(process)
    }

    /// Starts the process, and waits until the node is ready.
    pub fn start(&mut self) {
        self.spawn().wait_for("listening");
        self.wait_ready();
    }

    /// Returns the node after [`start`](Self::start).
    pub fn started(mut self) -> Self {
        self.start();
        self
    }

    /// Waits until the readiness check passes.
    pub fn wait_ready(&self) {
        until("the node is ready", || {
            assert!(!self.process().is_closed(), "the node has exited");
            self.http.is_ready()
        });
    }

    /// The process of the latest start, unless it was killed.
    pub fn process(&self) -> &Process {
        self.process.as_ref().expect("the node was started")
    }

    /// Waits for the next line of the log that contains `text`.
    #[track_caller]
    pub fn wait_for(&mut self, text: &str) -> String {
        self.process.as_mut().unwrap().wait_for(text)
    }

    /// Sends SIGHUP, and waits for a line of the log.
    #[track_caller]
    pub fn reload(&mut self, text: &str) -> String {
        self.process().signal(Signal::HUP);
        self.wait_for(text)
    }

    /// Sends SIGTERM, and expects exit code 0.
    pub fn stop(&mut self) {
        self.process().signal(Signal::TERM);
        assert_eq!(self.process.as_mut().unwrap().end(), Some(0));
    }

    /// Sends SIGKILL, and waits for the exit.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Kills the node, and deletes its data directory.
    pub fn wipe(&mut self) {
        self.kill();
        std::fs::remove_dir_all(self.data_dir()).unwrap();
    }

    /// Sends SIGSTOP: the node is unresponsive, and its connections stay open.
    pub fn freeze(&self) {
        self.process().signal(Signal::STOP);
    }

    /// Resumes a frozen node.
    pub fn thaw(&self) {
        self.process().signal(Signal::CONT);
    }

    /// A client command such as `ctl status` or `pub -t a -n`, split at spaces and directed at this node.
    pub fn command(&self, line: &str) -> Command {
        let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
        let line = match name {
            "ctl" | "health" => format!("{name} --http {} {rest}", self.http.address),
            "bench" => format!("{line} --hosts 127.0.0.1:{}", self.port),
            _ => format!("{name} -p {} {rest}", self.port),
        };
        let mut command = magpie(&line.split_terminator(' ').collect::<Vec<_>>());
        let token = self.token.iter().map(|it| ("MAGPIE_API_TOKEN", it));
        command.current_dir(&self.home).envs(token);
        command
    }

    /// Starts a [`command`](Self::command) without waiting.
    pub fn background(&self, line: &str) -> Process {
        Process::start(self.command(line))
    }

    /// Runs a [`command`](Self::command), and returns its [`streams`].
    pub fn run(&self, line: &str) -> (i32, String, String) {
        streams(&mut self.command(line))
    }

    /// The standard output of a [`command`](Self::command) that must succeed.
    #[track_caller]
    pub fn prints(&self, line: &str) -> String {
        let (code, out, error) = self.run(line);
        assert_eq!(code, 0, "{line}: {out}{error}");
        out
    }

    /// Runs a [`shell`] line in which `magpie ctl` reaches this node, and returns its [`output`].
    pub fn sh(&self, line: &str) -> (i32, String) {
        let address = [("MAGPIE_HTTP_LISTEN", &self.http.address)];
        output(shell(line).current_dir(&self.home).envs(address))
    }

    /// The result of a `ctl --json` command that must succeed.
    #[track_caller]
    pub fn ctl(&self, line: &str) -> Value {
        self.try_ctl(line, "").expect(line)
    }

    /// Whether `ctl alarms` lists an alarm of this kind.
    pub fn has_alarm(&self, kind: &str) -> bool {
        let listed = self.ctl("alarms");
        let alarms = listed["alarms"].as_array().expect("a list of alarms");
        alarms.iter().any(|alarm| alarm["kind"] == kind)
    }

    /// Runs `ctl --json` with a short standard input. Returns its result, or its standard error if it fails.
    pub fn try_ctl(&self, line: &str, input: &str) -> Result<Value, String> {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(input.as_bytes()).unwrap();
        drop(writer);
        match streams(self.command(&format!("ctl --json {line}")).stdin(reader)) {
            (0, out, _) => Ok(serde_json::from_str(&out).expect(&out)),
            (_, _, error) => Err(error),
        }
    }

    /// Runs `ctl user add` with a name and any flags.
    pub fn add_user(&self, arguments: &str, password: &str) {
        let added = self.try_ctl(&format!("user add {arguments}"), &format!("{password}\n"));
        added.expect(arguments);
    }

    /// The options of an anonymous MQTT client of this node.
    pub fn options(&self, version: ProtocolVersion) -> Options {
        let mut options = Options::new("127.0.0.1", self.port);
        options.version = version;
        options
    }

    /// Connects an anonymous MQTT client.
    pub async fn client(&self, version: ProtocolVersion) -> Client {
        Client::connect(self.options(version)).await.unwrap()
    }
}
