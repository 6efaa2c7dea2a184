//! Administration: scaling, membership, settings, formats, maintenance and shutdown.

mod elastic;
mod format;
mod immutable_settings;
mod maintenance;
mod membership;
mod min_token;
mod replication;
mod rolling_restart;
mod settings;
mod stop_cluster;
