//! Receives a backup on a thread of its own, so that a signal or a stalled node ends the wait.

use std::io::Read as _;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::{Buf as _, Bytes};
use magpie_admin_client::Call;
use magpie_terminal::Interrupt;

const CHUNK_BYTES: usize = 64 << 10;
/// Chunks received ahead of the verification.
const CHUNKS_AHEAD: usize = 16;
/// A working node sends something at least once a second.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How often a waiting read checks for a signal.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The HTTP client's timeout covers the whole response, whose duration has no natural limit.
const TOTAL_MAX: Duration = Duration::from_secs(7 * 86_400);

/// The body of a `POST` for a backup or a part.
pub(super) struct Download {
    chunks: Receiver<anyhow::Result<Bytes>>,
    chunk: Bytes,
    interrupt: Interrupt,
}

impl Download {
    /// Sends the request. If the node refuses it, the first read fails.
    pub(super) fn start(call: Call<()>, interrupt: Interrupt) -> Self {
        let (sender, chunks) = mpsc::sync_channel(CHUNKS_AHEAD);
        let call = call.within(TOTAL_MAX);
        std::thread::spawn(move || {
            if let Err(error) = receive(call, &sender) {
                // The receiver is gone if the command has already failed.
                let _ = sender.send(Err(error));
            }
        });
        Self {
            chunks,
            chunk: Bytes::new(),
            interrupt,
        }
    }

    /// As [`std::io::Read::read`].
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> anyhow::Result<usize> {
        let since = Instant::now();
        while self.chunk.is_empty() {
            if self.interrupt.is_asked() {
                bail!("the backup was interrupted");
            }
            match self.chunks.recv_timeout(CHECK_EVERY) {
                Ok(chunk) => self.chunk = chunk?,
                Err(RecvTimeoutError::Disconnected) => return Ok(0),
                Err(RecvTimeoutError::Timeout) if since.elapsed() < SILENCE_MAX => {}
                Err(RecvTimeoutError::Timeout) => {
                    let seconds = SILENCE_MAX.as_secs();
                    bail!(
                        "the node has sent nothing for {seconds} s; try again, or use another node"
                    );
                }
            }
        }
        let count = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

fn receive(call: Call<()>, chunks: &SyncSender<anyhow::Result<Bytes>>) -> anyhow::Result<()> {
    let mut body = call.stream().map_err(|(error, _)| error)?;
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let count = body.read(&mut buffer);
        let count = count.context("the backup is incomplete; try again, or use another node")?;
        if count == 0
            || chunks
                .send(Ok(Bytes::copy_from_slice(&buffer[..count])))
                .is_err()
        {
            return Ok(());
        }
    }
}
