//! Finds listeners that cannot be opened together.

use std::net::{IpAddr, SocketAddr};

use magpie_config::Problem;

use super::{Settings, keys};

/// Each listener whose address an earlier one takes.
#[derive(Default)]
pub(super) struct AddressClashes {
    pub(super) errors: Vec<Problem>,
    /// Some systems let listeners overlap, so at the top level that is only a warning.
    pub(super) warnings: Vec<Problem>,
}

impl AddressClashes {
    pub(super) fn find(settings: &Settings, broker: &magpie_broker::Config) -> Self {
        let others = [
            ("cluster_listen", Some(settings.cluster_listen)),
            ("http_listen", Some(settings.http_listen)),
            ("https_listen", settings.listener.https_listen),
        ];
        let others = others
            .into_iter()
            .filter_map(|(key, address)| Some((key.to_owned(), address?)));
        let endpoints = broker.endpoints().into_iter();
        let mut mqtt = endpoints.map(|it| (it.key, it.address));
        let listeners = Vec::from_iter(mqtt.next().into_iter().chain(others).chain(mqtt));
        let mut clashes = Self::default();
        for (position, (key, address)) in listeners.iter().enumerate() {
            let before = listeners[..position].iter().rev();
            let overlapping = before.filter(|(_, other)| addresses_overlap(*address, *other));
            let Some((other, taken)) = overlapping.min_by_key(|(_, other)| other != address) else {
                continue;
            };
            let is_named = [key, other].map(|it| keys::split_listener(it).is_some());
            let what = format!("{address} is also {other}; give each its own port");
            let problem = Problem::new(key.clone(), what);
            if taken != address && is_named == [false; 2] {
                clashes.warnings.push(problem);
            } else if !(other == "mqtt_listen" && key == "mqtt_plain_listen") {
                // The broker's own validation reports that pair.
                clashes.errors.push(problem);
            }
        }
        clashes
    }
}

/// Whether two listeners compete for connections. One on `[::]` takes those of IPv4 too.
pub fn addresses_overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let covers = |wide: IpAddr, narrow: IpAddr| {
        wide == narrow || (wide.is_unspecified() && (wide.is_ipv6() || narrow.is_ipv4()))
    };
    let is_same_port = one.port() != 0 && one.port() == other.port();
    is_same_port && (covers(one.ip(), other.ip()) || covers(other.ip(), one.ip()))
}
