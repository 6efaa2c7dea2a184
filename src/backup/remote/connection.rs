//! A blocking RESP2 connection. Its replies are streamed, because a snapshot can exceed RAM.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use super::tls::{self, RedisTlsFiles};
use super::url::RedisUrl;

/// A server sends empty lines while it prepares a snapshot. This is its default `repl-timeout`.
const SILENCE_MAX: Duration = Duration::from_secs(60);

const LINE_BYTES_MAX: u64 = 4 << 10;

/// The limit on a key name or a report.
const STRING_BYTES_MAX: u64 = 1 << 20;

/// The limit on the payload of `DUMP`.
const PAYLOAD_BYTES_MAX: u64 = 2 << 30;

/// The limit on the parts of a reply that is not streamed.
const REPLY_VALUES_MAX: usize = 1_024;

/// The variable from which redis-cli also takes a password.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

/// A TCP connection, with or without TLS.
pub trait RedisStream: Read + Write + Send {}

impl<S: Read + Write + Send> RedisStream for S {}

pub struct RedisConnection {
    stream: BufReader<Box<dyn RedisStream>>,
    socket: TcpStream,
}

impl RedisConnection {
    /// Connects and authenticates.
    pub fn open(
        url: &RedisUrl,
        tls: &RedisTlsFiles,
        timeout: Duration,
    ) -> io::Result<RedisConnection> {
        let mut server = RedisConnection::connect(url, tls, timeout)?;
        server.authenticate(url)?;
        Ok(server)
    }

    pub(super) fn connect(
        url: &RedisUrl,
        tls: &RedisTlsFiles,
        timeout: Duration,
    ) -> io::Result<RedisConnection> {
        let mut stream = Err(io::Error::other("the host has no address"));
        for address in (url.host_name(), url.port).to_socket_addrs()? {
            stream = stream.or_else(|_| TcpStream::connect_timeout(&address, timeout));
        }
        let stream = stream?;
        let socket = stream.try_clone()?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout.max(SILENCE_MAX)))?;
        stream.set_write_timeout(Some(timeout.max(SILENCE_MAX)))?;
        let stream: Box<dyn RedisStream> = if url.uses_tls {
            stream.set_read_timeout(Some(timeout))?;
            let secured = tls::connect(stream, url.host_name(), tls)?;
            secured.sock.set_read_timeout(Some(timeout.max(SILENCE_MAX)))?;
            Box::new(secured)
        } else {
            Box::new(stream)
        };
        Ok(RedisConnection { stream: BufReader::with_capacity(64 << 10, stream), socket })
    }

    pub(super) fn authenticate(&mut self, url: &RedisUrl) -> io::Result<()> {
        let from_variable = || std::env::var_os(PASSWORD_VARIABLE).map(OsStringExt::into_vec);
        let password = url.password.clone().or_else(from_variable);
        // A user with `nopass` must also authenticate, or the commands run as the default user.
        if password.is_some() || url.user.is_some() {
            let password = password.unwrap_or_default();
            let arguments = [Some(&b"AUTH"[..]), url.user.as_deref(), Some(&password[..])];
            self.send(&arguments.into_iter().flatten().collect::<Vec<_>>())?;
            self.reply('+')?;
        }
        // Other errors are ignored, because a user for replication may not be allowed to ping.
        self.send(&[b"PING"])?;
        if self.line()?.starts_with("-NOAUTH") {
            let message = format!(
                "the server needs a password: add it to the URL, or set {PASSWORD_VARIABLE}"
            );
            return Err(io::Error::other(message));
        }
        Ok(())
    }

    pub fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.socket.set_read_timeout(Some(timeout))
    }

    pub fn input(&mut self) -> &mut BufReader<Box<dyn RedisStream>> {
        &mut self.stream
    }

    pub fn send(&mut self, arguments: &[&[u8]]) -> io::Result<()> {
        self.send_all([arguments])
    }

    /// Sends a pipeline.
    pub fn send_all<'a, C: AsRef<[&'a [u8]]>>(
        &mut self,
        commands: impl IntoIterator<Item = C>,
    ) -> io::Result<()> {
        let mut request = Vec::new();
        for command in commands {
            write!(request, "*{}\r\n", command.as_ref().len())?;
            encode_arguments(&mut request, command.as_ref());
        }
        self.stream.get_mut().write_all(&request)?;
        self.stream.get_mut().flush()
    }

    /// Like `request`, for a command whose words are separated by spaces. An error reply fails.
    pub fn call(&mut self, command: &str) -> io::Result<Vec<String>> {
        let reply = self.request(&Vec::from_iter(command.split(' ').map(str::as_bytes)))?;
        reply.map_err(|error| io::Error::other(format!("the server refused {command}: {error}")))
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

    /// Waits for the next reply, and returns whether it is an error, without consuming it.
    pub fn is_error_next(&mut self) -> io::Result<bool> {
        Ok(self.stream.fill_buf()?.starts_with(b"-"))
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

    /// The reply to `DUMP`, which is none for a key that does not exist.
    pub fn payload(&mut self) -> io::Result<Option<Vec<u8>>> {
        let Ok(length) = u64::try_from(self.number('$')?) else { return Ok(None) };
        if length > PAYLOAD_BYTES_MAX {
            return Err(io::Error::other("the payload of a key exceeds 2 GiB"));
        }
        let mut payload = Vec::new();
        self.input().take(length).read_to_end(&mut payload)?;
        self.stream.read_exact(&mut [0; 2])?;
        Ok(Some(payload))
    }

    /// Returns the next cursor of a `SCAN`, and the names.
    pub fn scan(&mut self, cursor: &[u8]) -> io::Result<(Vec<u8>, Vec<Vec<u8>>)> {
        self.send(&[b"SCAN", cursor, b"COUNT", b"256"])?;
        self.number('*')?;
        let next = self.string()?;
        Ok((next, (0..self.number('*')?).map(|_| self.string()).collect::<io::Result<_>>()?))
    }

    fn string_of(&mut self, length: i64) -> io::Result<Vec<u8>> {
        let length = u64::try_from(length).ok().filter(|it| *it <= STRING_BYTES_MAX);
        let mut string = vec![0; length.ok_or_else(unexpected_reply)? as usize];
        self.stream.read_exact(&mut string)?;
        self.stream.read_exact(&mut [0; 2])?;
        Ok(string)
    }
}

/// Appends the elements of a command.
pub fn encode_arguments(out: &mut Vec<u8>, arguments: &[&[u8]]) {
    for argument in arguments {
        out.extend(format!("${}\r\n", argument.len()).bytes());
        out.extend_from_slice(argument);
        out.extend(b"\r\n");
    }
}

pub fn closed() -> io::Error {
    io::Error::other("the server closed the connection")
}

pub fn unexpected_reply() -> io::Error {
    io::Error::other("the server sent an invalid reply")
}
