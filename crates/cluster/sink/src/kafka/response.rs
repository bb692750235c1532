//! Reads the few responses that a producer gets.
//!
//! The decoders of `kafka-protocol` allocate an array for whatever length a response states, so one wrong response could abort the node.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use kafka_protocol::ResponseError;

use super::failure;
use crate::{Failure, FailureKind};

/// From this version on, a broker answers a throttled produce request at once, and the client has to wait (KIP-219).
const PRODUCE_THROTTLES_CLIENT: i16 = 6;
const THROTTLE_MAX: Duration = Duration::from_secs(3600);

/// The rest of a response.
pub(super) struct Reader(Bytes);

/// The brokers, and the sink's topic.
pub(super) struct Metadata {
    /// The address of each broker id.
    brokers: BTreeMap<i32, String>,
    error: Option<ResponseError>,
    /// The broker id of each partition's leader.
    partitions: BTreeMap<i32, i32>,
}

pub(super) struct Produced {
    /// The error code of each partition.
    codes: Vec<(i32, i16)>,
    /// The time that must pass before the next request. The records were written nonetheless.
    pub(super) throttle: Duration,
}

pub(super) fn api_versions(mut reader: Reader) -> Result<Vec<(i16, RangeInclusive<i16>)>, Failure> {
    reader.error_code()?;
    reader.array(|it| Ok((it.i16()?, it.i16()?..=it.i16()?)))
}

/// The broker's SASL message, and the lifetime of the login if it is limited.
pub(super) fn authenticated(
    mut reader: Reader,
    version: i16,
) -> Result<(Bytes, Option<Duration>), Failure> {
    reader.error_code()?;
    let _error_message = reader.string()?;
    let length = reader.i32()?;
    let message = reader.take(length)?;
    let lifetime_ms = match version {
        0 => 0,
        _ => reader.0.try_get_u64().map_err(|_| malformed())?,
    };
    Ok((
        message,
        (lifetime_ms > 0).then(|| Duration::from_millis(lifetime_ms)),
    ))
}

pub(super) fn metadata(mut reader: Reader, version: i16, topic: &str) -> Result<Metadata, Failure> {
    let _throttle = reader.take(if version >= 3 { 4 } else { 0 })?;
    let brokers = reader.array(|it| {
        let (id, host, port, _rack) = (it.i32()?, it.string()?, it.i32()?, it.string()?);
        Ok((id, format!("{}:{port}", String::from_utf8_lossy(&host))))
    })?;
    if version >= 2 {
        let _cluster_id = reader.string()?;
    }
    let _controller = reader.i32()?;
    let mut metadata = Metadata {
        brokers,
        error: None,
        partitions: BTreeMap::new(),
    };
    reader.array::<_, ()>(|it| {
        let (code, name, _is_internal) = (it.i16()?, it.string()?, it.take(1)?);
        let partitions = it.array(|it| {
            let (_code, index, leader) = (it.i16()?, it.i32()?, it.i32()?);
            for _replicas_and_in_sync in 0..2 {
                it.array::<_, ()>(|it| it.i32().map(drop))?;
            }
            Ok((index, leader))
        })?;
        if name == topic {
            (metadata.error, metadata.partitions) =
                (ResponseError::try_from_code(code), partitions);
        }
        Ok(())
    })?;
    Ok(metadata)
}

pub(super) fn produced(mut reader: Reader, version: i16) -> Result<Produced, Failure> {
    let topics: Vec<Vec<_>> = reader.array(|it| {
        let _name = it.string()?;
        it.array(|it| {
            let (index, code) = (it.i32()?, it.i16()?);
            let _offsets_and_time = it.take(if version >= 5 { 24 } else { 16 })?;
            Ok((index, code))
        })
    })?;
    let throttle = Duration::from_millis(reader.i32()?.try_into().unwrap_or(0));
    Ok(Produced {
        codes: topics.concat(),
        throttle: match version >= PRODUCE_THROTTLES_CLIENT {
            true => throttle.min(THROTTLE_MAX),
            false => Duration::ZERO,
        },
    })
}

pub(super) fn malformed() -> Failure {
    FailureKind::Temporary.because(
        "the answer is not a Kafka response; check the port, and whether the listener needs --tls",
    )
}

impl Metadata {
    /// The address of each broker.
    pub(super) fn brokers(&self) -> Vec<String> {
        self.brokers.values().cloned().collect()
    }

    /// The address of each partition's leader.
    pub(super) fn leaders(self, topic: &str) -> Result<Vec<Option<String>>, Failure> {
        if let Some(error) = self
            .error
            .filter(|it| *it != ResponseError::UnknownTopicOrPartition)
        {
            return Err(failure::of(error));
        }
        if self.partitions.is_empty() {
            // A broker that has just started may not know the topic yet.
            return Err(FailureKind::Temporary.because(format!(
                "Kafka has no topic {topic}; create it, or allow the sink's user to write it"
            )));
        }
        let leader = |index| self.brokers.get(self.partitions.get(&index)?).cloned();
        Ok((0..).take(self.partitions.len()).map(leader).collect())
    }
}

impl Produced {
    /// A partition that the response leaves out has failed.
    pub(super) fn error_of(&self, partition: i32) -> Option<ResponseError> {
        match self.codes.iter().find(|it| it.0 == partition) {
            Some((_, code)) => ResponseError::try_from_code(*code),
            None => Some(ResponseError::UnknownServerError),
        }
    }
}

impl Reader {
    pub(super) const fn new(response: Bytes) -> Self {
        Self(response)
    }

    pub(super) fn i32(&mut self) -> Result<i32, Failure> {
        self.0.try_get_i32().map_err(|_| malformed())
    }

    /// Reads an error code, and fails unless it is 0.
    pub(super) fn error_code(&mut self) -> Result<(), Failure> {
        ResponseError::try_from_code(self.i16()?).map_or(Ok(()), |error| Err(failure::of(error)))
    }

    fn i16(&mut self) -> Result<i16, Failure> {
        self.0.try_get_i16().map_err(|_| malformed())
    }

    /// A negative length stands for null, which is returned empty.
    fn take(&mut self, length: i32) -> Result<Bytes, Failure> {
        match length.try_into().unwrap_or(0) {
            length if length <= self.0.len() => Ok(self.0.split_to(length)),
            _ => Err(malformed()),
        }
    }

    fn string(&mut self) -> Result<Bytes, Failure> {
        let length = self.i16()?;
        self.take(length.into())
    }

    /// Each item takes some bytes, so the size of the response bounds the result.
    fn array<T, C: FromIterator<T>>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<T, Failure>,
    ) -> Result<C, Failure> {
        (0..self.i32()?).map(|_| item(self)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_stated_length_is_trusted() {
        for prefix in 0..40 {
            let bytes = [
                &[0, 0, 0, 1].repeat(10)[..prefix],
                &[0x7f, 0xff, 0xff, 0xff],
            ]
            .concat();
            let reader = || Reader::new(bytes.clone().into());
            assert!(
                metadata(reader(), 4, "t").is_err() && produced(reader(), 7).is_err(),
                "{prefix}"
            );
        }
    }
}
