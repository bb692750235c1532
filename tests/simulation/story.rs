//! The story of a run: what clients and the operator did and saw, and the nodes' logs, in the order of time.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display, Write as _};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::sync::Mutex;

use tracing_subscriber::EnvFilter;

use crate::machine::name_of;
use crate::os::{self, lock, threads};

static STORY: Mutex<String> = Mutex::new(String::new());
static DIGEST: Mutex<u64> = Mutex::new(0);
static COUNTS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

/// Adds a line that is part of the run's trace.
pub(crate) fn tell(who: impl Display, what: impl Display) {
    let line = line(who, what);
    let mut hasher = DefaultHasher::new();
    let mut digest = lock(&DIGEST);
    (*digest, &line).hash(&mut hasher);
    *digest = hasher.finish();
    lock(&STORY).push_str(&line);
}

fn line(who: impl Display, what: impl Display) -> String {
    let (mut line, who) = (String::new(), who.to_string());
    let _ = writeln!(line, "{:8.3} {who:9} {what}", os::true_time().as_secs_f64());
    line
}

/// Counts a fault, a feature or a rare case, to show that runs reach it.
pub(crate) fn count(what: impl Display) {
    *lock(&COUNTS).entry(what.to_string()).or_default() += 1;
}

/// The name of an enum's variant.
pub(crate) fn kind(value: &impl Debug) -> String {
    let text = format!("{value:?}");
    text.chars().take_while(char::is_ascii_alphabetic).collect()
}

pub(crate) fn counts() -> BTreeMap<String, u64> {
    lock(&COUNTS).clone()
}

pub(crate) fn text() -> String {
    lock(&STORY).clone()
}

/// The memory that the story takes.
pub(crate) fn heap_bytes() -> u64 {
    lock(&STORY).capacity() as u64
}

/// Equal for two runs only if all clients saw the same at the same times, and all threads ran in the same order.
pub(crate) fn digest() -> u64 {
    *lock(&DIGEST) ^ threads::trace()
}

/// Sends the nodes' logs to the story, and counts them by message. They are not part of the trace.
pub(crate) fn collect_logs(filter: &str) {
    struct Log;
    impl io::Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let who = threads::process().map_or_else(String::new, |it| name_of(it.machine));
            let text = String::from_utf8_lossy(bytes);
            // The message without its fields.
            let words = text.split_whitespace().take_while(|it| !it.contains('='));
            let words: Vec<_> = words
                .filter(|it| !it.contains(char::is_numeric))
                .take(12)
                .collect();
            count(format_args!("log: {}", words.join(" ")));
            let line = line(who, text.trim());
            lock(&STORY).push_str(&line);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(filter))
        .with_writer(|| Log)
        .with_ansi(false)
        .with_target(false)
        .without_time()
        .init();
}
