//! Metrics, health checks, logs and debug bundles.

mod diagnostics;
mod metrics;
mod servers;
mod usage;
