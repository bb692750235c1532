//! The options that `ctl sink add` and `set` share. Secrets come from files, because other users can read a process's arguments.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::ctl::history::parse_size;

/// The destination of a sink, and its budget.
#[derive(Args, Debug)]
pub(super) struct Options {
    /// The destination: `http://...`, `https://...` or `kafka://HOST:PORT,.../TOPIC`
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
    /// The most messages in one request; without it, an HTTP request holds one event instead of an array
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    batch: Option<u32>,
    /// Disk space for one copy of the backlog, such as 5GiB; by default 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bytes: Option<u64>,
    /// Timeout of one attempt; by default 15s
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    /// Use TLS, and trust the CA certificates in this PEM file for the destination instead of the system's
    #[arg(long, value_name = "FILE")]
    receiver_ca: Option<PathBuf>,
    /// Kafka: use TLS
    #[arg(long)]
    tls: bool,
    /// Kafka: the SASL mechanism
    #[arg(long, value_name = "MECHANISM", ignore_case = true, value_parser = ["plain", "scram-sha-256", "scram-sha-512"])]
    sasl: Option<String>,
    /// Kafka: the SASL user
    #[arg(long, value_name = "NAME")]
    sasl_user: Option<String>,
    /// Kafka: file with the SASL password
    #[arg(long, value_name = "FILE")]
    sasl_password_file: Option<PathBuf>,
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
}

impl Options {
    /// The body of the request. A null leaves a setting as it is.
    pub(super) fn body(&self, clear: &[Setting]) -> anyhow::Result<Value> {
        let url = self.url_file.as_deref().map(read_secret).transpose()?;
        let secrets = self.secret_file.as_deref().map(read_secret).transpose()?;
        let secrets = secrets.as_deref().map(lines);
        let sasl_password = self
            .sasl_password_file
            .as_deref()
            .map(read_secret)
            .transpose()?;
        if let Some(what) = sasl_password
            .as_deref()
            .and_then(magpie_config::padded_secret)
        {
            eprintln!("magpie: warning: the SASL password {what}");
        }
        let mut body = json!({
            "url": url.as_deref().map(str::trim).or(self.url.as_deref()),
            "secrets": secrets.map(|lines| lines.map(|(_, line)| line).collect::<Vec<_>>()),
            "headers": self.header_file.as_deref().map(read_headers).transpose()?,
            "batch": self.batch,
            "bytes_max": self.bytes,
            "timeout_ms": self.timeout.map(|it| u32::try_from(it.as_millis()).unwrap_or(u32::MAX)),
            "ca": self.receiver_ca.as_deref().map(read_pem).transpose()?,
            "tls": self.tls.then_some(true),
            "sasl_mechanism": self.sasl,
            "sasl_username": self.sasl_user,
            "sasl_password": sasl_password,
        });
        let is_empty = |body: &Value| {
            body.as_object()
                .into_iter()
                .flatten()
                .all(|(_, it)| it.is_null())
        };
        if clear.is_empty() && is_empty(&body) {
            bail!("give at least one setting to change; --help lists them");
        }
        for setting in clear {
            let (field, nothing) = match setting {
                Setting::Secrets => ("secrets", json!([])),
                Setting::Headers => ("headers", json!({})),
                Setting::Ca => ("ca", json!("")),
                Setting::Tls => ("tls", json!(false)),
                Setting::Sasl => ("sasl_mechanism", json!("")),
                Setting::Batch => ("batch", json!(0)),
            };
            if !body[field].is_null() && body[field] != nothing {
                bail!("{field} is both set and cleared");
            }
            body[field] = nothing;
        }
        body["probe"] = json!(!self.no_probe);
        Ok(body)
    }
}

/// An empty file is an error: it would switch authentication off unnoticed.
fn read_secret(path: &Path) -> anyhow::Result<String> {
    let secret = magpie_config::read_secret(path).map_err(|what| anyhow!(what))?;
    if secret.trim().is_empty() {
        bail!("{} is empty", path.display());
    }
    Ok(secret)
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

fn read_pem(path: &Path) -> anyhow::Result<String> {
    let bytes = magpie_config::read_file(path);
    let bytes = bytes.with_context(|| format!("{} cannot be read", path.display()))?;
    let text = String::from_utf8_lossy(&magpie_config::unmarked(bytes)).into_owned();
    // Every node and every backup would store the key.
    if text.contains("PRIVATE KEY-----") || !text.contains("-----BEGIN CERTIFICATE") {
        bail!(
            "{} must have PEM certificates, and no private key",
            path.display()
        );
    }
    Ok(text)
}
