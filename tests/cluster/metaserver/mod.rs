//! Standby metaservers on etcd, and loss of the metaserver's disk or state.

mod etcd_faults;
mod full_disk;
mod rebuild;
mod standbys;
mod takeover;
