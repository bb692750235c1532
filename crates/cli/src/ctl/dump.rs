//! `magpie ctl dump`: writes chats to standard output, in the format of `magpie import`.

use std::io::{self, BufWriter, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use magpie_admin::api::dump::{DUMP_LINES_MAX, DumpRequest};
use magpie_admin_client::NodeHttp;
use magpie_task::Backoff;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::progress_bar::ProgressBar;

/// How long a page is retried. This outlasts a failover, and the restart of a node.
const RETRY_FOR: Duration = Duration::from_secs(120);

#[derive(Args, Debug)]
pub(super) struct DumpArgs {
    /// Only this user's memberships, and the messages that the user has sent to any topic
    #[arg(long, value_name = "NAME", conflicts_with = "topic")]
    user: Option<String>,
    /// Only this topic's members and messages
    #[arg(long)]
    topic: Option<String>,
}

/// The lines stay unparsed, so the fields of a newer node are kept.
#[derive(Deserialize)]
struct Page {
    lines: Vec<Box<RawValue>>,
    next: Option<String>,
    gap: bool,
    complete_from_ms: u64,
    percent: u64,
}

impl DumpArgs {
    pub(super) fn run(self, node: &NodeHttp) -> anyhow::Result<()> {
        let mut request = DumpRequest {
            all: self.user.is_none() && self.topic.is_none(),
            user: self.user,
            topic: self.topic,
            limit: Some(DUMP_LINES_MAX),
            after: None,
        };
        let mut bar = ProgressBar::new();
        let mut lines = 0;
        let mut has_gap = false;
        let mut complete_from_ms = 0;
        loop {
            let page = fetch(node, &request, &mut bar)?;
            if io::stdout().is_terminal() {
                bar.clear();
            }
            write(&page.lines).context("the dump is incomplete: it cannot be written")?;
            lines += page.lines.len();
            has_gap |= page.gap;
            complete_from_ms = complete_from_ms.max(page.complete_from_ms);
            bar.draw_with("dumping", page.percent, 100, format_args!("{lines} lines"));
            request.after = page.next;
            if request.after.is_none() {
                break;
            }
        }
        bar.clear();
        if complete_from_ms == 0 {
            eprintln!("dumped {lines} lines, without messages: no history rule covers them");
        } else {
            let time = super::sessions::last_seen(Some(complete_from_ms));
            eprintln!("dumped {lines} lines; history is complete from {time}");
        }
        if has_gap {
            println!(r#"{{"type":"gap","complete_from_ms":{complete_from_ms}}}"#);
            eprintln!(
                "magpie: warning: history has a gap: a restore or a damaged file may have lost \
                 messages before that time"
            );
        }
        Ok(())
    }
}

/// Retries every page but the first, whose failure may mean a wrong address and wastes no work.
fn fetch(node: &NodeHttp, request: &DumpRequest, bar: &mut ProgressBar) -> anyhow::Result<Page> {
    let mut failing_since = None;
    loop {
        let (error, is_temporary) = match node.dump(request).read_large() {
            Ok(page) => return Ok(page),
            Err((error, _)) if request.after.is_none() => return Err(error),
            Err(failure) => failure,
        };
        if !is_temporary || failing_since.is_some_and(|it: Instant| it.elapsed() >= RETRY_FOR) {
            return Err(error.context("the dump is incomplete"));
        }
        if failing_since.is_none() {
            failing_since = Some(Instant::now());
            bar.clear();
            eprintln!("magpie: retrying for {} s: {error:#}", RETRY_FOR.as_secs());
        }
        std::thread::sleep(Backoff::Slow.first());
    }
}

fn write(lines: &[Box<RawValue>]) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    for line in lines {
        writeln!(out, "{}", magpie_audit::escape_lines(line.get()))?;
    }
    out.flush()
}
