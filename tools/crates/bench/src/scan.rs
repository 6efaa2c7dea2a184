//! Measures the throughput of repeated full scans.

use std::cell::Cell;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use tandem_client::{ScanOptions, Session};
use tandem_local::throughput::RunSettings;
use tandem_os::clock;
use tandem_protocol::time::Span;

/// The results of all scans.
#[derive(Clone, Copy, Debug)]
pub struct ScanStats {
    pub records_per_second: f64,
    pub bytes_per_second: f64,
    /// Completed scans.
    pub scans: u64,
}

/// Every session scans all `keys` keys repeatedly for the length of the run.
///
/// # Errors
/// A page cannot be read, or a scan misses keys.
pub async fn drive(
    sessions: Vec<Session>,
    keys: u64,
    run_settings: RunSettings,
) -> Result<ScanStats> {
    let from = clock::now() + Span::from(run_settings.warm_up);
    let to = from + Span::from(run_settings.length);
    let (records, bytes, scans) = (Rc::<Cell<u64>>::default(), Rc::default(), Rc::default());
    let mut tasks = tokio::task::JoinSet::new();
    for session in sessions {
        let (records, bytes) = (records.clone(), Rc::<Cell<u64>>::clone(&bytes));
        let scans = Rc::<Cell<u64>>::clone(&scans);
        tasks.spawn_local(async move {
            while clock::now() < to {
                let mut scan = session.scan("key-", ScanOptions::default());
                let mut found = 0;
                while let Some(record) = scan.next().await? {
                    found += 1;
                    let now = clock::now();
                    if now >= to {
                        return Ok(());
                    }
                    if now >= from {
                        records.set(records.get() + 1);
                        let length = record.key.len() + record.value.len();
                        bytes.set(bytes.get() + length as u64);
                    }
                }
                ensure!(found >= keys, "a scan found {found} of {keys} keys");
                scans.set(scans.get() + 1);
            }
            Ok(())
        });
    }
    while let Some(ended) = tasks.join_next().await {
        ended.context("a session panicked")??;
    }
    let seconds = run_settings.length.as_secs_f64();
    Ok(ScanStats {
        records_per_second: records.get() as f64 / seconds,
        bytes_per_second: bytes.get() as f64 / seconds,
        scans: scans.get(),
    })
}
