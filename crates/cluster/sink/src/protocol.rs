//! Validates a destination for its protocol.

use crate::destination::Kind;
use crate::{Destination, Invalid, Shape, http, kafka, mqtt, trust};

/// A validated destination.
pub(crate) enum Protocol {
    Http(Box<http::Target>),
    Kafka(kafka::Target),
    Mqtt(mqtt::Target),
}

impl Destination {
    /// Checks everything that needs no connection.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn validate(&self) -> Result<(), Invalid> {
        self.parse()?;
        Shape::new(self).map(drop)
    }

    pub(crate) fn parse(&self) -> Result<Protocol, Invalid> {
        let protocol = match self.checked_kind()? {
            Kind::Http => Protocol::Http(Box::new(http::Target::parse(self)?)),
            Kind::Kafka => Protocol::Kafka(kafka::Target::parse(self)?),
            Kind::Mqtt => Protocol::Mqtt(mqtt::Target::parse(self)?),
        };
        trust::identity(self)?;
        self.ca.as_deref().map(trust::parse).transpose()?;
        Ok(protocol)
    }
}
