//! The metrics and the readiness probe of `tandem admin archive --metrics`.

use std::sync::{Arc, Mutex, PoisonError};

use tandem_backup::archive::ArchiveStatus;
use tandem_server::metrics::{MetricsSnapshot, MetricsSource};

pub struct ArchiverMetrics {
    pub cluster: String,
    pub status: Arc<Mutex<ArchiveStatus>>,
}

impl ArchiverMetrics {
    fn status(&self) -> ArchiveStatus {
        *self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MetricsSource for ArchiverMetrics {
    async fn snapshot(&self) -> MetricsSnapshot {
        let ArchiveStatus { bytes, oldest_ms, latest_ms, limit } = self.status();
        let mut metrics = MetricsSnapshot::new(&self.cluster);
        metrics.gauge("archive_bytes", "The size of the archive", bytes as f64);
        metrics.gauge("archive_limit_bytes", "The size limit of the archive", limit.bytes as f64);
        for (name, help, is_set) in [
            (
                "archive_retention_shortened",
                "Whether the size limit has deleted history within the retention period",
                limit.shortened_to_ms.is_some(),
            ),
            ("archive_limit_exceeded", "Whether the size limit cannot be met", limit.is_exceeded),
            ("archive_disk_full", "Whether a full disk delays the archive", limit.is_disk_full),
        ] {
            metrics.gauge(name, help, f64::from(u8::from(is_set)));
        }
        for (name, help, at_ms) in [
            ("archive_oldest_seconds", "The earliest restorable Unix time", oldest_ms),
            ("archive_latest_seconds", "The latest restorable Unix time", latest_ms),
        ] {
            at_ms.into_iter().for_each(|at_ms| metrics.gauge(name, help, at_ms as f64 / 1e3));
        }
        metrics
    }

    async fn readiness(&self) -> Result<(), String> {
        match self.status() {
            status if status.limit.is_disk_full => Err("the archive's disk is full".to_owned()),
            status => status.latest_ms.map(drop).ok_or_else(|| "no recovery point yet".to_owned()),
        }
    }
}
