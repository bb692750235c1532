//! The binary as a child process, with addresses of its own.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

pub(crate) use crate::ports::free_ports;
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Clusters that run at once. With more, an ordinary machine is too busy for their nodes to believe in each other.
pub(crate) static ROOM_FOR_CLUSTERS: Semaphore = Semaphore::const_new(2);

/// For tests that do not await.
pub(crate) fn room_for_a_cluster() -> SemaphorePermit<'static> {
    loop {
        if let Ok(permit) = ROOM_FOR_CLUSTERS.try_acquire() {
            return permit;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The binary, without what the environment of the tests says about it.
pub(crate) fn magpie(arguments: &[&str]) -> Command {
    without_settings(env!("CARGO_BIN_EXE_magpie"), arguments)
}

/// A line as somebody types it in a terminal; signals reach the program itself.
pub(crate) fn typed(line: &str) -> Command {
    without_settings("sh", &["-c", &format!("exec {}", line.trim())])
}

/// Runs `line` in `sh`, so that it may hold several commands.
pub(crate) fn shell(line: &str) -> Command {
    without_settings("sh", &["-c", line])
}

fn without_settings(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("MAGPIE_") {
            command.env_remove(name);
        }
    }
    command
}

/// Runs to the end; gives exit code, standard output, standard error.
pub(crate) fn run(arguments: &[&str]) -> (i32, String, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = magpie(arguments).output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (status.code().unwrap(), text(stdout), text(stderr))
}

/// A process whose output is collected; killed at the end of the test.
pub(crate) struct Process {
    child: Child,
    lines: mpsc::Receiver<String>,
    pub(crate) seen: String,
}

impl Process {
    pub(crate) fn start(mut command: Command) -> Self {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, lines) = mpsc::sync_channel(10_000);
        let pipes: [Box<dyn Read + Send>; 2] = [
            Box::new(child.stdout.take().unwrap()),
            Box::new(child.stderr.take().unwrap()),
        ];
        for pipe in pipes {
            let sender = sender.clone();
            std::thread::spawn(move || {
                for line in BufReader::new(pipe).lines().map_while(Result::ok) {
                    let _ = sender.send(line);
                }
            });
        }
        Self {
            child,
            lines,
            seen: String::new(),
        }
    }

    /// Waits for a line that contains `text`.
    pub(crate) fn wait_for(&mut self, text: &str) -> String {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(line) = self.lines.recv_timeout(left) else {
                panic!("\"{text}\" did not come:\n{}", self.seen);
            };
            self.seen += &line;
            self.seen += "\n";
            if line.contains(text) {
                return line;
            }
        }
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(self.child.id(), signal);
    }

    /// From now on, it cannot write beyond so many bytes of any file.
    pub(crate) fn limit_files(&self, bytes: u64) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap());
        let limit = Rlimit {
            current: Some(bytes),
            maximum: Some(bytes),
        };
        prlimit(pid, Resource::Fsize, limit).unwrap();
    }

    /// Waits for the end, gives the exit code; `None` for a signal.
    pub(crate) fn end(&mut self) -> Option<i32> {
        let deadline = Instant::now() + Duration::from_secs(30);
        while Instant::now() < deadline {
            if let Some(status) = self.child.try_wait().unwrap() {
                while let Ok(line) = self.lines.recv_timeout(Duration::from_millis(300)) {
                    self.seen += &line;
                    self.seen += "\n";
                }
                return status.code();
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("it does not end:\n{}", self.seen);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(crate) fn kill(pid: u32, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// Processes whose command line contains `text`.
pub(crate) fn processes_with(text: &str) -> Vec<u32> {
    let pids = std::fs::read_dir("/proc")
        .unwrap()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter(|pid: &u32| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line)
            .replace('\0', " ")
            .contains(text)
    })
    .collect()
}

/// Waits until no process has `text` in its command line.
pub(crate) fn wait_until_gone(text: &str) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !processes_with(text).is_empty() {
        assert!(
            Instant::now() < deadline,
            "still there: {:?}",
            processes_with(text)
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}
