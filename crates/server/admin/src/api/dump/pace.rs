//! Limits all dumps of a node to half of the time of one thread.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

/// A page that takes longer is waiting for another node or a disk, and must not delay other dumps.
const TURN_MAX: Duration = Duration::from_millis(500);
/// The longest wait for the pages of other dumps.
const TURN_WITHIN: Duration = Duration::from_secs(4);

/// Runs `read` in its turn, and makes the next page wait as long as that turn took. Returns `None`
/// if the turn does not come in time.
pub(super) async fn in_turn<T>(
    next_page: &Mutex<Instant>,
    read: impl Future<Output = T>,
) -> Option<T> {
    let mut next_page = timeout(TURN_WITHIN, next_page.lock()).await.ok()?;
    sleep_until(*next_page).await;
    let began = Instant::now();
    let mut read = pin!(read);
    let finished = timeout(TURN_MAX, &mut read).await;
    *next_page = Instant::now() + began.elapsed();
    drop(next_page);
    match finished {
        Ok(page) => Some(page),
        Err(_) => Some(read.await),
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn a_page_that_waits_for_a_slow_partition_blocks_no_other_dump() {
        let next_page = Mutex::new(Instant::now());
        let recovered = Notify::new();
        let pages = tokio::join!(in_turn(&next_page, recovered.notified()), async {
            let page = in_turn(&next_page, async { "other" }).await;
            recovered.notify_one();
            page
        });
        assert_eq!(pages, (Some(()), Some("other")));
    }
}
