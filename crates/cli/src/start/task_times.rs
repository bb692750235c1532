//! Sums the CPU time of each task, and logs every second the busiest one from each place that spawns tasks. However many cores a node has, a task uses only one.
//!
//! Only tokio's unstable hooks also see the tasks of libraries, such as those of Raft. So this needs a build with
//! `--cfg tokio_unstable`, and the log filter `task_times=debug`.

use std::cell::Cell;
use std::collections::HashMap;
use std::panic::Location;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Builder;
use tokio::task::Id;
use tracing::Level;

const LOG: &str = "task_times";
const LOGGED_EVERY: Duration = Duration::from_secs(1);

/// The CPU time of each task since the last log, by the task and the place that has spawned it.
static TIMES: LazyLock<Mutex<HashMap<(Id, &Location<'_>), Duration>>> =
    LazyLock::new(Mutex::default);

thread_local! {
    static POLL_BEGAN: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

pub(super) fn install(runtime: &mut Builder) {
    if !tracing::enabled!(target: LOG, Level::DEBUG) {
        return;
    }
    runtime.on_before_task_poll(|_| POLL_BEGAN.set(thread_time()));
    runtime.on_after_task_poll(|task| {
        let time = thread_time().saturating_sub(POLL_BEGAN.get());
        let key = (task.id(), task.spawned_at());
        *TIMES.lock().entry(key).or_default() += time;
    });
    std::thread::spawn(log_busiest);
}

fn log_busiest() {
    loop {
        let start = Instant::now();
        std::thread::sleep(LOGGED_EVERY);
        let times = std::mem::take(&mut *TIMES.lock());
        let (elapsed, mut busiest) = (start.elapsed(), HashMap::new());
        for ((_, place), time) in times {
            let longest: &mut Duration = busiest.entry(place).or_default();
            *longest = time.max(*longest);
        }
        for (place, time) in busiest {
            let cores = time.div_duration_f64(elapsed);
            tracing::debug!(target: LOG, %place, cores, "busy task");
        }
    }
}

fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
