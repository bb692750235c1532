//! A prefix in an S3 bucket. Objects travel in parts, each of which is retried on its own, so memory does not grow with their size.

mod upload;

use std::io::{self, Read};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::stream::{self, BoxStream, StreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientConfigKey, ClientOptions, ObjectStore as _, ObjectStoreExt as _,
    RetryConfig,
};
use tokio::runtime::{Builder, Runtime};

use upload::Multipart;

const PART_BYTES: u64 = 8 << 20;
/// S3 allows 10,000 parts, and the size of a backup is only estimated.
const PARTS_PLANNED: u64 = 8_000;
/// The parts that are on their way at once.
const PARTS_IN_FLIGHT: usize = 3;
/// A request fails if the server sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(90);
/// Below the two minutes for which a node waits for a stalled client.
const RETRY_FOR: Duration = Duration::from_secs(100);
/// The first request finds a wrong address or wrong credentials, which waiting does not correct.
const RETRY_FIRST_FOR: Duration = Duration::from_secs(10);
/// Any of these supplies credentials. Without them, the library asks the metadata service of an EC2 instance.
const CREDENTIALS: [Key; 5] = [
    Key::AccessKeyId,
    Key::WebIdentityTokenFile,
    Key::ContainerCredentialsRelativeUri,
    Key::ContainerCredentialsFullUri,
    Key::MetadataEndpoint,
];
const SET_CREDENTIALS: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

pub(crate) struct Bucket {
    /// Without a slash at the end.
    url: String,
    prefix: Path,
    builder: AmazonS3Builder,
    store: AmazonS3,
    /// The same, with less patience.
    impatient: AmazonS3,
    /// The same for uploads, once it is known whether they need checksums.
    uploads: OnceLock<AmazonS3>,
    has_credentials: bool,
    runtime: Arc<Runtime>,
}

impl Bucket {
    pub(crate) fn open(url: &str) -> io::Result<Self> {
        let invalid = |text: &str| io::Error::new(io::ErrorKind::InvalidInput, text);
        let url = url.trim_end_matches('/');
        let rest = url.get("s3://".len()..).unwrap_or_default();
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if name.is_empty()
            || !name
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it))
        {
            return Err(invalid(
                "write it as s3://BUCKET/PREFIX, and put the address of a server other than AWS into AWS_ENDPOINT_URL",
            ));
        }
        let prefix = Path::parse(prefix).map_err(|error| invalid(&error.to_string()))?;
        // Not every server has DeleteObjects.
        let builder = from_environment()?
            .with_bucket_name(name)
            .with_disable_bulk_delete(true);
        let has_credentials = CREDENTIALS
            .iter()
            .any(|key| builder.get_config_value(key).is_some());
        if !has_credentials
            && std::env::var("AWS_EC2_METADATA_DISABLED")
                .is_ok_and(|it| it.eq_ignore_ascii_case("true"))
        {
            return Err(invalid(&format!(
                "there are no credentials: {SET_CREDENTIALS}"
            )));
        }
        // It fails only if a provider is installed already.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let reading = builder.clone().with_config(
            Key::Client(ClientConfigKey::ReadTimeout),
            format!("{}s", SILENCE_MAX.as_secs()),
        );
        Ok(Self {
            url: url.to_owned(),
            prefix,
            store: build(reading.clone(), RETRY_FOR)?,
            impatient: build(reading, RETRY_FIRST_FOR)?,
            uploads: OnceLock::new(),
            builder,
            has_credentials,
            runtime: Arc::new(
                Builder::new_multi_thread()
                    .worker_threads(1)
                    .enable_all()
                    .build()?,
            ),
        })
    }

    pub(crate) fn url(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }

    pub(crate) fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let listed = self
            .runtime
            .block_on(self.impatient.list_with_delimiter(Some(&self.prefix)));
        let objects = listed
            .map_err(|error| self.explained(&error))?
            .objects
            .into_iter();
        Ok(objects
            .filter_map(|it| Some((it.location.filename()?.to_owned(), it.size)))
            .collect())
    }

    pub(crate) fn read(&self, name: &str) -> io::Result<(Box<dyn Read + Send>, u64)> {
        let (store, key) = (self.store.clone(), self.key(name));
        let size = self
            .runtime
            .block_on(store.head(&key))
            .map_err(|error| denied(&error, "s3:GetObject"))?
            .size;
        let runtime = self.runtime.handle().clone();
        // Each in a task of its own, so that it arrives while the previous one is processed.
        let parts = stream::iter((0..size).step_by(PART_BYTES as usize)).map(move |start| {
            let (store, key) = (store.clone(), key.clone());
            runtime.spawn(async move {
                store
                    .get_range(&key, start..size.min(start + PART_BYTES))
                    .await
            })
        });
        let parts = parts
            .buffered(PARTS_IN_FLIGHT)
            .map(|part| part?.map_err(|error| denied(&error, "s3:GetObject")));
        let download = Download {
            parts: parts.boxed(),
            part: Bytes::new(),
            runtime: Arc::clone(&self.runtime),
        };
        Ok((Box::new(download), size))
    }

    pub(crate) fn read_range(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let read = self
            .runtime
            .block_on(self.store.get_range(&self.key(name), range));
        read.map(Vec::from)
            .map_err(|error| denied(&error, "s3:GetObject"))
    }

    pub(crate) fn has_version(&self, name: &str) -> bool {
        let head = self.runtime.block_on(self.impatient.head(&self.key(name)));
        head.is_ok_and(|it| it.version.is_some_and(|it| it != "null"))
    }

    pub(crate) fn create(&self, name: &str, bytes: u64) -> io::Result<Multipart> {
        let key = self.key(name);
        let store = match self.uploads.get() {
            Some(store) => store,
            None => {
                // Object Lock demands checksums, but some servers refuse them. An upload has no read timeout, which would cover all its sending.
                let builder = match self
                    .runtime
                    .block_on(upload::needs_checksum(&self.impatient, &key))
                {
                    true => self
                        .builder
                        .clone()
                        .with_checksum_algorithm(Checksum::SHA256),
                    false => self.builder.clone(),
                };
                let store = build(builder, RETRY_FOR)?;
                self.uploads.get_or_init(|| store)
            }
        };
        // Some servers demand parts of equal size.
        let part_bytes = PART_BYTES.max(bytes / PARTS_PLANNED) as usize;
        Multipart::begin(Arc::clone(&self.runtime), store.clone(), key, part_bytes)
    }

    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        self.runtime
            .block_on(self.store.delete(&self.key(name)))
            .map_err(|error| denied(&error, "s3:DeleteObject"))
    }

    fn key(&self, name: &str) -> Path {
        self.prefix.clone().join(name)
    }

    fn explained(&self, error: &object_store::Error) -> io::Error {
        let advice = match self.has_credentials {
            true => "check that the bucket exists, and check AWS_ENDPOINT_URL, AWS_REGION and the credentials".to_owned(),
            false => format!("unless this is an EC2 instance with a role, {SET_CREDENTIALS}"),
        };
        let error = failed(error);
        let is_denied = error.to_string().contains("403 Forbidden");
        let kind = if is_denied {
            io::ErrorKind::PermissionDenied
        } else {
            io::ErrorKind::Other
        };
        io::Error::new(kind, format!("{error}; {advice}"))
    }
}

fn build(builder: AmazonS3Builder, retry_timeout: Duration) -> io::Result<AmazonS3> {
    let backoff = BackoffConfig {
        max_backoff: Duration::from_secs(5),
        ..BackoffConfig::default()
    };
    let retry = RetryConfig {
        backoff,
        max_retries: 1000,
        retry_timeout,
    };
    let built = builder.with_retry(retry).build();
    built.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error.to_string()))
}

/// As [`AmazonS3Builder::from_env`], but an empty variable counts as unset, and a value may end with a line break, as secrets from files do.
fn from_environment() -> io::Result<AmazonS3Builder> {
    let options = ClientOptions::new().with_timeout(upload::PART_WITHIN);
    let mut builder = AmazonS3Builder::new().with_client_options(options);
    for (name, value) in std::env::vars_os() {
        if let (Some(name), Some(value)) = (name.to_str(), value.to_str().map(str::trim))
            && name.starts_with("AWS_")
            && !value.is_empty()
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            builder = builder.with_config(key, value);
        }
    }
    let endpoint = builder
        .get_config_value(&Key::S3Endpoint)
        .or_else(|| builder.get_config_value(&Key::Endpoint));
    let allows_http = builder
        .get_config_value(&Key::Client(ClientConfigKey::AllowHttp))
        .is_some_and(|it| it != "false");
    let problem = match endpoint
        .as_deref()
        .map(|it| it.split_once("://").map(|it| it.0))
    {
        None | Some(Some("https")) => return Ok(builder),
        Some(Some("http")) if allows_http => return Ok(builder),
        Some(Some("http")) => {
            "AWS_ENDPOINT_URL is not encrypted: use https://, or set AWS_ALLOW_HTTP=true"
        }
        Some(_) => "AWS_ENDPOINT_URL must begin with https:// or http://",
    };
    Err(io::Error::new(io::ErrorKind::InvalidInput, problem))
}

/// As [`failed`], but a 403 names the permission in place of the server's XML.
fn denied(error: &object_store::Error, permission: &str) -> io::Error {
    match error {
        object_store::Error::PermissionDenied { .. } => io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!("403 Forbidden: check that the credentials have {permission}"),
        ),
        _ => failed(error),
    }
}

/// The library's message, with the innermost cause, such as a refused connection, which it leaves out.
fn failed(error: &object_store::Error) -> io::Error {
    if matches!(error, object_store::Error::NotFound { .. }) {
        return io::Error::new(
            io::ErrorKind::NotFound,
            "the bucket or the object does not exist",
        );
    }
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source());
    let (text, cause) = (
        error.to_string(),
        causes.last().map(ToString::to_string).unwrap_or_default(),
    );
    io::Error::other(
        if text.contains(&cause) {
            text
        } else {
            format!("{text}: {cause}")
        }
        .replace('\n', " "),
    )
}

struct Download {
    parts: BoxStream<'static, io::Result<Bytes>>,
    part: Bytes,
    runtime: Arc<Runtime>,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() {
            self.part = self
                .runtime
                .block_on(self.parts.next())
                .transpose()?
                .unwrap_or_default();
        }
        let count = buffer.len().min(self.part.len());
        self.part.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
