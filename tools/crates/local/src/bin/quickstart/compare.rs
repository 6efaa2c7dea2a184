//! Reads every file back and compares it byte for byte.

use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Result, ensure};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::client::DemoClient;
use crate::concurrent;
use crate::files::SourceFile;

/// The results of the reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadStats {
    pub reads: usize,
    /// The highest read latency.
    pub latency_max: Span,
}

/// Reads all `files` once.
///
/// # Errors
/// A read fails, or one byte differs.
pub async fn once(data: &DemoClient, files: &Arc<[SourceFile]>) -> Result<ReadStats> {
    let sum = Arc::default();
    pass(data, files, &sum).await?;
    Ok(*sum.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Reads all `files` repeatedly until `task` completes.
///
/// # Errors
/// A read fails, a byte differs, or `task` fails.
pub async fn during<T>(
    data: &DemoClient,
    files: &Arc<[SourceFile]>,
    task: impl Future<Output = Result<T>>,
) -> Result<(ReadStats, T)> {
    let sum = Arc::default();
    let reading = async {
        loop {
            if let Err(error) = pass(data, files, &sum).await {
                return error;
            }
        }
    };
    let finished = tokio::select! {
        error = reading => return Err(error),
        finished = task => finished?,
    };
    let sum = *sum.lock().unwrap_or_else(PoisonError::into_inner);
    Ok((sum, finished))
}

async fn pass(
    data: &DemoClient,
    files: &Arc<[SourceFile]>,
    sum: &Arc<Mutex<ReadStats>>,
) -> Result<()> {
    let (data, sum) = (data.clone(), sum.clone());
    let read = move |file: SourceFile| {
        let (data, sum) = (data.clone(), sum.clone());
        async move {
            let begun = clock::now();
            let found = data.read(&file.key).await?;
            let waited = clock::now().since(begun);
            check(&file, found.as_deref())?;
            let mut sum = sum.lock().unwrap_or_else(PoisonError::into_inner);
            sum.reads += 1;
            sum.latency_max = sum.latency_max.max(waited);
            Ok(())
        }
    };
    concurrent::for_each(files.clone(), read).await
}

fn check(file: &SourceFile, found: Option<&[u8]>) -> Result<()> {
    let name = file.key.escape_ascii();
    ensure!(found.is_some(), "'{name}' was stored but is missing");
    ensure!(found == Some(&*file.value), "'{name}' differs from what was stored");
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: a lost or changed file is detected.
    //! Method: compare one file with nothing, with another text, and with itself.

    use super::*;

    #[test]
    fn missing_and_changed_files_are_detected() {
        let file = SourceFile { key: "a".into(), value: "text".into() };
        let error_of = |found| check(&file, found).map_err(|it| it.to_string());
        assert_eq!(error_of(None), Err("'a' was stored but is missing".to_owned()));
        assert_eq!(error_of(Some(b"test")), Err("'a' differs from what was stored".to_owned()));
        assert_eq!(error_of(Some(b"text")), Ok(()));
    }
}
