//! The metrics and the readiness probe of `tandem admin archive --metrics`.

use std::sync::{Arc, Mutex, PoisonError};

use tandem_backup::archive::ArchiveStatus;
use tandem_server::metrics::{MetricsSnapshot, MetricsSource, catalog};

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
        metrics.gauge(catalog::ARCHIVE_BYTES, bytes as f64);
        metrics.gauge(catalog::ARCHIVE_LIMIT_BYTES, limit.bytes as f64);
        for (metric, is_set) in [
            (catalog::ARCHIVE_RETENTION_SHORTENED, limit.shortened_to_ms.is_some()),
            (catalog::ARCHIVE_LIMIT_EXCEEDED, limit.is_exceeded),
            (catalog::ARCHIVE_DISK_FULL, limit.is_disk_full),
        ] {
            metrics.gauge(metric, f64::from(u8::from(is_set)));
        }
        for (metric, at_ms) in [
            (catalog::ARCHIVE_OLDEST_SECONDS, oldest_ms),
            (catalog::ARCHIVE_LATEST_SECONDS, latest_ms),
        ] {
            if let Some(at_ms) = at_ms {
                metrics.gauge(metric, at_ms as f64 / 1e3);
            }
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
