//! Standby metaservers, and loss of the metaserver's disk or state.

mod discovery;
mod etcd_faults;
mod full_disk;
mod majority;
mod rebuild;
mod standbys;
mod takeover;
