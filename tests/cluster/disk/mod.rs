//! Server storage: full, corrupt and outdated disks, and the data of released versions.

mod corruption;
mod each_file;
mod file_systems;
mod first_start;
mod full_disk;
mod hung_disk;
mod range_repair;
mod released_data;
mod scrub;
mod sizes;
mod space_rebalancing;
mod stale_directories;
