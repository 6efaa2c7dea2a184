//! `SYNC`: sends an RDB file of all keys and closes the connection, for `redis-cli --rdb`.

use std::fs::File;
use std::io::{self, Read};
use std::pin::pin;
use std::time::Duration;

use super::RespConnection;
use crate::execution::shared::offload::offload;
use crate::resp::reply::RespReply;

/// While the snapshot is taken, empty lines keep the client from timing out.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

const CHUNK_BYTES: u64 = 1 << 20;

impl RespConnection {
    pub(super) async fn send_snapshot(&mut self) {
        let shared = self.server.shared.clone();
        // The permit bounds the temporary files, so it lasts until the file is sent.
        let permit = shared.snapshot_permit.try_acquire();
        let taken = match (shared.snapshot_source(&self.server.user), &permit) {
            (Some(source), Ok(_)) => self.keeping_alive(offload(move || source())).await,
            (Some(_), Err(_)) => Err("another client is getting one".to_owned()),
            (None, _) => Err("this sidecar has no source for it".to_owned()),
        };
        match taken {
            Ok(file) => match self.send_file(file).await {
                Ok(()) => self.socket.is_closing = true,
                Err(_) => self.socket.abort(),
            },
            Err(cause) => {
                let error = RespReply::error(format!("ERR cannot take a snapshot: {cause}"));
                self.socket.reply(error).await;
            }
        }
    }

    async fn keeping_alive<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let output = &mut self.socket.output;
        loop {
            if let Ok(result) = tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut work).await {
                return result;
            }
            output.buffer.extend_from_slice(b"\n");
            output.try_write();
        }
    }

    async fn send_file(&mut self, mut file: File) -> io::Result<()> {
        let output = &mut self.socket.output;
        let timeout = self.server.cluster.options.timeout;
        let mut chunk = format!("${}\r\n", file.metadata()?.len()).into_bytes();
        while !chunk.is_empty() && !output.is_broken() {
            output.buffer.extend_from_slice(&chunk);
            while !output.buffer.is_empty() && !output.is_broken() {
                tokio::time::timeout(timeout, output.write_some()).await?;
            }
            let read = move || {
                let mut chunk = Vec::new();
                file.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk).map(|_| (file, chunk))
            };
            (file, chunk) = offload(read).await?;
        }
        if output.is_broken() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }
}
