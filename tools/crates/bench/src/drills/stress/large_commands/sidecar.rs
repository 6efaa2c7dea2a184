//! A Redis sidecar of the cluster, and a blocking client that skips over large replies.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tandem_local::{CLIENT, Cluster, wait};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The commands of a pipeline that are in flight at once.
const PIPELINE_DEPTH: usize = 200;

/// The process is killed when this is dropped.
pub struct Sidecar {
    process: Child,
    socket: PathBuf,
}

pub struct Connection(BufReader<UnixStream>);

impl Sidecar {
    pub fn start(cluster: &Cluster, number: u16) -> Result<Sidecar> {
        let socket = cluster.directory().join(format!("redis-{number}.sock"));
        let mut command = cluster.client(CLIENT);
        command.arg("--resp").arg(format!("unix:{}", socket.display())).stderr(Stdio::null());
        Ok(Sidecar { process: command.spawn().context("starting a sidecar")?, socket })
    }

    pub fn connect(&self) -> Result<Connection> {
        let connect = || UnixStream::connect(&self.socket).map_err(|error| error.to_string());
        let stream = wait::until("the sidecar", TIMEOUT, connect)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Connection(BufReader::new(stream)))
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // Both fail only if the process is gone already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Connection {
    /// Returns the first line of the reply.
    pub fn call(&mut self, request: &[u8]) -> Result<String> {
        self.0.get_mut().write_all(request)?;
        self.reply()
    }

    /// Sends commands that must all succeed.
    pub fn pipeline(&mut self, requests: &[Vec<u8>]) -> Result<()> {
        for requests in requests.chunks(PIPELINE_DEPTH) {
            self.0.get_mut().write_all(&requests.concat())?;
            for _ in requests {
                let reply = self.reply()?;
                ensure!(!reply.starts_with('-'), "the sidecar replied {reply}");
            }
        }
        Ok(())
    }

    fn reply(&mut self) -> Result<String> {
        let (mut first, mut line, mut left) = (None, String::new(), 1_u64);
        while left > 0 {
            line.clear();
            ensure!(self.0.read_line(&mut line)? > 0, "the sidecar has closed the connection");
            let (kind, rest) = line.trim_end().split_at_checked(1).context("an empty reply")?;
            match (kind, rest.parse::<u64>()) {
                ("*", Ok(count)) => left += count,
                ("$", Ok(length)) => {
                    io::copy(&mut self.0.by_ref().take(length + 2), &mut io::sink())?;
                }
                _ => {}
            }
            first.get_or_insert_with(|| line.trim_end().to_owned());
            left -= 1;
        }
        Ok(first.unwrap_or_default())
    }
}

pub fn encode<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<u8> {
    let words = Vec::from_iter(words.into_iter().map(|it| format!("${}\r\n{it}\r\n", it.len())));
    format!("*{}\r\n{}", words.len(), words.concat()).into_bytes()
}
