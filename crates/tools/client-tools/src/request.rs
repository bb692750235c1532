//! `magpie rr`: publish a request, print the response.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use clap::{ArgAction, Args};
use magpie_client::{Client, Error, Incoming};
use magpie_codec::{MessageProperties, QoS, ReasonCode, TopicFilter, TopicName};
use magpie_terminal::Interrupt;

use super::connect_args::{ConnectArgs, DefaultVersion, parse_qos, parse_seconds};
use super::output::{Output, OutputArgs};
use super::payload_args::PayloadArgs;
use super::properties::Properties;
use super::subscribe::TIMED_OUT;

/// The options of `magpie rr`, named as in `mosquitto_rr`.
#[derive(Args, Debug)]
#[command(disable_help_flag = true, args_override_self = true)]
#[group(id = "payload", required = true, multiple = false)]
pub struct RrArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Topic of the request
    #[arg(
        short = 't',
        long,
        required_unless_present = "url",
        allow_hyphen_values = true
    )]
    topic: Option<String>,
    /// Topic on which to wait for the response; MQTT 5 sends it as the request's Response Topic
    #[arg(short = 'e', long, value_name = "TOPIC")]
    response_topic: String,
    #[command(flatten)]
    payload: PayloadArgs,
    /// QoS of the request and of the subscription to the response
    #[arg(short = 'q', long, default_value = "0", value_parser = parse_qos)]
    qos: QoS,
    /// Exit with code 27 after this many seconds without a response
    #[arg(short = 'W', long, value_name = "SECONDS", value_parser = parse_seconds)]
    timeout: Option<Duration>,
    /// Ignore retained messages on the response topic
    #[arg(short = 'R', long)]
    no_retain: bool,
    /// Accepted for compatibility; only one message is ever in flight
    #[arg(short = 'M', long, value_name = "COUNT")]
    max_inflight: Option<u16>,
    #[command(flatten)]
    output: OutputArgs,
    /// Print this help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
}

impl RrArgs {
    /// Runs the command, and returns the exit code that `mosquitto_rr` would.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        super::run_with_stdin(self.connect_and_request())
    }

    async fn connect_and_request(&self) -> anyhow::Result<ExitCode> {
        let interrupt = Interrupt::listen(None)?;
        let properties = Properties::parse(&self.connect.properties)?;
        let has_topic = self.topic.is_some();
        let mut connector =
            self.connect
                .connector("magpie-rr", &properties, DefaultVersion::V5, has_topic)?;
        let request = Request {
            topic: self.connect.topic(self.topic.as_deref())?,
            response_topic: TopicName::try_from(self.response_topic.as_str())
                .with_context(|| format!("the response topic {:?}", self.response_topic))?,
            properties: properties.publish.unwrap_or_default(),
            payload: Bytes::new(),
        };
        let timeout = async {
            match self.timeout {
                Some(timeout) => tokio::time::sleep(timeout).await,
                None => std::future::pending().await,
            }
        };
        let mut client = None;
        let outcome = tokio::select! {
            outcome = async {
                let payload = self.payload.read().await?;
                let client = client.insert(connector.connect().await?);
                self.exchange(client, Request { payload, ..request }).await
            } => outcome,
            // Not 0, or a script would mistake the empty output for the response.
            () = interrupt.wait() => Ok(interrupt.exit_code()),
            () = timeout => {
                self.connect.report("rr", &"timed out");
                Ok(ExitCode::from(TIMED_OUT))
            }
        };
        let is_lost = matches!(&outcome, Err(error) if error.is::<Error>());
        if let Some(client) = client
            && !is_lost
        {
            // The outcome is settled, so a failed DISCONNECT does not matter.
            let _ = client.disconnect_with(properties.disconnect).await;
        }
        match outcome.map_err(anyhow::Error::downcast::<Error>) {
            Ok(exit_code) => Ok(exit_code),
            Err(Ok(error)) => Ok(self.connect.fail("rr", &error, &connector)),
            Err(Err(error)) => Err(error),
        }
    }

    /// Sends the request and prints the first message that can be its response.
    async fn exchange(&self, client: &mut Client, request: Request) -> anyhow::Result<ExitCode> {
        let filter = TopicFilter::try_from(request.response_topic.as_str())?;
        client.subscribe(filter, self.qos).await?;
        let correlation = request.properties.correlation_data.clone();
        let properties = MessageProperties {
            response_topic: Some(request.response_topic),
            ..request.properties
        };
        let topic = request.topic;
        let sent = client.publish(
            topic.clone(),
            request.payload,
            self.qos,
            false,
            Some(properties),
        );
        if sent.await? == ReasonCode::NoMatchingSubscribers {
            let what = format_args!("no client is subscribed to {topic}");
            self.connect.report("rr", &what);
        }
        loop {
            let incoming = client.next().await?;
            if (incoming.retain && self.no_retain)
                || is_for_another(&incoming, correlation.as_ref())
            {
                continue;
            }
            let problem = Output::new(&self.output)
                .print(&incoming)
                .context("cannot write to standard output")?;
            return Ok(match problem {
                Some(problem) => {
                    self.connect.report("rr", &problem);
                    ExitCode::FAILURE
                }
                None => ExitCode::SUCCESS,
            });
        }
    }
}

struct Request {
    topic: TopicName,
    response_topic: TopicName,
    properties: MessageProperties,
    payload: Bytes,
}

/// Several requesters may share a response topic. A responder returns the request's Correlation Data, if it had any.
fn is_for_another(response: &Incoming, correlation: Option<&Bytes>) -> bool {
    let theirs = response.properties.as_ref();
    let theirs = theirs.and_then(|it| it.correlation_data.as_ref());
    matches!((theirs, correlation), (Some(it), Some(ours)) if it != ours)
}
