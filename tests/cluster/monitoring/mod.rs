//! Metrics, health checks, logs and debug bundles.

mod diagnostics;
mod metrics;
mod usage;
