//! A child process whose output is collected.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use crate::{until, within};

/// The process is killed with this value. A failing test prints the end of its output.
pub struct Process {
    child: Child,
    description: String,
    lines: Arc<Mutex<Vec<String>>>,
    /// The number of lines that `wait_for` has passed.
    passed: usize,
    readers: [JoinHandle<()>; 2],
}

impl Process {
    /// Starts a command with an empty standard input.
    pub fn start(command: Command) -> Self {
        Self::with_input(command, Stdio::null())
    }

    /// Starts a command that reads from `input`.
    pub fn with_input(mut command: Command, input: impl Into<Stdio>) -> Self {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let [(out, first), (error, second)] = [(); 2].map(|()| {
            let ((pipe, writer), lines) = (std::io::pipe().unwrap(), Arc::clone(&lines));
            let read = BufReader::new(pipe).lines().map_while(Result::ok);
            let collect = move || read.for_each(|line| lines.lock().push(line + "\n"));
            (writer, std::thread::spawn(collect))
        });
        command.stdin(input).stdout(out).stderr(error);
        Self {
            child: command.spawn().unwrap(),
            description: format!("{command:?}"),
            lines,
            passed: 0,
            readers: [first, second],
        }
    }

    /// The lines of both outputs so far.
    pub fn log(&self) -> String {
        self.lines.lock().concat()
    }

    /// Waits for a line that contains `text`, after the line that the previous call returned.
    #[track_caller]
    pub fn wait_for(&mut self, text: &str) -> String {
        until(text, || {
            let (is_closed, lines) = (self.is_closed(), self.lines.lock());
            let found = lines[self.passed..].iter().position(|it| it.contains(text));
            assert!(found.is_some() || !is_closed, "ended without {text:?}");
            self.passed = found.map_or(lines.len(), |at| self.passed + at + 1);
            found.is_some()
        });
        self.lines.lock()[self.passed - 1].trim_end().to_owned()
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal, without waiting for its effect.
    pub fn signal(&self, signal: Signal) {
        kill(self.id(), signal);
    }

    /// Waits for the exit, and returns its code; `None` after a fatal signal.
    #[track_caller]
    pub fn end(&mut self) -> Option<i32> {
        let has_exited = || self.child.try_wait().unwrap().is_some();
        within(Duration::from_secs(30), "the process exits", has_exited);
        // Its own children may keep the pipes open.
        let exited = Instant::now();
        until("the output is read", || {
            self.is_closed() || exited.elapsed() > Duration::from_secs(2)
        });
        self.child.wait().unwrap().code()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.readers.iter().all(JoinHandle::is_finished)
    }

    pub(crate) fn report_failure(&self) {
        if std::thread::panicking() {
            let lines = self.lines.lock();
            let last = lines[lines.len().saturating_sub(30)..].concat();
            eprintln!("--- {}\n{last}", self.description);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        self.report_failure();
    }
}

/// Sends a signal to a process.
pub fn kill(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
}
