//! The processes: started on ports of their own, killed, started again, and gone with the test.

use std::fs::{self, File};
use std::io::Write as _;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use magpie_client::{Client, Options};
use magpie_codec::ProtocolVersion;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, SemaphorePermit};
use tokio::time::{sleep, timeout};

use crate::common::{ROOM_FOR_CLUSTERS, magpie};
pub(super) use crate::ports::free_ports;

/// Generous, since the machine may be busy with other tests.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// How long nothing may happen where something must.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);

/// For tests in which no node fails: an idle cluster of debug builds takes half a processor, most of it for heartbeats of its partitions.
const CALM: &[(&str, &str)] = &[
    ("MAGPIE_CLUSTER__HEARTBEAT", "1s"),
    ("MAGPIE_PARTITIONS", "4"),
];

/// Three nodes that know each other.
pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    _permit: SemaphorePermit<'static>,
    _home: TempDir,
}

/// One node, running or not. Its process is killed with this value.
pub(super) struct Node {
    name: String,
    mqtt: u16,
    pub(super) http: u16,
    arguments: Vec<String>,
    settings: &'static [(&'static str, &'static str)],
    /// Whoever asks its API must know it.
    token: Option<String>,
    log: PathBuf,
    process: Option<Child>,
}

impl Cluster {
    /// Starts three nodes and waits until all are ready.
    pub(super) async fn start() -> Self {
        Self::start_with(CALM).await
    }

    /// The same for tests that leave each other alone: each has topics and client ids of its own. The cluster ends with the last of them.
    pub(super) async fn shared() -> SharedCluster {
        static SHARED: Mutex<Weak<Cluster>> = Mutex::const_new(Weak::new());
        let mut shared = SHARED.lock().await;
        if let Some(cluster) = shared.upgrade() {
            return SharedCluster(cluster);
        }
        let cluster = Arc::new(Self::start().await);
        *shared = Arc::downgrade(&cluster);
        SharedCluster(cluster)
    }

    /// A cluster as if each node were on a machine where only itself reaches its API: each has a token of its own.
    pub(super) async fn start_apart() -> Self {
        let cluster = Self::new(CALM).await;
        cluster
            .begin(|node| node.token = Some(format!("of {}", node.name)))
            .await
    }

    /// A cluster in which each node has its own files for two cluster secrets; see [`Node::set_secrets`].
    pub(super) async fn start_with_secret(secret: &str) -> Self {
        let prepare = |node: &mut Node| {
            let [first, second] = node.write_secrets([secret, ""]);
            *node.arguments.last_mut().unwrap() = first;
            let flag = String::from("--second-cluster-secret-file");
            node.arguments.extend([flag, second]);
        };
        Self::new(CALM).await.begin(prepare).await
    }

    /// Three nodes that do not run, and whose data directories are of three clusters of one.
    pub(super) async fn stopped_after_running_alone() -> Self {
        let mut cluster = Self::new(CALM).await;
        for node in &mut cluster.nodes {
            let with_seeds = node.arguments.clone();
            let at = with_seeds.iter().position(|it| it == "--seeds").unwrap();
            node.arguments.drain(at..at + 2);
            node.start();
            node.arguments = with_seeds;
        }
        cluster.wait_ready().await;
        cluster.nodes.iter_mut().for_each(Node::kill);
        cluster
    }

    /// The same with settings of the environment.
    pub(super) async fn start_with(settings: &'static [(&str, &str)]) -> Self {
        Self::new(settings).await.begin(|_| {}).await
    }

    async fn new(settings: &'static [(&str, &str)]) -> Self {
        let permit = ROOM_FOR_CLUSTERS.acquire().await.unwrap();
        let home = TempDir::new().unwrap();
        fs::write(home.path().join("secret"), "of a test").unwrap();
        let base = free_ports(9);
        let nodes = (0..3)
            .map(|number| Node::new(number, base, home.path(), settings))
            .collect();
        Self {
            nodes,
            _permit: permit,
            _home: home,
        }
    }

    async fn begin(mut self, prepare: impl Fn(&mut Node)) -> Self {
        for node in &mut self.nodes {
            prepare(node);
            node.start();
        }
        self.wait_ready().await;
        self
    }

    /// Until every node may accept clients.
    pub(super) async fn wait_ready(&mut self) {
        let deadline = Instant::now() + READY_WITHIN;
        for node in &mut self.nodes {
            while !node.is_ready().await {
                assert!(
                    Instant::now() < deadline,
                    "{} is not ready after {READY_WITHIN:?}",
                    node.name
                );
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

impl Cluster {
    fn print_logs(&self) {
        for node in &self.nodes {
            let log = fs::read_to_string(&node.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(30)..];
            eprintln!("--- the end of {}'s log\n{}", node.name, tail.join("\n"));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
    }
}

/// One test's part in a cluster.
pub(super) struct SharedCluster(Arc<Cluster>);

impl Deref for SharedCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl Drop for SharedCluster {
    fn drop(&mut self) {
        // The last one drops the cluster, too.
        if std::thread::panicking() && Arc::strong_count(&self.0) > 1 {
            self.print_logs();
        }
    }
}

impl Node {
    fn new(
        number: u16,
        base: u16,
        home: &Path,
        settings: &'static [(&'static str, &'static str)],
    ) -> Self {
        let name = format!("node{}", number + 1);
        let address = |port: u16| format!("127.0.0.1:{port}");
        let (mqtt, http, cluster) = (base + number, base + 3 + number, base + 6 + number);
        let seeds: Vec<String> = (6..9).map(|offset| address(base + offset)).collect();
        let path = |name: &str| home.join(name).display().to_string();
        let arguments = [
            ("--data-dir", path(&name)),
            ("--node-name", name.clone()),
            ("--mqtt-listen", address(mqtt)),
            ("--http-listen", address(http)),
            ("--cluster-listen", address(cluster)),
            ("--seeds", seeds.join(",")),
            ("--cluster-secret-file", path("secret")),
        ];
        Self {
            log: home.join(format!("{name}.log")),
            arguments: arguments
                .into_iter()
                .flat_map(|(flag, value)| [flag.to_owned(), value])
                .collect(),
            settings,
            token: None,
            name,
            mqtt,
            http,
            process: None,
        }
    }

    /// A cluster of one, with more flags; of three ports in a row from `base`.
    pub(super) fn alone(home: &Path, base: u16, flags: &[&str]) -> Self {
        let address = |offset: u16| format!("127.0.0.1:{}", base + offset);
        let arguments = [
            ("--data-dir", home.join("node").display().to_string()),
            ("--mqtt-listen", address(0)),
            ("--http-listen", address(1)),
            ("--cluster-listen", address(2)),
        ];
        Self {
            log: home.join("node.log"),
            arguments: arguments
                .into_iter()
                .flat_map(|(flag, value)| [flag.to_owned(), value])
                .chain(flags.iter().map(|flag| (*flag).to_owned()))
                .collect(),
            settings: &[],
            token: None,
            name: String::from("node"),
            mqtt: base,
            http: base + 1,
            process: None,
        }
    }

    /// Starts the process.
    pub(super) fn start(&mut self) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .unwrap();
        let process = magpie(&["start"])
            .args(&self.arguments)
            .envs(self.settings.iter().copied())
            .envs(self.token.iter().map(|token| ("MAGPIE_API_TOKEN", token)))
            // The node ends with the test, however the test ends.
            .arg("--stop-with-stdin")
            .stdin(Stdio::piped())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.process = Some(process);
    }

    /// Writes the first and the second cluster secret, and returns their paths.
    fn write_secrets(&self, secrets: [&str; 2]) -> [String; 2] {
        [0, 1].map(|at| {
            let path = self.home().join(format!("{}.secret{at}", self.name));
            fs::write(&path, secrets[at]).unwrap();
            path.display().to_string()
        })
    }

    /// Replaces the cluster secrets, and sends SIGHUP.
    pub(super) fn set_secrets(&self, secrets: [&str; 2]) {
        self.write_secrets(secrets);
        let process = self.process.as_ref().unwrap();
        kill_process(Pid::from_child(process), Signal::HUP).unwrap();
    }

    /// `kill -9`.
    pub(super) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// `kill -9`, and the data directory is deleted.
    pub(super) fn wipe(&mut self) {
        self.kill();
        fs::remove_dir_all(self.data_dir()).unwrap();
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.home().join(&self.name)
    }

    /// `kill -STOP`: its connections stay, and answer nothing.
    pub(super) fn freeze(&self) {
        let process = self.process.as_ref().unwrap();
        kill_process(Pid::from_child(process), Signal::STOP).unwrap();
    }

    /// Lets a frozen node continue.
    pub(super) fn thaw(&self) {
        let process = self.process.as_ref().unwrap();
        kill_process(Pid::from_child(process), Signal::CONT).unwrap();
    }

    /// Whether the HTTP port is open.
    pub(super) async fn is_listening(&self) -> bool {
        TcpStream::connect(("127.0.0.1", self.http)).await.is_ok()
    }

    /// Whether `/readyz` answers 200.
    pub(super) async fn is_ready(&mut self) -> bool {
        if let Some(process) = &mut self.process {
            assert_eq!(process.try_wait().unwrap(), None, "{} ended", self.name);
        }
        let asked = async {
            let mut stream = TcpStream::connect(("127.0.0.1", self.http)).await?;
            stream
                .write_all(b"GET /readyz HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")
                .await?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await?;
            std::io::Result::Ok(answer.starts_with("HTTP/1.1 200"))
        };
        matches!(timeout(Duration::from_secs(3), asked).await, Ok(Ok(true)))
    }

    /// `magpie ctl --json` at this node, with `input` as its standard input: whether it succeeded, and what it printed.
    pub(super) fn ctl(&self, arguments: &[&str], input: &str) -> (bool, String) {
        let mut process = magpie(&["ctl", "--json", "--http"])
            .arg(format!("127.0.0.1:{}", self.http))
            .args(arguments)
            .envs(self.token.iter().map(|token| ("MAGPIE_API_TOKEN", token)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // A command that reads nothing may have ended already.
        let _ = process.stdin.take().unwrap().write_all(input.as_bytes());
        let output = process.wait_with_output().unwrap();
        let text = match output.status.success() {
            true => output.stdout,
            false => output.stderr,
        };
        (output.status.success(), String::from_utf8(text).unwrap())
    }

    /// The answer to a request of the API or `/metrics`, head and body; `body` is JSON.
    pub(super) async fn http(&self, request: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", self.http)).await.unwrap();
        let text = format!(
            "{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    /// Where the node keeps its data, and tests its files.
    pub(super) fn home(&self) -> &Path {
        self.log.parent().unwrap()
    }

    /// What a client needs to connect here.
    pub(super) fn options(&self, version: ProtocolVersion) -> Options {
        let mut options = Options::new("127.0.0.1", self.mqtt);
        options.version = version;
        options
    }

    /// A client of this version.
    pub(super) async fn client(&self, version: ProtocolVersion) -> Client {
        Client::connect(self.options(version)).await.unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}
