//! Those who act on the cluster, through its public interfaces only: devices, backends, a sink's receiver, and faults.

pub(crate) mod backend;
pub(crate) mod device;
pub(crate) mod faults;
pub(crate) mod receiver;
mod session;
