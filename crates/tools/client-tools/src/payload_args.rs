//! The payload options of `pub` and `rr`, named as in `mosquitto_pub`.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use anyhow::Context;
use bytes::Bytes;
use clap::Args;
use magpie_config::read_bounded;
use tokio::task::spawn_blocking;

/// No MQTT packet is larger.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 256 << 20;

/// The source of the payload; the options exclude each other.
#[derive(Args, Debug)]
pub(crate) struct PayloadArgs {
    /// Send this text as the payload
    #[arg(short = 'm', long, group = "payload", allow_hyphen_values = true)]
    message: Option<OsString>,
    /// Send the content of a file as one message
    #[arg(short = 'f', long, group = "payload")]
    file: Option<PathBuf>,
    /// Send all of standard input as one message
    #[arg(short = 's', long, group = "payload")]
    stdin_file: bool,
    /// Send an empty message
    #[arg(short = 'n', long, group = "payload")]
    null_message: bool,
}

impl PayloadArgs {
    /// Reads the payload; empty if no source is given.
    ///
    /// # Errors
    /// When the file or standard input cannot be read.
    pub(crate) async fn read(&self) -> anyhow::Result<Bytes> {
        let mut payload = Vec::new();
        if self.stdin_file {
            payload = spawn_blocking(|| read_bounded(std::io::stdin(), PAYLOAD_BYTES_MAX))
                .await?
                .context("cannot read standard input")?;
        } else if let Some(file) = &self.file {
            let path = file.clone();
            payload = spawn_blocking(|| read_bounded(File::open(path)?, PAYLOAD_BYTES_MAX))
                .await?
                .with_context(|| format!("cannot read {}", file.display()))?;
        } else if let Some(message) = &self.message {
            payload = message.clone().into_vec();
        }
        Ok(payload.into())
    }
}
