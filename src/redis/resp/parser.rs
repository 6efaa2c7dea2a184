//! An incremental parser for requests: arrays of bulk strings, and inline commands.
//!
//! General RESP parsers do not fit: they reject inline commands, allow unlimited nesting, and
//! restart whenever another fragment arrives. The tests use one as a reference.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};

/// A command: its name and its arguments, never empty. A clone changes none of the arguments'
/// atomic reference counts.
pub type Args = Arc<[Bytes]>;

/// A parsed request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum RespRequest {
    Command(Args),
    /// An argument exceeded the size limit and was discarded.
    TooLong,
}

/// The maximum number of arguments, as in Redis.
const ARGS_MAX: usize = i32::MAX as usize;

/// The memory of an argument apart from its bytes, which counts towards the size of its command.
const ARG_OVERHEAD_BYTES: usize = size_of::<(usize, usize)>() + size_of::<Bytes>();

/// A connection keeps the space for this many arguments between commands.
const KEPT_ARGS_MAX: usize = 4_096;

/// An oversized argument up to this length is skipped. A longer one is a protocol error.
const SKIPPED_BYTES_MAX: usize = 512 << 20;

/// The maximum length of a line, such as an inline command.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Longer than any valid number.
const NUMBER_BYTES_MAX: usize = 32;

/// The limits before authentication.
const UNAUTHENTICATED_ARGS_MAX: usize = 10;
const UNAUTHENTICATED_ARG_BYTES_MAX: usize = 16 << 10;

/// A malformed or oversized request. The connection is closed after this error message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ProtocolError(pub String);

/// Size limits for requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestLimits {
    /// The maximum size of an argument.
    pub arg_bytes_max: usize,
    /// The maximum size of a command.
    pub command_bytes_max: usize,
}

/// The parser state of one connection.
#[derive(Debug, Default)]
pub struct RequestParser {
    pub limits: RequestLimits,
    /// The client has not authenticated yet.
    pub needs_auth: bool,
    /// Input that has not been returned as a command yet.
    pub received: BytesMut,
    /// The offset of the current command's next argument, or 0 between commands.
    at: usize,
    /// The offset and length of each argument parsed so far.
    args: Vec<(usize, usize)>,
    /// The number of arguments that are still to be parsed.
    args_missing: usize,
    /// The bytes of an oversized argument that are still to be discarded.
    skip_bytes: usize,
    is_too_long: bool,
}

impl RequestParser {
    #[must_use]
    pub fn new(limits: RequestLimits, needs_auth: bool) -> RequestParser {
        RequestParser { limits, needs_auth, ..RequestParser::default() }
    }

    /// The next command, or `None` if more input is needed.
    ///
    /// # Errors
    /// The input violates the protocol.
    pub fn next(&mut self) -> Result<Option<RespRequest>, ProtocolError> {
        while self.at == 0 {
            match self.received.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let Some((count, end)) = self.number(0, "invalid multibulk length")? else {
                        return Ok(None);
                    };
                    if count > ARGS_MAX as i64 {
                        return Err(protocol_error("invalid multibulk length"));
                    }
                    if self.needs_auth && count > UNAUTHENTICATED_ARGS_MAX as i64 {
                        return Err(protocol_error("unauthenticated multibulk length"));
                    }
                    self.args_missing = usize::try_from(count).unwrap_or(0);
                    if self.args_missing == 0 {
                        self.received.advance(end);
                    } else {
                        self.at = end;
                    }
                }
                Some(_) => match self.line()? {
                    None => return Ok(None),
                    Some(command) if command.is_empty() => {}
                    Some(command) => return Ok(Some(RespRequest::Command(command.into()))),
                },
            }
        }
        while self.args_missing > 0 {
            if !self.skip() {
                return Ok(None);
            }
            match self.received.get(self.at) {
                None => return Ok(None),
                Some(b'$') => {}
                Some(&other) => {
                    let other = char::from(other).escape_default();
                    return Err(protocol_error(&format!("expected '$', got '{other}'")));
                }
            }
            let Some((length, begin)) = self.number(self.at, "invalid bulk length")? else {
                return Ok(None);
            };
            let Ok(length) = usize::try_from(length) else {
                return Err(protocol_error("invalid bulk length"));
            };
            self.check_length(length, begin)?;
            if length > self.limits.arg_bytes_max && !self.is_payload(begin + length) {
                self.is_too_long = true;
                self.skip_bytes = length + 2;
                self.at = begin;
                self.args_missing -= 1;
                continue;
            }
            if self.received.len() < begin + length + 2 {
                return Ok(None);
            }
            self.args.push((begin, length));
            self.at = begin + length + 2;
            self.args_missing -= 1;
        }
        if !self.skip() {
            return Ok(None);
        }
        let frame_bytes = self.received.split_to(self.at).freeze();
        self.at = 0;
        let arg = |&(begin, length): &(usize, usize)| frame_bytes.slice(begin..begin + length);
        let request = match std::mem::take(&mut self.is_too_long) {
            true => RespRequest::TooLong,
            false => RespRequest::Command(self.args.iter().map(arg).collect()),
        };
        self.args.clear();
        self.args.shrink_to(KEPT_ARGS_MAX);
        Ok(Some(request))
    }

    /// The memory of the input that has not been returned as a command yet.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.received.len() + ARG_OVERHEAD_BYTES * self.args.len()
    }

    /// Whether the next argument, which ends at `end`, is the payload of a `RESTORE` that fits. A
    /// payload has a whole collection, and only its elements are values.
    fn is_payload(&self, end: usize) -> bool {
        matches!(self.args[..], [(begin, length), _, _]
            if self.received[begin..begin + length].eq_ignore_ascii_case(b"restore"))
            && end <= self.limits.command_bytes_max
    }

    /// Checks the limits for an argument of `length` bytes at offset `begin`.
    fn check_length(&self, length: usize, begin: usize) -> Result<(), ProtocolError> {
        if self.needs_auth && length > UNAUTHENTICATED_ARG_BYTES_MAX {
            return Err(protocol_error("unauthenticated bulk length"));
        }
        if length > SKIPPED_BYTES_MAX {
            return Err(protocol_error("invalid bulk length"));
        }
        let command_bytes = begin + length + ARG_OVERHEAD_BYTES * self.args.len();
        if length <= self.limits.arg_bytes_max && command_bytes > self.limits.command_bytes_max {
            let limit = self.limits.command_bytes_max;
            return Err(protocol_error(&format!(
                "the command exceeds the limit of {limit} bytes (--resp-transaction-size)"
            )));
        }
        Ok(())
    }

    /// Discards the received part of an oversized argument. Returns false if more is expected.
    fn skip(&mut self) -> bool {
        let here = self.skip_bytes.min(self.received.len() - self.at);
        if here > 0 {
            let rest = self.received.split_off(self.at + here);
            self.received.truncate(self.at);
            self.received.extend_from_slice(&rest);
            self.skip_bytes -= here;
        }
        self.skip_bytes == 0
    }

    /// Parses the length after the type byte at `at`. Also returns the offset of the next line.
    fn number(&self, at: usize, message: &str) -> Result<Option<(i64, usize)>, ProtocolError> {
        let line = &self.received[at + 1..];
        // Like Redis, this reads a whole line before it refuses one.
        let window = &line[..line.len().min(LINE_BYTES_MAX)];
        let Some(end) = window.iter().position(|&it| it == b'\r') else {
            let is_long = window.len() == LINE_BYTES_MAX;
            return if is_long { Err(protocol_error(message)) } else { Ok(None) };
        };
        if line.len() < end + 2 {
            return Ok(None);
        }
        let number = std::str::from_utf8(&line[..end]).ok().and_then(|it| it.parse().ok());
        let is_valid = end < NUMBER_BYTES_MAX && line[end + 1] == b'\n';
        let number = number.filter(|_| is_valid).ok_or_else(|| protocol_error(message))?;
        Ok(Some((number, at + 1 + end + 2)))
    }

    /// Parses an inline command.
    fn line(&mut self) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        let window = &self.received[..self.received.len().min(LINE_BYTES_MAX)];
        let Some(end) = window.iter().position(|&it| it == b'\n') else {
            let is_long = window.len() == LINE_BYTES_MAX;
            return if is_long { Err(protocol_error("too big inline request")) } else { Ok(None) };
        };
        let line = self.received.split_to(end + 1);
        let line = line[..end].strip_suffix(b"\r").unwrap_or(&line[..end]);
        split_inline(line).map(Some).ok_or_else(|| protocol_error("unbalanced quotes in request"))
    }
}

fn protocol_error(message: &str) -> ProtocolError {
    ProtocolError(format!("ERR Protocol error: {message}"))
}

/// Splits an inline command into arguments, like Redis's `sdssplitargs`. Double quotes allow
/// escapes such as `\n` and `\xHH`. Returns `None` if the quotes are unbalanced.
#[must_use]
pub fn split_inline(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut args = Vec::new();
    let mut rest = line;
    loop {
        rest = rest.trim_ascii_start();
        if rest.is_empty() {
            return Some(args);
        }
        let mut arg = Vec::new();
        while let Some((&byte, tail)) = rest.split_first() {
            match byte {
                b'"' | b'\'' => {
                    rest = quoted(byte, tail, &mut arg)?;
                    // A closing quote must be followed by whitespace.
                    if rest.first().is_some_and(|it| !it.is_ascii_whitespace()) {
                        return None;
                    }
                }
                _ if byte.is_ascii_whitespace() || byte == 0 => break,
                _ => {
                    arg.push(byte);
                    rest = tail;
                }
            }
        }
        rest = rest.strip_prefix(&[0]).unwrap_or(rest);
        args.push(arg.into());
    }
}

/// Appends the unescaped quoted text to `arg`, and returns the input after the closing quote.
fn quoted<'a>(quote: u8, mut rest: &'a [u8], arg: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        let (&byte, tail) = rest.split_first()?;
        rest = tail;
        if byte == quote {
            return Some(rest);
        }
        if byte != b'\\' {
            arg.push(byte);
            continue;
        }
        let (&escaped, tail) = rest.split_first()?;
        if quote == b'\'' {
            // Only the quote itself can be escaped.
            if escaped == b'\'' {
                rest = tail;
                arg.push(b'\'');
            } else {
                arg.push(b'\\');
            }
            continue;
        }
        rest = tail;
        let digits = rest.get(..2).and_then(|it| std::str::from_utf8(it).ok());
        match (escaped, digits.and_then(|it| u8::from_str_radix(it, 16).ok())) {
            (b'x', Some(byte)) => {
                arg.push(byte);
                rest = &rest[2..];
            }
            (b'n', _) => arg.push(b'\n'),
            (b'r', _) => arg.push(b'\r'),
            (b't', _) => arg.push(b'\t'),
            (b'b', _) => arg.push(8),
            (b'a', _) => arg.push(7),
            (other, _) => arg.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: commands are parsed regardless of fragmentation, and invalid input gets Redis's error.
    //! Method: hand-written and seeded random commands, encoded by an independent library and split
    //! at random offsets.

    use redis_protocol::resp2::{encode::extend_encode, types::BytesFrame};

    use super::*;

    const LIMITS: RequestLimits = RequestLimits { arg_bytes_max: 1_000, command_bytes_max: 10_000 };

    fn all(input: &[u8]) -> Result<Vec<Vec<String>>, ProtocolError> {
        let mut parser = RequestParser::new(LIMITS, false);
        parser.received.extend_from_slice(input);
        let mut commands = Vec::new();
        while let Some(RespRequest::Command(command)) = parser.next()? {
            let text = |it: &Bytes| String::from_utf8_lossy(it).into_owned();
            commands.push(command.iter().map(text).collect());
        }
        Ok(commands)
    }

    /// A number below `bound`, from a seeded generator.
    fn draw(state: &mut u64, bound: usize) -> usize {
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (*state >> 33) as usize % bound
    }

    /// A random argument. One in ten is near the size limit.
    fn arg(rng: &mut u64) -> Vec<u8> {
        let length = match draw(rng, 10) {
            0 => 990 + draw(rng, 20),
            _ => draw(rng, 40),
        };
        (0..length).map(|_| draw(rng, 256) as u8).collect()
    }

    #[test]
    fn fragmented_commands_are_reassembled() {
        let mut rng = 7;
        for _ in 0..200 {
            let mut sent = Vec::new();
            let mut wire = BytesMut::new();
            for _ in 0..=draw(&mut rng, 3) {
                let command: Vec<Vec<u8>> =
                    (0..=draw(&mut rng, 4)).map(|_| arg(&mut rng)).collect();
                let frame = |it: &Vec<u8>| BytesFrame::BulkString(it.clone().into());
                let args = BytesFrame::Array(command.iter().map(frame).collect());
                extend_encode(&mut wire, &args, false).expect("the buffer grows");
                let is_too_long = command.iter().any(|it| it.len() > LIMITS.arg_bytes_max);
                sent.push(if is_too_long { Vec::new() } else { command });
            }
            let mut parser = RequestParser::new(LIMITS, false);
            let mut received: Vec<Vec<Vec<u8>>> = Vec::new();
            while !wire.is_empty() {
                let piece = wire.split_to(1 + draw(&mut rng, wire.len()));
                parser.received.extend_from_slice(&piece);
                while let Some(next) = parser.next().expect("it is well formed") {
                    received.push(match next {
                        RespRequest::Command(args) => args.iter().map(|it| it.to_vec()).collect(),
                        RespRequest::TooLong => Vec::new(),
                    });
                }
            }
            assert_eq!(received, sent);
        }
    }

    #[test]
    fn inline_commands_are_parsed() {
        let typed = b"PING\r\n\r\nset key 'a b'\nSET \"a\\x41\\n\" \"\"\r\n";
        let commands = all(typed).expect("they are well formed");
        assert_eq!(commands, [vec!["PING"], vec!["set", "key", "a b"], vec!["SET", "aA\n", ""]]);
    }

    #[test]
    fn malformed_requests_get_redis_errors() {
        for (sent, message) in [
            (&b"*3000000000\r\n"[..], "invalid multibulk length"),
            (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\nfooz\r\n", "expected '$', got 'f'"),
            (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\n$-10\r\n", "invalid bulk length"),
            (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\n$2000000000\r\n", "invalid bulk length"),
            (b"*1\r\n$blabla\r\n", "invalid bulk length"),
            (b"set \"\"\"test\"\"\" test\r\n", "unbalanced quotes in request"),
        ] {
            let ProtocolError(error) = all(sent).expect_err(message);
            assert!(error.contains(message), "{error}");
        }
        let long = vec![b'x'; LINE_BYTES_MAX];
        assert!(all(&long).is_err_and(|it| it.0.contains("too big inline request")));
        assert_eq!(all(b"*0\r\n*-10\r\nPING\r\n"), Ok(vec![vec!["PING".to_owned()]]));
        assert_eq!(all(b"*11\r\n$900\r\n"), Ok(vec![]));
        let arg = [&b"$900\r\n"[..], &[b'x'; 900], b"\r\n"].concat();
        let many = [&b"*12\r\n"[..], &arg.repeat(12)].concat();
        assert!(all(&many).is_err_and(|it| it.0.contains("limit of 10000 bytes")));
    }

    #[test]
    fn a_length_is_refused_only_at_the_end_of_its_line() {
        for start in [&b"*"[..], b"*1\r\n$"] {
            let sent = |digits, end: &[u8]| all(&[start, &vec![b'0'; digits], end].concat());
            assert_eq!(sent(LINE_BYTES_MAX - 1, b""), Ok(vec![]));
            assert!(sent(LINE_BYTES_MAX, b"").is_err());
            assert!(sent(NUMBER_BYTES_MAX, b"\r\n").is_err());
        }
    }

    #[test]
    fn unauthenticated_requests_have_lower_limits() {
        for (sent, message) in [
            (&b"*100\r\n"[..], "unauthenticated multibulk length"),
            (b"*1\r\n$900000\r\n", "unauthenticated bulk length"),
        ] {
            let mut parser = RequestParser::new(LIMITS, true);
            parser.received.extend_from_slice(sent);
            assert!(parser.next().is_err_and(|it| it.0.contains(message)));
        }
    }
}
