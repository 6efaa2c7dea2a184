//! A blocking RESP2 connection. Its replies are streamed, because a snapshot can exceed RAM.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::time::Duration;

use super::tls;
use super::url::RedisUrl;

/// A server sends empty lines while it prepares a snapshot. This is its default `repl-timeout`.
const SILENCE_MAX: Duration = Duration::from_secs(60);

const LINE_BYTES_MAX: u64 = 4 << 10;

/// The limit on a key name or a report.
const STRING_BYTES_MAX: u64 = 1 << 20;

/// The limit on the parts of a reply that is not streamed.
const REPLY_VALUES_MAX: usize = 1_024;

/// The variable from which redis-cli also takes a password.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

/// A TCP connection, with or without TLS.
pub trait SourceStream: Read + Write {}

impl<S: Read + Write> SourceStream for S {}

pub struct SourceConnection {
    stream: BufReader<Box<dyn SourceStream>>,
}

impl SourceConnection {
    /// Connects and authenticates.
    pub fn open(
        url: &RedisUrl,
        ca_file: Option<&Path>,
        timeout: Duration,
    ) -> io::Result<SourceConnection> {
        let mut stream = Err(io::Error::other("the host has no address"));
        for address in (url.host_name(), url.port).to_socket_addrs()? {
            stream = stream.or_else(|_| TcpStream::connect_timeout(&address, timeout));
        }
        let stream = stream?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout.max(SILENCE_MAX)))?;
        stream.set_write_timeout(Some(timeout.max(SILENCE_MAX)))?;
        let stream: Box<dyn SourceStream> = if url.uses_tls {
            stream.set_read_timeout(Some(timeout))?;
            let secured = tls::connect(stream, url.host_name(), ca_file)?;
            secured.sock.set_read_timeout(Some(timeout.max(SILENCE_MAX)))?;
            Box::new(secured)
        } else {
            Box::new(stream)
        };
        let mut server = SourceConnection { stream: BufReader::with_capacity(64 << 10, stream) };
        let from_variable = || std::env::var_os(PASSWORD_VARIABLE).map(OsStringExt::into_vec);
        let password = url.password.clone().or_else(from_variable);
        // A user with `nopass` must also authenticate, or the commands run as the default user.
        if password.is_some() || url.user.is_some() {
            let password = password.unwrap_or_default();
            let arguments = [Some(&b"AUTH"[..]), url.user.as_deref(), Some(&password[..])];
            server.send(&arguments.into_iter().flatten().collect::<Vec<_>>())?;
            server.reply('+')?;
        }
        // Other errors are ignored, because a user for replication may not be allowed to ping.
        server.send(&[b"PING"])?;
        if server.line()?.starts_with("-NOAUTH") {
            let message = format!(
                "the server needs a password: add it to the URL, or set {PASSWORD_VARIABLE}"
            );
            return Err(io::Error::other(message));
        }
        Ok(server)
    }

    pub fn input(&mut self) -> &mut BufReader<Box<dyn SourceStream>> {
        &mut self.stream
    }

    pub fn send(&mut self, arguments: &[&[u8]]) -> io::Result<()> {
        let mut request = format!("*{}\r\n", arguments.len()).into_bytes();
        for argument in arguments {
            write!(request, "${}\r\n", argument.len())?;
            request.extend_from_slice(argument);
            request.extend_from_slice(b"\r\n");
        }
        self.stream.get_mut().write_all(&request)?;
        self.stream.get_mut().flush()
    }

    /// The next line that is not empty, without control characters.
    pub fn line(&mut self) -> io::Result<String> {
        loop {
            let mut line = Vec::new();
            match self.input().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
                Ok(0) => return Err(closed()),
                Ok(_) if !line.ends_with(b"\n") => return Err(unexpected_reply()),
                Ok(_) => line.retain(|byte| !byte.is_ascii_control()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(io::Error::other("the server does not reply"));
                }
                Err(error) => return Err(error),
            }
            if !line.is_empty() {
                return Ok(String::from_utf8_lossy(&line).into_owned());
            }
        }
    }

    /// The rest of a line that starts with `marker`.
    pub fn reply(&mut self, marker: char) -> io::Result<String> {
        let line = self.line()?;
        if let Some(error) = line.strip_prefix('-') {
            return Err(io::Error::other(format!("the server replied: {error}")));
        }
        line.strip_prefix(marker).map(str::to_owned).ok_or_else(unexpected_reply)
    }

    /// An integer, or the length of a string or an array.
    pub fn number(&mut self, marker: char) -> io::Result<i64> {
        self.reply(marker)?.parse().map_err(|_| unexpected_reply())
    }

    /// Runs a command. Returns the strings and numbers in its reply, or the server's error.
    pub fn request(&mut self, arguments: &[&[u8]]) -> io::Result<Result<Vec<String>, String>> {
        self.send(arguments)?;
        let (mut values, mut unread) = (Vec::new(), 1_i64);
        for _ in 0..REPLY_VALUES_MAX {
            let line = self.line()?;
            let length = |text: &str| text.parse::<i64>().map_err(|_| unexpected_reply());
            match line.split_at_checked(1) {
                Some(("-", error)) => return Ok(Err(error.to_owned())),
                Some(("*", count)) => unread = unread.saturating_add(length(count)?.max(0)),
                Some(("$", bytes)) => {
                    let string = self.string_of(length(bytes)?)?;
                    values.push(String::from_utf8_lossy(&string).into_owned());
                }
                Some(("+" | ":", text)) => values.push(text.to_owned()),
                _ => break,
            }
            unread -= 1;
            if unread == 0 {
                return Ok(Ok(values));
            }
        }
        Err(unexpected_reply())
    }

    pub fn string(&mut self) -> io::Result<Vec<u8>> {
        let length = self.number('$')?;
        self.string_of(length)
    }

    fn string_of(&mut self, length: i64) -> io::Result<Vec<u8>> {
        let length = u64::try_from(length).ok().filter(|it| *it <= STRING_BYTES_MAX);
        let mut string = vec![0; length.ok_or_else(unexpected_reply)? as usize];
        self.stream.read_exact(&mut string)?;
        self.stream.read_exact(&mut [0; 2])?;
        Ok(string)
    }
}

pub fn closed() -> io::Error {
    io::Error::other("the server closed the connection")
}

pub fn unexpected_reply() -> io::Error {
    io::Error::other("the server sent an invalid reply")
}
