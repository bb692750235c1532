//! `magpie sub`: subscribe and print what arrives.

mod remove_retained;
mod selection;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{ArgAction, Args};
use magpie_client::{Acknowledge, Client, Error, reason_in_words};
use magpie_codec::{
    PacketId, QoS, ReasonCode, RetainHandling, SubAck, Subscribe, SubscriptionOptions, Text,
    TopicFilter, Unsubscribe,
};
use magpie_task::Backoff;
use magpie_terminal::Interrupt;
use tokio::time::Instant;

use super::connect_args::{ConnectArgs, Connector, DefaultVersion, parse_qos, parse_seconds};
use super::output::{Output, OutputArgs};
use super::properties::Properties;
use remove_retained::Remover;
use selection::{Selection, SelectionArgs};

/// The options of `magpie sub`, named as in `mosquitto_sub`.
#[derive(Args, Debug)]
#[command(disable_help_flag = true, args_override_self = true)]
pub struct SubArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Topic filter to subscribe to; may be repeated
    #[arg(
        short = 't',
        long = "topic",
        required_unless_present_any = ["unsubscribe", "url"],
        allow_hyphen_values = true,
        value_name = "FILTER"
    )]
    filters: Vec<String>,
    /// Topic filter to unsubscribe from; may be repeated
    #[arg(short = 'U', long, value_name = "FILTER")]
    unsubscribe: Vec<String>,
    /// Maximum QoS of the subscriptions
    #[arg(short = 'q', long, default_value = "0", value_parser = parse_qos)]
    qos: QoS,
    /// Exit with code 27 after this many seconds
    #[arg(short = 'W', long, value_name = "SECONDS", value_parser = parse_seconds)]
    timeout: Option<Duration>,
    /// Exit as soon as the server has acknowledged the subscriptions
    #[arg(short = 'E', long)]
    exit_when_subscribed: bool,
    /// Keep the RETAIN flag as the publisher set it (MQTT 5)
    #[arg(long)]
    retain_as_published: bool,
    /// Clear each retained message that arrives, except those excluded by -T. Exit code 1 if the server refuses
    #[arg(long)]
    remove_retained: bool,
    /// Maximum number of messages in flight for --remove-retained
    #[arg(short = 'M', long, default_value_t = 100, value_name = "COUNT")]
    max_inflight: u16,
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    output: OutputArgs,
    /// Print this help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
}

impl SubArgs {
    /// Runs the command, and returns the exit code that `mosquitto_sub` would.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(self.subscribe())
    }

    /// Receives until the selection is complete. It reconnects after a lost connection, but a failure of the first connection is an error.
    async fn subscribe(&self) -> anyhow::Result<ExitCode> {
        let stop = Stop {
            // Enough for a clean disconnect, unless standard output is blocked.
            interrupt: Interrupt::listen(Some(Duration::from_secs(3)))?,
            at: self
                .timeout
                .map(|timeout| magpie_task::deadline(Instant::now(), timeout)),
        };
        let properties = Properties::parse(&self.connect.properties)?;
        let has_topics = !(self.filters.is_empty() && self.unsubscribe.is_empty());
        // Only MQTT 5 reports that the server refused to clear a message, or has sent all retained ones.
        let default_version = if self.remove_retained || self.selection.retained_only {
            DefaultVersion::V5WithFallback
        } else {
            DefaultVersion::V3_1_1
        };
        let connector =
            self.connect
                .connector("magpie-sub", &properties, default_version, has_topics)?;
        let from_url = self.connect.url_topic(has_topics);
        let filters = self.filters.iter().map(String::as_str).chain(from_url);
        let mut subscriber = Subscriber {
            args: self,
            filters: parse_filters(filters)?,
            unsubscribe: parse_filters(self.unsubscribe.iter().map(String::as_str))?,
            properties,
            selection: Selection::new(&self.selection)?,
            output: Output::new(&self.output),
            connector,
            was_refused: false,
        };
        if subscriber.filters.is_empty() && subscriber.unsubscribe.is_empty() {
            anyhow::bail!("no topic: add one with -t, or after the host in the URL");
        }
        subscriber.connector.options.acknowledge = Acknowledge::ByHand;
        if self.selection.retained_only {
            let connect = &mut subscriber.connector.options.properties;
            let request = (
                Text::from_static(selection::WANT_NOTICE.0),
                Text::from_static(selection::WANT_NOTICE.1),
            );
            connect.user_properties.push(request);
        }
        let mut was_connected = false;
        let exit_code = loop {
            let ended = tokio::select! {
                client = subscriber.connector.connect() => match client {
                    Ok(client) => {
                        was_connected = true;
                        subscriber.receive(client, &stop).await
                    }
                    Err(error) => Err(error.into()),
                },
                stopped = stop.wait() => Ok(Some(stopped)),
            };
            let error = match ended {
                Ok(None) => break ExitCode::SUCCESS,
                Ok(Some(stopped)) => break self.stopped(stopped, was_connected, &stop),
                Err(Failure::Output(error)) => {
                    return Err(error).context("cannot write to standard output");
                }
                Err(Failure::Client(error)) => error,
            };
            if !was_connected || !should_reconnect(&error) {
                return Ok(self.connect.fail("sub", &error, &subscriber.connector));
            }
            self.connect
                .report("sub", &format_args!("{error}; reconnecting"));
            tokio::select! {
                () = Backoff::Slow.pause() => {}
                stopped = stop.wait() => break self.stopped(stopped, true, &stop),
            }
        };
        Ok(if subscriber.was_refused {
            ExitCode::FAILURE
        } else {
            exit_code
        })
    }

    fn stopped(&self, stopped: Stopped, was_connected: bool, stop: &Stop) -> ExitCode {
        match stopped {
            Stopped::BySignal if was_connected => ExitCode::SUCCESS,
            Stopped::BySignal => stop.interrupt.exit_code(),
            Stopped::ByTimeout => {
                self.connect.report("sub", &"timed out");
                ExitCode::from(TIMED_OUT)
            }
        }
    }
}

/// The exit code of `mosquitto_sub` when `-W` expires.
pub(crate) const TIMED_OUT: u8 = 27;

/// The external reasons to stop: a signal, or the deadline of `-W`.
struct Stop {
    interrupt: Interrupt,
    at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stopped {
    BySignal,
    ByTimeout,
}

impl Stop {
    /// Once it has resolved, it resolves at once on every call.
    async fn wait(&self) -> Stopped {
        let timeout = async {
            match self.at {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.interrupt.wait() => Stopped::BySignal,
            () = timeout => Stopped::ByTimeout,
        }
    }
}

/// The state that is kept across reconnects.
struct Subscriber<'a> {
    args: &'a SubArgs,
    connector: Connector,
    properties: Properties,
    filters: Vec<TopicFilter>,
    unsubscribe: Vec<TopicFilter>,
    selection: Selection,
    output: Output<'a>,
    /// The server refused to clear a retained message, or the retained messages could not be read to their end.
    was_refused: bool,
}

/// Why a connection ended early.
enum Failure {
    Client(Error),
    Output(std::io::Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Client(error)
    }
}

impl Subscriber<'_> {
    /// Subscribes and receives on one connection, and sends DISCONNECT unless the connection fails. `None` means that the selection is complete.
    async fn receive(
        &mut self,
        mut client: Client,
        stop: &Stop,
    ) -> Result<Option<Stopped>, Failure> {
        let session_present = client.connack().session_present;
        self.selection.note_connack(client.connack());
        self.debug(|| format!("connected, session present: {session_present}"));
        let mut stopped = tokio::select! {
            subscribed = self.subscribe(&client) => {
                subscribed?;
                None
            }
            stopped = stop.wait() => Some(stopped),
        };
        let mut printed = Ok(());
        if stopped.is_none() && !self.args.exit_when_subscribed && !self.filters.is_empty() {
            match self.print_messages(&mut client, stop).await {
                Ok(ended) => stopped = ended,
                // The reader has seen enough, as in `magpie sub | head`.
                Err(Failure::Output(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => {}
                Err(Failure::Output(error)) => printed = Err(Failure::Output(error)),
                Err(failure) => return Err(failure),
            }
        }
        let mut disconnect = self.properties.disconnect.clone();
        if stopped.is_some() {
            disconnect = self.connector.on_interrupt(disconnect);
        }
        let disconnected = client.disconnect_with(disconnect).await;
        printed?;
        // After a signal or a timeout, a failed DISCONNECT does not matter.
        if stopped.is_none() {
            disconnected?;
        }
        Ok(stopped)
    }

    async fn subscribe(&self, client: &Client) -> Result<(), Failure> {
        if !self.unsubscribe.is_empty() {
            let unsubscribe = Unsubscribe {
                packet_id: PacketId::MIN,
                user_properties: self.properties.unsubscribe_user.clone(),
                filters: self.unsubscribe.clone(),
            };
            client.unsubscribe_with(unsubscribe).await?;
        }
        if self.filters.is_empty() {
            return Ok(());
        }
        // The next run would take the values that are queued until then for retained ones.
        let queues = self.args.connect.disable_clean_session && self.args.qos > QoS::AtMostOnce;
        let options = SubscriptionOptions {
            qos: self.args.qos,
            retain_as_published: self.args.retain_as_published
                || (self.selection.needs_retain_as_published() && !queues),
            retain_handling: if self.selection.wants_retained() {
                RetainHandling::Send
            } else {
                RetainHandling::DoNotSend
            },
            ..SubscriptionOptions::default()
        };
        let filters = self.filters.iter().map(|filter| (filter.clone(), options));
        let subscribe = Subscribe {
            packet_id: PacketId::MIN,
            subscription_id: self.properties.subscription_id,
            user_properties: self.properties.subscribe_user.clone(),
            filters: filters.collect(),
        };
        let suback = client.subscribe_with(subscribe).await?;
        self.check_suback(&suback)
    }

    /// Prints and acknowledges messages until the selection is complete or the command is stopped.
    async fn print_messages(
        &mut self,
        client: &mut Client,
        stop: &Stop,
    ) -> Result<Option<Stopped>, Failure> {
        let mut remover = Remover::new(client.handle().clone(), self.args.max_inflight);
        while !self.selection.is_complete() || !remover.is_done() {
            let incoming = tokio::select! {
                incoming = client.next() => incoming?,
                refused = remover.next_refused() => {
                    if let Some((topic, error)) = refused {
                        self.was_refused |= matches!(error, Error::Rejected { .. });
                        let what = format_args!("cannot clear {topic}: {error}");
                        self.args.connect.report("sub", &what);
                    }
                    continue;
                }
                stopped = stop.wait() => return Ok(Some(stopped)),
            };
            let is_wanted = self.selection.select(&incoming);
            if !is_wanted && self.selection.is_complete() {
                // Not acknowledged, so a persistent session receives it again.
                continue;
            }
            let is_kept = self.args.connect.disable_clean_session && incoming.qos > QoS::AtMostOnce;
            if is_kept && self.selection.passes_over(&incoming) {
                // An acknowledgement would lose it, and without one it may hold up the retained messages.
                let what = "the session has queued messages, which --retained-only would discard: run it without -c";
                self.args.connect.report("sub", &what);
                self.was_refused = true;
                break;
            }
            if is_wanted {
                // With --retain-as-published, the empty message that clears comes back with RETAIN.
                if self.args.remove_retained && incoming.retain && !incoming.payload.is_empty() {
                    remover.add(incoming.topic.clone());
                }
                if self.selection.is_sampled()
                    && let Some(problem) = self.output.print(&incoming).map_err(Failure::Output)?
                {
                    self.args.connect.report("sub", &problem);
                }
            }
            client.acknowledge(&incoming).await?;
        }
        Ok(None)
    }

    /// Reports each refused filter, and fails if all were refused. With `--retained-only`, one is
    /// enough, because a script would take the rest for the whole state.
    fn check_suback(&self, suback: &SubAck) -> Result<(), Failure> {
        let mut refusal = None;
        for (filter, reason) in self.filters.iter().zip(&suback.reasons) {
            let words = reason_in_words(*reason);
            if reason.is_error() {
                let what = format_args!("the server refuses {filter}: {words}");
                self.args.connect.report("sub", &what);
                refusal = Some(*reason);
            } else {
                self.debug(|| format!("subscribed to {filter}, {words}"));
            }
        }
        match refusal {
            Some(reason)
                if self.args.selection.retained_only
                    || suback.reasons.iter().all(|reason| reason.is_error()) =>
            {
                Err(Error::Rejected {
                    packet: "SUBSCRIBE",
                    reason,
                    detail: None,
                }
                .into())
            }
            _ => Ok(()),
        }
    }

    fn debug(&self, text: impl FnOnce() -> String) {
        self.args.connect.debug("sub", text);
    }
}

/// Whether a reconnect may succeed. It is not tried after a session takeover, or when the server has refused this client in particular.
fn should_reconnect(error: &Error) -> bool {
    match error {
        Error::Disconnected { reason, .. } => *reason != ReasonCode::SessionTakenOver,
        Error::Refused { reason, .. } => matches!(
            reason,
            ReasonCode::ServerUnavailable | ReasonCode::ServerBusy | ReasonCode::ServerShuttingDown
        ),
        Error::Connect { .. }
        | Error::ConnectTimeout { .. }
        | Error::Closed
        | Error::Io(_)
        | Error::KeepAliveTimeout => true,
        _ => false,
    }
}

fn parse_filters<'a>(
    filters: impl IntoIterator<Item = &'a str>,
) -> anyhow::Result<Vec<TopicFilter>> {
    let parse = |filter: &str| {
        TopicFilter::try_from(filter).with_context(|| format!("the topic filter {filter:?}"))
    };
    filters.into_iter().map(parse).collect()
}
