//! A prefix in an S3 bucket. Objects travel in parts, each of which is retried on its own, so memory does not grow with their size.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::stream::{self, BoxStream, StreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientConfigKey, ObjectStore as _, ObjectStoreExt as _, RetryConfig,
    WriteMultipart,
};
use tokio::runtime::{Builder, Runtime};

use crate::Upload;

const PART_BYTES: u64 = 8 << 20;
/// S3 allows 10,000 parts, and the size of a backup is only estimated.
const PARTS_PLANNED: u64 = 8_000;
/// The parts that are on their way at once.
const PARTS_IN_FLIGHT: usize = 3;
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
    store: AmazonS3,
    /// The same, with less patience.
    impatient: AmazonS3,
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
        let builder = from_environment()?.with_bucket_name(name);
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
        let _ = rustls::crypto::ring::default_provider().install_default();
        let build = |retry_timeout| {
            let backoff = BackoffConfig {
                max_backoff: Duration::from_secs(5),
                ..BackoffConfig::default()
            };
            let retry = RetryConfig {
                backoff,
                max_retries: 1000,
                retry_timeout,
            };
            builder
                .clone()
                .with_retry(retry)
                .build()
                .map_err(|error| invalid(&error.to_string()))
        };
        Ok(Self {
            url: url.to_owned(),
            prefix,
            store: build(RETRY_FOR)?,
            impatient: build(RETRY_FIRST_FOR)?,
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
            .map_err(|error| failed(&error))?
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
            .map(|part| part?.map_err(|error| failed(&error)));
        let download = Download {
            parts: parts.boxed(),
            part: Bytes::new(),
            runtime: Arc::clone(&self.runtime),
        };
        Ok((Box::new(download), size))
    }

    pub(crate) fn create(&self, name: &str, bytes: u64) -> io::Result<Multipart> {
        let upload = self
            .runtime
            .block_on(self.store.put_multipart(&self.key(name)));
        // Some servers demand parts of equal size.
        let part_bytes = PART_BYTES.max(bytes / PARTS_PLANNED) as usize;
        Ok(Multipart {
            parts: Some(WriteMultipart::new_with_chunk_size(
                upload.map_err(|error| failed(&error))?,
                part_bytes,
            )),
            runtime: Arc::clone(&self.runtime),
        })
    }

    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        self.runtime
            .block_on(self.store.delete(&self.key(name)))
            .map_err(|error| failed(&error))
    }

    fn key(&self, name: &str) -> Path {
        self.prefix.clone().join(name)
    }

    fn explained(&self, error: &object_store::Error) -> io::Error {
        let advice = match self.has_credentials {
            true => "check that the bucket exists, and check AWS_ENDPOINT_URL, AWS_REGION and the credentials".to_owned(),
            false => format!("unless this is an EC2 instance with a role, {SET_CREDENTIALS}"),
        };
        io::Error::other(format!("{}; {advice}", failed(error)))
    }
}

/// As [`AmazonS3Builder::from_env`], but an empty variable counts as unset, and a value may end with a line break, as secrets from files do.
fn from_environment() -> io::Result<AmazonS3Builder> {
    // A part must be able to pass a slow link.
    let mut builder =
        AmazonS3Builder::new().with_config(Key::Client(ClientConfigKey::Timeout), "90s");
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

/// An object that appears only when it is committed.
pub(crate) struct Multipart {
    /// `None` after the commit.
    parts: Option<WriteMultipart>,
    runtime: Arc<Runtime>,
}

impl Write for Multipart {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let parts = self.parts.as_mut().expect("a commit consumes the upload");
        let written = self.runtime.block_on(async {
            parts.wait_for_capacity(PARTS_IN_FLIGHT).await?;
            parts.write(bytes);
            Ok(bytes.len())
        });
        written.map_err(|error| failed(&error))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for Multipart {
    fn commit(mut self: Box<Self>) -> io::Result<()> {
        let parts = self.parts.take().expect("a commit consumes the upload");
        self.runtime
            .block_on(parts.finish())
            .map(drop)
            .map_err(|error| failed(&error))
    }
}

impl Drop for Multipart {
    fn drop(&mut self) {
        if let Some(parts) = self.parts.take() {
            // If this fails, the parts stay invisible until a lifecycle rule of the bucket removes them.
            let _ = self
                .runtime
                .block_on(async { tokio::time::timeout(RETRY_FIRST_FOR, parts.abort()).await });
        }
    }
}
