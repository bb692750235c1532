//! `magpie pub`: publish messages from the command line, a file or standard input.

use std::collections::VecDeque;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use clap::{ArgAction, Args};
use magpie_client::{Client, Error, Pending};
use magpie_codec::{QoS, TopicName};
use magpie_terminal::Interrupt;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt as _, BufReader, stdin};

use super::connect_args::{ConnectArgs, DefaultVersion, parse_qos, parse_seconds};
use super::payload_args::{PAYLOAD_BYTES_MAX, PayloadArgs};
use super::properties::Properties;

/// The options of `magpie pub`, named as in `mosquitto_pub`.
#[derive(Args, Debug)]
#[command(disable_help_flag = true, args_override_self = true)]
#[group(id = "payload", required = true, multiple = false)]
pub struct PubArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Topic to publish to
    #[arg(
        short = 't',
        long,
        required_unless_present = "url",
        allow_hyphen_values = true
    )]
    topic: Option<String>,
    #[command(flatten)]
    payload: PayloadArgs,
    /// Send a message for each line of standard input
    #[arg(short = 'l', long, group = "payload")]
    stdin_line: bool,
    /// QoS of the messages
    #[arg(short = 'q', long, default_value = "0", value_parser = parse_qos)]
    qos: QoS,
    /// Retain the message
    #[arg(short = 'r', long)]
    retain: bool,
    /// Publish the same message this many times
    #[arg(
        long,
        default_value_t = 1,
        conflicts_with = "stdin_line",
        value_name = "COUNT"
    )]
    repeat: u64,
    /// Seconds between repeated messages
    #[arg(long, default_value = "0", value_name = "SECONDS", value_parser = parse_seconds)]
    repeat_delay: Duration,
    /// Maximum number of QoS 1 and 2 messages in flight
    #[arg(short = 'M', long, default_value_t = 20, value_name = "COUNT")]
    max_inflight: u16,
    /// Print this help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
}

impl PubArgs {
    /// Runs the command, and returns the exit code that `mosquitto_pub` would.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        super::run_with_stdin(self.publish_all())
    }

    async fn publish_all(&self) -> anyhow::Result<ExitCode> {
        let interrupt = Interrupt::listen(None)?;
        let properties = Properties::parse(&self.connect.properties)?;
        let has_topic = self.topic.is_some();
        let mut connector = self.connect.connector(
            "magpie-pub",
            &properties,
            DefaultVersion::V5WithFallback,
            has_topic,
        )?;
        let topic = self.connect.topic(self.topic.as_deref())?;
        let connected = tokio::select! {
            payload = self.payload.read() => {
                let payload = payload?;
                tokio::select! {
                    client = connector.connect() => client.map(|client| (client, payload)),
                    () = interrupt.wait() => return Ok(interrupt.exit_code()),
                }
            }
            () = interrupt.wait() => return Ok(interrupt.exit_code()),
        };
        let (client, payload) = match connected {
            Ok(connected) => connected,
            Err(error) => return Ok(self.connect.fail("pub", &error, &connector)),
        };
        self.connect.debug("pub", || {
            let session_present = client.connack().session_present;
            let version = connector.options.version;
            format!("connected with {version:?}, session present: {session_present}")
        });
        // Ctrl-C is a normal way to end -l, and is a success if all lines were acknowledged.
        let last_wait = if self.stdin_line {
            LAST_ACKS_WAIT
        } else {
            Duration::ZERO
        };
        let published = tokio::select! {
            published = self.publish(&client, &topic, payload, &properties, &interrupt) => published,
            () = interrupt.wait_and(last_wait) => Err(Failure::Interrupted),
        };
        let mut disconnect = properties.disconnect.clone();
        if interrupt.is_asked() {
            disconnect = connector.on_interrupt(disconnect);
        }
        let published = match published {
            Ok(refused) => client
                .disconnect_with(disconnect)
                .await
                .map(|()| Some(refused)),
            Err(Failure::Interrupted) => client.disconnect_with(disconnect).await.map(|()| None),
            Err(Failure::Client(error)) => Err(error),
            Err(Failure::Input(error)) => return Err(error).context("cannot read standard input"),
        };
        Ok(match published {
            Ok(None) => interrupt.exit_code(),
            // A script must not mistake SIGTERM for the end of the input.
            Ok(Some(0)) if interrupt.is_termination() => interrupt.exit_code(),
            Ok(Some(0)) => ExitCode::SUCCESS,
            Ok(Some(_)) => ExitCode::FAILURE,
            Err(error) => self.connect.fail("pub", &error, &connector),
        })
    }

    /// Publishes all messages, and returns how many the server refused.
    async fn publish(
        &self,
        client: &Client,
        topic: &TopicName,
        payload: Bytes,
        properties: &Properties,
        interrupt: &Interrupt,
    ) -> Result<u64, Failure> {
        let mut inflight = Inflight {
            inflight_max: self.max_inflight.into(),
            pending: VecDeque::new(),
            refused: 0,
            connect: &self.connect,
        };
        let mut repeats = 0..self.repeat;
        let mut lines = BufReader::new(stdin());
        loop {
            let payload = if self.stdin_line {
                match inflight.during(next_line(&mut lines, interrupt)).await?? {
                    Some(line) => line,
                    None => break,
                }
            } else if repeats.next().is_some() {
                payload.clone()
            } else {
                break;
            };
            self.connect.debug("pub", || {
                let (bytes, qos) = (payload.len(), u8::from(self.qos));
                format!("publishing {bytes} bytes to {topic:?} at QoS {qos}")
            });
            let queued = client.publish_queued(
                topic.clone(),
                payload,
                self.qos,
                self.retain,
                properties.publish.clone(),
            );
            inflight.push(queued.await?).await?;
            if !self.repeat_delay.is_zero() && !repeats.is_empty() {
                inflight
                    .during(tokio::time::sleep(self.repeat_delay))
                    .await?;
            }
        }
        Ok(inflight.finish().await?)
    }
}

/// How long -l waits for outstanding acknowledgements after a signal.
const LAST_ACKS_WAIT: Duration = Duration::from_secs(3);
/// How long -l waits for a pending read after a signal, to tell unread input, such as the rest of a file, from an idle terminal.
const LAST_READ_WAIT: Duration = Duration::from_millis(200);

/// The unacknowledged messages, oldest first.
struct Inflight<'a> {
    inflight_max: usize,
    pending: VecDeque<Pending>,
    refused: u64,
    connect: &'a ConnectArgs,
}

impl Inflight<'_> {
    async fn push(&mut self, pending: Pending) -> Result<(), Error> {
        self.pending.push_back(pending);
        while self.pending.len() >= self.inflight_max.max(1) {
            self.await_oldest().await?;
        }
        Ok(())
    }

    /// Processes acknowledgements until `other` completes.
    async fn during<T>(&mut self, other: impl Future<Output = T>) -> Result<T, Error> {
        let mut other = pin!(other);
        loop {
            tokio::select! {
                biased;
                done = &mut other => return Ok(done),
                taken = self.await_oldest(), if !self.pending.is_empty() => taken?,
            }
        }
    }

    async fn finish(mut self) -> Result<u64, Error> {
        while !self.pending.is_empty() {
            self.await_oldest().await?;
        }
        Ok(self.refused)
    }

    /// Cancel safe.
    async fn await_oldest(&mut self) -> Result<(), Error> {
        let Some(first) = self.pending.front_mut() else {
            return Ok(());
        };
        let outcome = first.await;
        self.pending.pop_front();
        match outcome {
            // The server may still accept the other messages.
            Err(error @ (Error::Rejected { .. } | Error::Encode(_))) => {
                self.connect.report("pub", &error);
                self.refused += 1;
                Ok(())
            }
            outcome => outcome.map(drop),
        }
    }
}

/// Why publishing ended early.
#[derive(Debug)]
enum Failure {
    Client(Error),
    Input(std::io::Error),
    /// A signal arrived while messages were unsent or unacknowledged.
    Interrupted,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Client(error)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::Input(error)
    }
}

/// A line without its line feed; `None` at the end, and after a signal if no input is left.
async fn next_line(
    lines: &mut (impl AsyncBufRead + Unpin),
    interrupt: &Interrupt,
) -> Result<Option<Bytes>, Failure> {
    let mut line = Vec::new();
    let mut lines = lines.take(PAYLOAD_BYTES_MAX as u64);
    tokio::select! {
        biased;
        read = lines.read_until(b'\n', &mut line) => {
            read?;
        }
        () = interrupt.wait_and(LAST_READ_WAIT) => {}
    }
    if line.len() == PAYLOAD_BYTES_MAX {
        let what = format!(
            "a line is larger than the limit of {} MiB",
            PAYLOAD_BYTES_MAX >> 20
        );
        return Err(std::io::Error::other(what).into());
    }
    if line.is_empty() {
        return Ok(None);
    }
    if interrupt.is_asked() {
        return Err(Failure::Interrupted);
    }
    if line.ends_with(b"\n") {
        line.pop();
    }
    Ok(Some(line.into()))
}
