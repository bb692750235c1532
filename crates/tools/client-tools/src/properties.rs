//! MQTT 5 properties on the command line: `-D COMMAND PROPERTY VALUE`, named as in `mosquitto_pub`.

use std::ffi::OsString;

use anyhow::{Context, bail};
use magpie_codec::{
    ConnectProperties, Disconnect, DisconnectProperties, MessageProperties, PayloadFormat, Text,
    TopicName, UserProperties,
};

/// The properties that were given, grouped by packet.
#[derive(Debug, Default)]
pub(crate) struct Properties {
    /// Whether any property was given.
    pub(crate) any: bool,
    pub(crate) connect: ConnectProperties,
    pub(crate) publish: Option<MessageProperties>,
    pub(crate) will: Option<MessageProperties>,
    pub(crate) will_delay_interval_s: u32,
    pub(crate) subscription_id: Option<u32>,
    pub(crate) subscribe_user: UserProperties,
    pub(crate) unsubscribe_user: UserProperties,
    pub(crate) disconnect: Disconnect,
}

impl Properties {
    /// Parses the concatenated arguments of all `-D` options.
    ///
    /// # Errors
    /// When a command has no such property, or a value is not valid.
    pub(crate) fn parse(words: &[String]) -> anyhow::Result<Self> {
        let mut properties = Self {
            any: !words.is_empty(),
            ..Self::default()
        };
        let mut words = words.iter().map(|word| word.trim_start_matches(SENTINEL));
        while let Some(command) = words.next() {
            let command = &command.to_lowercase();
            let property = words
                .next()
                .with_context(|| format!("-D {command} needs a property"))?;
            let property = &property.to_lowercase();
            let mut value = || {
                words
                    .next()
                    .with_context(|| format!("-D {command} {property} needs a value"))
            };
            let first = value()?;
            let second = if property == "user-property" {
                Some(value()?)
            } else {
                None
            };
            properties
                .set(command, property, first, second)
                .with_context(|| format!("-D {command} {property} {first}"))?;
        }
        Ok(properties)
    }

    fn set(
        &mut self,
        command: &str,
        property: &str,
        value: &str,
        second: Option<&str>,
    ) -> anyhow::Result<()> {
        match (command, property) {
            ("connect", _) => set_connect(&mut self.connect, property, value, second)?,
            ("publish", _) => {
                set_message(
                    self.publish.get_or_insert_default(),
                    property,
                    value,
                    second,
                )?;
            }
            ("will", "will-delay-interval") => self.will_delay_interval_s = value.parse()?,
            ("will", _) => set_message(self.will.get_or_insert_default(), property, value, second)?,
            ("subscribe", "subscription-identifier") => self.subscription_id = Some(value.parse()?),
            ("subscribe", "user-property") => {
                add_user_property(&mut self.subscribe_user, value, second)?;
            }
            ("unsubscribe", "user-property") => {
                add_user_property(&mut self.unsubscribe_user, value, second)?;
            }
            ("disconnect", _) => {
                let disconnect = self.disconnect.properties.get_or_insert_default();
                set_disconnect(disconnect, property, value, second)?;
            }
            ("subscribe" | "unsubscribe", _) => bail!("the property is not known for this command"),
            _ => bail!("the commands are {}", COMMANDS.join(", ")),
        }
        Ok(())
    }
}

/// Prefixes the values of each `-D` with a marker, so that clap does not parse one that begins with a dash as an option. clap cannot decide that
/// itself: whether a fourth word belongs to `-D` depends on the second.
pub fn mark_values(words: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut words: Vec<_> = words.into_iter().collect();
    for at in 0..words.len() {
        let [option, command, property, rest @ ..] = &mut words[at..] else {
            break;
        };
        // Unless a command follows, `-D` may be the value of another option, as in `-m -D`.
        let is_command = COMMANDS.iter().any(|it| command.eq_ignore_ascii_case(it));
        if !is_command || (option != "-D" && option != "--property") {
            continue;
        }
        let is_pair = property.eq_ignore_ascii_case("user-property");
        for value in rest.iter_mut().take(if is_pair { 2 } else { 1 }) {
            *value = OsString::from_iter([SENTINEL.as_ref(), value.as_os_str()]);
        }
    }
    words
}

/// No command-line argument can contain NUL.
const SENTINEL: &str = "\0";
const COMMANDS: [&str; 6] = [
    "connect",
    "publish",
    "will",
    "subscribe",
    "unsubscribe",
    "disconnect",
];

fn set_connect(
    connect: &mut ConnectProperties,
    property: &str,
    value: &str,
    second: Option<&str>,
) -> anyhow::Result<()> {
    let flag = || value.parse::<u8>().map(|number| number != 0);
    match property {
        "session-expiry-interval" => connect.session_expiry_interval_s = value.parse()?,
        "receive-maximum" => connect.receive_maximum = Some(value.parse()?),
        "maximum-packet-size" => connect.maximum_packet_size = Some(value.parse()?),
        "topic-alias-maximum" => connect.topic_alias_maximum = value.parse()?,
        "request-problem-information" => connect.request_problem_information = flag()?,
        "request-response-information" => connect.request_response_information = flag()?,
        "authentication-method" => connect.authentication_method = Some(Text::try_from(value)?),
        "authentication-data" => connect.authentication_data = Some(value.to_owned().into()),
        "user-property" => add_user_property(&mut connect.user_properties, value, second)?,
        _ => bail!("the property is not known for this command"),
    }
    Ok(())
}

fn set_message(
    message: &mut MessageProperties,
    property: &str,
    value: &str,
    second: Option<&str>,
) -> anyhow::Result<()> {
    match property {
        "payload-format-indicator" => {
            message.payload_format = Some(PayloadFormat::new(value.parse::<u8>()? != 0));
        }
        "message-expiry-interval" => message.expiry_interval_s = Some(value.parse()?),
        "content-type" => message.content_type = Some(Text::try_from(value)?),
        "response-topic" => message.response_topic = Some(TopicName::try_from(value)?),
        "correlation-data" => message.correlation_data = Some(value.to_owned().into()),
        "user-property" => add_user_property(&mut message.user_properties, value, second)?,
        _ => bail!("the property is not known for this command"),
    }
    Ok(())
}

fn set_disconnect(
    disconnect: &mut DisconnectProperties,
    property: &str,
    value: &str,
    second: Option<&str>,
) -> anyhow::Result<()> {
    match property {
        "session-expiry-interval" => disconnect.session_expiry_interval_s = Some(value.parse()?),
        "user-property" => add_user_property(&mut disconnect.user_properties, value, second)?,
        _ => bail!("the property is not known for this command"),
    }
    Ok(())
}

fn add_user_property(
    user: &mut UserProperties,
    name: &str,
    value: Option<&str>,
) -> anyhow::Result<()> {
    user.push((
        Text::try_from(name)?,
        Text::try_from(value.unwrap_or_default())?,
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::num::NonZeroU16;

    use clap::{Args as _, Command};

    use super::*;
    use crate::PubArgs;

    fn parse(line: &str) -> anyhow::Result<Properties> {
        let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        Properties::parse(&words)
    }

    #[test]
    fn properties_go_to_their_packets() {
        let line = "connect receive-maximum 7 PUBLISH user-property a b publish Content-Type text/plain \
                    will will-delay-interval 3 subscribe subscription-identifier 9";
        let properties = parse(line).unwrap();
        assert_eq!(properties.connect.receive_maximum, NonZeroU16::new(7));
        let publish = properties.publish.unwrap();
        assert_eq!(publish.user_properties[0].1, "b");
        assert_eq!(publish.content_type.unwrap(), "text/plain");
        assert_eq!(properties.will_delay_interval_s, 3);
        assert_eq!(properties.subscription_id, Some(9));
    }

    #[test]
    fn values_may_begin_with_a_dash() {
        let line = "magpie pub -m -D -D publish user-property -a -b --property publish content-type --c -t a";
        let words = mark_values(line.split(' ').map(OsString::from));
        let command = Command::new("magpie").subcommand(PubArgs::augment_args(Command::new("pub")));
        let matches = command.try_get_matches_from(words).unwrap();
        let matches = matches.subcommand_matches("pub").unwrap();
        let words: Vec<String> = matches.get_many("properties").unwrap().cloned().collect();
        let publish = Properties::parse(&words).unwrap().publish.unwrap();
        assert_eq!(publish.user_properties[0].0, "-a");
        assert_eq!(publish.user_properties[0].1, "-b");
        assert_eq!(publish.content_type.unwrap(), "--c");
    }

    #[test]
    fn mistakes_are_named() {
        for (line, part) in [
            ("publish content-type", "needs a value"),
            ("publish user-property a", "needs a value"),
            ("publish nonsense 1", "publish nonsense 1"),
            ("connect receive-maximum 0", "receive-maximum 0"),
            ("ping a b", "the commands are"),
        ] {
            let error = format!("{:#}", parse(line).unwrap_err());
            assert!(error.contains(part), "{line}: {error}");
        }
        assert!(!parse("").unwrap().any);
    }
}
