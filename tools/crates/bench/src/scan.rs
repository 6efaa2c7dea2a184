//! Measures the throughput of repeated full scans.

use std::cell::Cell;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use tandem_client::{Client, ScanOptions};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::harness::load::LoadSpec;
use crate::harness::{Report, metrics};

/// Every session scans all `keys` keys repeatedly for the length of the run.
///
/// # Errors
/// A page cannot be read, or a scan misses keys.
pub async fn drive(client: &Client, keys: u64, load: LoadSpec) -> Result<Report> {
    let from = clock::now() + Span::from(load.warm_up);
    let to = from + Span::from(load.length);
    let [records, bytes, scans] = [0_u64; 3].map(Cell::new);
    let scan_repeatedly = async |_| {
        let session = client.session();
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
                    records.update(|count| count + 1);
                    bytes.update(|sum| sum + (record.key.len() + record.value.len()) as u64);
                }
            }
            ensure!(found >= keys, "a scan found {found} of {keys} keys");
            scans.update(|count| count + 1);
        }
        Ok(())
    };
    try_join_all((0..load.shape.sessions).map(scan_repeatedly)).await?;
    let rate = |count: &Cell<u64>| (count.get() as f64 / load.length.as_secs_f64()).round();
    Ok(metrics! {
        "op": "scan", "load": load.shape.sessions, "scans": scans.get(),
        "per_second": rate(&records), "bytes_per_second": rate(&bytes),
    })
}
