//! The options that `ctl sink add` and `set` share. Secrets come from files, because other users can read a process's arguments.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use clap::{Args, ValueEnum};
use magpie_admin::api::sinks::SinkSettings;

use crate::ctl::history::parse_size;

/// The destination of a sink, and its budget.
#[derive(Args, Debug)]
pub(super) struct Options {
    /// The destination: `http://...`, `https://...`, `kafka://HOST:PORT,.../TOPIC`, `mqtt://HOST:PORT,...` or `mqtts://HOST:PORT,...`
    #[arg(long)]
    url: Option<String>,
    /// File with the destination, for a URL with a token in its query
    #[arg(long, value_name = "FILE", conflicts_with = "url")]
    url_file: Option<PathBuf>,
    /// HTTP: file with the secret that signs requests; during a rotation, two secrets on two lines
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// HTTP: file with extra request headers, one `Name: value` per line
    #[arg(long, value_name = "FILE")]
    header_file: Option<PathBuf>,
    /// HTTP: the Content-Type of requests; use json for a receiver that parses only application/json; by default cloudevents
    #[arg(long, value_name = "TYPE", value_parser = ["cloudevents", "json"])]
    content_type: Option<String>,
    /// Send only the messages for which this expression holds, such as `json.temperature > 30`
    #[arg(long = "where", value_name = "EXPRESSION")]
    condition: Option<String>,
    /// HTTP: render each message as one line with this Jinja template, in place of a CloudEvent
    #[arg(long, value_name = "TEMPLATE")]
    body: Option<String>,
    /// The syntax of those lines, for which values are escaped; by default json
    #[arg(long, value_name = "FORMAT", value_parser = ["json", "influx", "text"])]
    body_format: Option<String>,
    /// Also render deletes and the notices of erasures; =false ends that
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    body_deletes: Option<bool>,
    /// Show the result of --where and --body for this payload, and change nothing if they fail on it
    #[arg(long, value_name = "PAYLOAD")]
    sample: Option<String>,
    /// The topic of the sample; by default one that matches the first filter
    #[arg(long, value_name = "TOPIC")]
    sample_topic: Option<String>,
    /// The most messages in one request; without it, an HTTP request holds one event instead of an array
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    batch: Option<u32>,
    /// How long each partition's batch waits to fill up, such as 10s; by default 0s
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    batch_wait: Option<Duration>,
    /// The most messages a second on each connection: one for each partition, or with Kafka for each node
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Pause after 100 rejections in a row only if they concern this many senders; by default 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pause_senders: Option<u8>,
    /// Also send the QoS 0 messages, which are stored at most once; =false ends that
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    qos0: Option<bool>,
    /// Disk space for one copy of the backlog, such as 5GiB; by default 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bytes: Option<u64>,
    /// Disk space for one copy of the dead letters; by default a quarter of --bytes. 0 keeps none, and deletes the present ones
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    dead_letter_bytes: Option<u64>,
    /// Timeout of one attempt; by default 15s
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    /// Use TLS, and trust the CA certificates in this PEM file for the destination instead of the system's
    #[arg(long, value_name = "FILE")]
    receiver_ca: Option<PathBuf>,
    /// Use TLS, and present the certificate chain in this PEM file to the destination
    #[arg(long, value_name = "FILE", requires = "client_key")]
    client_cert: Option<PathBuf>,
    /// PEM file with the private key of --client-cert
    #[arg(long, value_name = "FILE", requires = "client_cert")]
    client_key: Option<PathBuf>,
    /// Kafka: use TLS
    #[arg(long)]
    tls: bool,
    /// Kafka: the SASL mechanism
    #[arg(long, value_name = "MECHANISM", value_parser = ["plain", "scram-sha-256", "scram-sha-512"])]
    sasl: Option<String>,
    /// Kafka: the SASL user
    #[arg(long, value_name = "NAME")]
    sasl_user: Option<String>,
    /// Kafka: file with the SASL password
    #[arg(long, value_name = "FILE")]
    sasl_password_file: Option<PathBuf>,
    /// Kafka: the compression; by default none
    #[arg(long, value_name = "CODEC", value_parser = ["none", "gzip", "lz4"])]
    compression: Option<String>,
    /// MQTT: the levels to put before each topic, such as sites/berlin
    #[arg(long, value_name = "PREFIX")]
    topic_prefix: Option<String>,
    /// MQTT: the user name
    #[arg(long, value_name = "NAME")]
    username: Option<String>,
    /// MQTT: file with the password
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// MQTT: the protocol version; by default auto, which uses 3.1.1 if the broker refuses 5
    #[arg(long, value_name = "VERSION", value_parser = ["auto", "5", "3.1.1"])]
    mqtt_version: Option<String>,
    /// Do not try the destination first
    #[arg(long)]
    no_probe: bool,
}

/// A setting that a sink can do without.
#[derive(ValueEnum, Debug, Clone, Copy)]
pub(super) enum Setting {
    Secrets,
    Headers,
    Ca,
    Tls,
    Sasl,
    Batch,
    Rate,
    PauseSenders,
    ClientCert,
    TopicPrefix,
    Login,
    Where,
    Body,
}

impl Options {
    /// The settings that are given or cleared; the others are unset.
    pub(super) fn settings(&self, cleared: &[Setting]) -> anyhow::Result<SinkSettings> {
        let url = read(&self.url_file, read_secret)?.map(|it| it.trim().to_owned());
        let secrets = read(&self.secret_file, read_secret)?;
        let milliseconds = |it: Duration| u32::try_from(it.as_millis()).unwrap_or(u32::MAX);
        let mut body = SinkSettings {
            url: url.or_else(|| self.url.clone()),
            secrets: secrets.map(|text| lines(&text).map(|(_, line)| line.to_owned()).collect()),
            headers: read(&self.header_file, read_headers)?,
            condition: self.condition.clone(),
            body: self.body.clone(),
            body_format: serde_json::from_value(self.body_format.clone().into())?,
            body_deletes: self.body_deletes,
            sample: self.sample.clone(),
            sample_topic: self.sample_topic.clone(),
            batch: self.batch,
            batch_wait_ms: self.batch_wait.map(milliseconds),
            rate: self.rate,
            pause_senders: self.pause_senders,
            qos0: self.qos0,
            bytes_max: self.bytes,
            dead_letter_bytes: self.dead_letter_bytes,
            timeout_ms: self.timeout.map(milliseconds),
            ca: read(&self.receiver_ca, read_cas)?,
            tls: self.tls.then_some(true),
            sasl_mechanism: self.sasl.clone(),
            sasl_username: self.sasl_user.clone(),
            sasl_password: read(&self.sasl_password_file, read_sasl_password)?,
            client_certificate: read(&self.client_cert, read_chain)?,
            client_key: read(&self.client_key, read_key)?,
            content_type: serde_json::from_value(self.content_type.clone().into())?,
            compression: serde_json::from_value(self.compression.clone().into())?,
            topic_prefix: self.topic_prefix.clone(),
            username: self.username.clone(),
            password: read(&self.password_file, read_mqtt_password)?,
            mqtt_version: serde_json::from_value(self.mqtt_version.clone().into())?,
            ..SinkSettings::default()
        };
        if cleared.is_empty() && body == SinkSettings::default() {
            bail!("give at least one setting to change; --help lists them");
        }
        for setting in cleared {
            match setting {
                Setting::Secrets => clear("secrets", &mut body.secrets),
                Setting::Headers => clear("headers", &mut body.headers),
                Setting::Ca => clear("ca", &mut body.ca),
                Setting::Tls => clear("tls", &mut body.tls),
                Setting::Sasl => clear("sasl_mechanism", &mut body.sasl_mechanism),
                Setting::Batch => clear("batch", &mut body.batch),
                Setting::Rate => clear("rate", &mut body.rate),
                Setting::PauseSenders => clear("pause_senders", &mut body.pause_senders),
                Setting::ClientCert => clear("client_certificate", &mut body.client_certificate),
                Setting::TopicPrefix => clear("topic_prefix", &mut body.topic_prefix),
                Setting::Login => clear("username", &mut body.username),
                Setting::Where => clear("where", &mut body.condition),
                Setting::Body => clear("body", &mut body.body),
            }?;
        }
        body.probe = Some(!self.no_probe);
        Ok(body)
    }
}

/// The API removes a setting that is sent as empty, zero or false.
fn clear<T: Default + PartialEq>(name: &str, field: &mut Option<T>) -> anyhow::Result<()> {
    if *field.get_or_insert_default() != T::default() {
        bail!("{name} is both set and cleared");
    }
    Ok(())
}

fn read<T>(
    path: &Option<PathBuf>,
    reader: fn(&Path) -> anyhow::Result<T>,
) -> anyhow::Result<Option<T>> {
    path.as_deref().map(reader).transpose()
}

/// An empty file is an error: it would switch authentication off unnoticed.
fn read_secret(path: &Path) -> anyhow::Result<String> {
    let secret = magpie_config::read_secret(path).map_err(|what| anyhow!(what))?;
    if secret.trim().is_empty() {
        bail!("{} is empty", path.display());
    }
    Ok(secret)
}

/// Unlike an MQTT password, it cannot have line breaks, so final blank lines are not part of it.
fn read_sasl_password(path: &Path) -> anyhow::Result<String> {
    let password = magpie_config::trim_blank_lines(&read_secret(path)?).to_owned();
    warn_if_padded(&password, "SASL password");
    Ok(password)
}

fn read_mqtt_password(path: &Path) -> anyhow::Result<String> {
    read_secret(path).inspect(|password| warn_if_padded(password, "password"))
}

fn warn_if_padded(password: &str, name: &str) {
    if let Some(what) = magpie_config::padded_secret(password) {
        eprintln!("magpie: warning: the {name} {what}");
    }
}

/// The lines that are not blank, trimmed and with their numbers.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    // Files that were joined each bring their byte order mark.
    let lines = text
        .lines()
        .map(|line| magpie_config::trim_secret(line).trim());
    (1..).zip(lines).filter(|(_, line)| !line.is_empty())
}

/// Errors name the line and do not quote it.
fn read_headers(path: &Path) -> anyhow::Result<BTreeMap<String, String>> {
    let (text, mut headers) = (read_secret(path)?, BTreeMap::new());
    for (number, line) in lines(&text) {
        let place = format!("{}, line {number}", path.display());
        let header = line.split_once(':');
        let header = header.filter(|(name, _)| !name.trim_end().contains(char::is_whitespace));
        let (name, value) = header.with_context(|| format!("{place}: expected `Name: value`"))?;
        let name = name.trim_end().to_ascii_lowercase();
        if headers.insert(name, value.trim().to_owned()).is_some() {
            bail!("{place}: this header is given twice");
        }
    }
    Ok(headers)
}

/// An empty text would remove the key.
fn read_key(path: &Path) -> anyhow::Result<String> {
    let text = magpie_tls::read_pem(path)?;
    if !text.contains("PRIVATE KEY-----") {
        bail!(
            "{} must have a private key in PEM, without a passphrase",
            path.display()
        );
    }
    Ok(text)
}

/// The file may have the key too. An empty text would remove the certificate.
fn read_chain(path: &Path) -> anyhow::Result<String> {
    let text = magpie_tls::read_pem(path)?;
    if !text.contains("-----BEGIN CERTIFICATE") {
        bail!("{} must have PEM certificates", path.display());
    }
    Ok(text)
}

fn read_cas(path: &Path) -> anyhow::Result<String> {
    let text = magpie_tls::read_pem(path)?;
    // Every node and every backup would store the key.
    if text.contains("PRIVATE KEY-----") || !text.contains("-----BEGIN CERTIFICATE") {
        bail!(
            "{} must have PEM certificates, and no private key",
            path.display()
        );
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_final_line_of_spaces_is_only_part_of_an_mqtt_password() -> anyhow::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, "pencil \n  \n")?;
        assert_eq!(read_sasl_password(file.path())?, "pencil ");
        assert_eq!(read_mqtt_password(file.path())?, "pencil \n  ");
        Ok(())
    }
}
