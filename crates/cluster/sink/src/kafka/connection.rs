//! One connection to a Kafka broker: framing, the choice of versions, and the login.

use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::FutureExt as _;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    ApiKey, ApiVersionsRequest, MetadataRequest, ProduceRequest, RequestHeader,
    SaslAuthenticateRequest, SaslHandshakeRequest, TopicName,
};
use kafka_protocol::protocol::{Encodable, StrBytes};
use magpie_client::ByteStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;

use super::response::{self, Metadata, Produced, Reader};
use super::sasl::Login;
use crate::stream::{Dialer, broken};
use crate::{Failure, FailureKind, Sasl};

// The versions whose responses `response` reads. Kafka has had one of each range since 1.0.
const PRODUCE: RangeInclusive<i16> = 3..=7;
const METADATA: RangeInclusive<i16> = 1..=4;
const SASL_HANDSHAKE: RangeInclusive<i16> = 1..=1;
const SASL_AUTHENTICATE: RangeInclusive<i16> = 0..=1;
/// From this version on, a metadata request can forbid the creation of its topic.
const METADATA_WITHOUT_CREATION: i16 = 4;

/// The largest response, which is the metadata of all topics.
const RESPONSE_BYTES_MAX: u32 = 32 << 20;
/// A connection that was idle for longer is replaced. Azure drops it after 240 s without telling, and the next request would time out.
const IDLE_MAX: Duration = Duration::from_secs(120);

pub(super) struct Connection {
    stream: Box<dyn ByteStream>,
    /// The versions that the broker has of each request.
    versions: Vec<(i16, RangeInclusive<i16>)>,
    correlation_id: i32,
    used_at: Instant,
    /// The broker closes the connection soon after this, because the login has expired.
    expires_at: Option<Instant>,
}

impl Connection {
    pub(super) async fn open(
        dialer: &Dialer,
        address: &str,
        sasl: Option<&Sasl>,
    ) -> Result<Self, Failure> {
        let mut this = Self {
            stream: dialer.connect(address).await?,
            versions: Vec::new(),
            correlation_id: 0,
            used_at: Instant::now(),
            expires_at: None,
        };
        this.versions = response::api_versions(
            this.call(ApiKey::ApiVersions, 0, &ApiVersionsRequest::default())
                .await?,
        )?;
        if let Some(sasl) = sasl {
            this.log_in(sasl).await?;
        }
        Ok(this)
    }

    /// Returns `None` if the broker has closed the connection, or may do so before it answers.
    pub(super) fn if_usable(mut self) -> Option<Self> {
        let is_usable = self.used_at.elapsed() < IDLE_MAX
            && self.expires_at.is_none_or(|at| Instant::now() < at)
            && self.stream.read_u8().now_or_never().is_none();
        is_usable.then_some(self)
    }

    pub(super) async fn metadata(&mut self, topic: &str) -> Result<Metadata, Failure> {
        let version = self.version(ApiKey::Metadata, METADATA)?;
        let named = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
        let request = if version < METADATA_WITHOUT_CREATION {
            MetadataRequest::default().with_topics(None)
        } else {
            MetadataRequest::default()
                .with_topics(Some(vec![named]))
                .with_allow_auto_topic_creation(false)
        };
        response::metadata(
            self.call(ApiKey::Metadata, version, &request).await?,
            version,
            topic,
        )
    }

    /// Writes one record batch to each of some partitions.
    pub(super) async fn produce(
        &mut self,
        topic: &str,
        batches: Vec<(i32, Bytes)>,
        timeout: Duration,
    ) -> Result<Produced, Failure> {
        let version = self.version(ApiKey::Produce, PRODUCE)?;
        let partitions = batches.into_iter().map(|(index, records)| {
            PartitionProduceData::default()
                .with_index(index)
                .with_records(Some(records))
        });
        let topic = TopicProduceData::default()
            .with_name(topic_name(topic))
            .with_partition_data(partitions.collect());
        let request = ProduceRequest::default()
            .with_acks(-1)
            .with_timeout_ms(i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX))
            .with_topic_data(vec![topic]);
        response::produced(
            self.call(ApiKey::Produce, version, &request).await?,
            version,
        )
    }

    async fn log_in(&mut self, sasl: &Sasl) -> Result<(), Failure> {
        let mechanism = StrBytes::from_string(sasl.mechanism.to_string().to_ascii_uppercase());
        let request = SaslHandshakeRequest::default().with_mechanism(mechanism);
        let version = self.version(ApiKey::SaslHandshake, SASL_HANDSHAKE)?;
        let mut response = self.call(ApiKey::SaslHandshake, version, &request).await?;
        response.error_code()?;

        let version = self.version(ApiKey::SaslAuthenticate, SASL_AUTHENTICATE)?;
        let (mut login, first) = Login::begin(sasl)?;
        let mut next = Some(first);
        while let Some(message) = next {
            let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
            let response = self
                .call(ApiKey::SaslAuthenticate, version, &request)
                .await?;
            let (answer, lifetime) = response::authenticated(response, version)?;
            self.expires_at = lifetime.and_then(|it| Instant::now().checked_add(it / 10 * 9));
            next = login.answer(&answer)?;
        }
        Ok(())
    }

    /// The newest of `ours` that the broker has.
    fn version(&self, key: ApiKey, ours: RangeInclusive<i16>) -> Result<i16, Failure> {
        let theirs = self.versions.iter().find(|it| it.0 == key as i16);
        let common = theirs.and_then(|(_, theirs)| ours.rev().find(|it| theirs.contains(it)));
        common.ok_or_else(|| {
            FailureKind::Refused.because(format!(
                "the broker has no usable version of the {key:?} request; the sink needs the protocol of Kafka 1.0 or later"
            ))
        })
    }

    /// Returns the response without its header.
    async fn call(
        &mut self,
        key: ApiKey,
        version: i16,
        request: &impl Encodable,
    ) -> Result<Reader, Failure> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let header = RequestHeader::default()
            .with_request_api_key(key as i16)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation_id)
            .with_client_id(Some(StrBytes::from_static_str("magpie")));
        let mut frame = BytesMut::new();
        frame.put_u32(0);
        let encoded = header.encode(&mut frame, key.request_header_version(version));
        let encoded = encoded.and_then(|()| request.encode(&mut frame, version));
        encoded.expect("requests have only the fields of their versions");
        let length = frame.len() as u32 - 4;
        frame[..4].copy_from_slice(&length.to_be_bytes());

        let closed = if key == ApiKey::Produce {
            "Kafka closed the connection"
        } else {
            "Kafka closed the connection, which it also does if the sink's TLS or SASL settings do not match the listener"
        };
        let response = self.exchange(&frame).await;
        let mut response = Reader::new(response.map_err(|error| broken(&error, closed))?.into());
        self.used_at = Instant::now();
        if response.i32()? == self.correlation_id {
            Ok(response)
        } else {
            Err(response::malformed())
        }
    }

    /// A response beyond the limit is returned empty.
    async fn exchange(&mut self, frame: &[u8]) -> io::Result<Vec<u8>> {
        self.stream.write_all(frame).await?;
        self.stream.flush().await?;
        let length = Some(self.stream.read_u32().await?).filter(|it| *it <= RESPONSE_BYTES_MAX);
        let mut response = vec![0; length.unwrap_or(0) as usize];
        self.stream.read_exact(&mut response).await?;
        Ok(response)
    }
}

fn topic_name(topic: &str) -> TopicName {
    TopicName(StrBytes::from_string(topic.to_owned()))
}
