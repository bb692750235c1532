//! Tests with receivers on loopback.
