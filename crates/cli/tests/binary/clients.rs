//! `pub`, `sub`, `rr` and `bench` as people type them who know `mosquitto_pub`, `mosquitto_sub` and `mosquitto_rr`.

mod bench;
mod ends;
mod lines;
mod lost_server;
mod older_server;
mod options;
