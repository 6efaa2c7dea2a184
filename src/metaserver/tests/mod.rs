//! Tests of the metaserver's state machine, with the fake disk and fake servers of `harness`.

use crate::harness as cluster;

mod abandoned;
mod availability;
mod causes;
mod clock;
mod cluster_stop;
mod copies;
mod damaged_logs;
mod disks;
mod durability;
mod elastic;
mod failures;
mod format;
mod full_disk;
mod generations;
mod losses;
mod membership;
mod missing_server;
mod offload;
mod raise;
mod registration;
mod repeats;
mod replication;
mod settings;
mod shutdown;
mod sizes;
mod space;
mod targets;
mod wall_clocks;
mod workers;
