//! Administration: scaling, membership, settings, maintenance and shutdown.

mod elastic;
mod immutable_settings;
mod maintenance;
mod membership;
mod rolling_restart;
mod settings;
mod stop_cluster;
