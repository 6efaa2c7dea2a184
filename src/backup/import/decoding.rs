//! Turns the input into UTF-8, and reads ahead so that its format can be detected.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use super::signature;

/// How much of the input is used to detect its format.
pub const HEAD_BYTES: usize = 16 << 10;

/// The size of each buffer between the input and its parser.
pub const BUFFER_BYTES: usize = 8 << 10;

/// An input, with a copy of its first bytes.
pub struct PeekedInput<'a> {
    pub head: Vec<u8>,
    /// The whole input, including the head.
    pub all: Box<dyn Read + 'a>,
}

impl<'a> PeekedInput<'a> {
    /// Reads the head. A read error is returned by `all`, after the bytes that preceded it.
    pub fn raw(mut from: impl Read + 'a) -> PeekedInput<'a> {
        let mut head = Vec::new();
        let rest: Box<dyn Read> = match (&mut from).take(HEAD_BYTES as u64).read_to_end(&mut head) {
            Ok(HEAD_BYTES) => Box::new(from),
            // A terminal would wait for a second end of file.
            Ok(_) => Box::new(io::empty()),
            Err(error) => Box::new(DeferredErrorReader(error)),
        };
        PeekedInput { all: Box::new(Cursor::new(head.clone()).chain(rest)), head }
    }

    /// Decodes the input according to its byte order mark, or else `encoding`, or else as UTF-8.
    ///
    /// # Errors
    /// The input is in a known binary format.
    pub fn decoded(
        mut self,
        encoding: Option<&'static Encoding>,
    ) -> Result<PeekedInput<'a>, String> {
        signature::refuse_binary(&self.head)?;
        let (encoding, mark) =
            Encoding::for_bom(&self.head).unwrap_or((encoding.unwrap_or(UTF_8), 0));
        self.all.read_exact(&mut vec![0; mark]).map_err(|error| error.to_string())?;
        if encoding == UTF_8 {
            // The parsers validate UTF-8, because they can name the line.
            self.head.drain(..mark);
            return Ok(self);
        }
        Ok(PeekedInput::raw(Utf8Transcoder::new(self.all, encoding)))
    }
}

/// Returns an error that occurred while reading ahead.
struct DeferredErrorReader(io::Error);

impl Read for DeferredErrorReader {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::new(self.0.kind(), self.0.to_string()))
    }
}

/// Transcodes to UTF-8. A malformed sequence is an error, never a replacement character.
struct Utf8Transcoder<R> {
    from: BufReader<R>,
    decoder: Decoder,
    /// The decoder makes no progress without room for a whole character, so it never writes to the
    /// caller's buffer, which can be as small as one byte.
    output: Cursor<Vec<u8>>,
    state: TranscoderState,
}

enum TranscoderState {
    Reading,
    Ended,
    Malformed,
}

impl<R: Read> Utf8Transcoder<R> {
    fn new(from: R, encoding: &'static Encoding) -> Utf8Transcoder<R> {
        Utf8Transcoder {
            from: BufReader::with_capacity(BUFFER_BYTES, from),
            decoder: encoding.new_decoder_without_bom_handling(),
            output: Cursor::default(),
            state: TranscoderState::Reading,
        }
    }

    fn refill(&mut self) -> io::Result<()> {
        let input = self.from.fill_buf()?;
        let is_last = input.is_empty();
        let output = self.output.get_mut();
        output.resize(BUFFER_BYTES, 0);
        let (result, read, written) =
            self.decoder.decode_to_utf8_without_replacement(input, output, is_last);
        output.truncate(written);
        self.output.set_position(0);
        self.from.consume(read);
        self.state = match result {
            DecoderResult::Malformed(..) => TranscoderState::Malformed,
            DecoderResult::InputEmpty if is_last => TranscoderState::Ended,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => TranscoderState::Reading,
        };
        Ok(())
    }
}

impl<R: Read> Read for Utf8Transcoder<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.output.fill_buf()?.is_empty() {
            match self.state {
                TranscoderState::Reading => self.refill()?,
                TranscoderState::Ended => return Ok(0),
                TranscoderState::Malformed => {
                    let message = format!("is not valid {}", self.decoder.encoding().name());
                    return Err(io::Error::new(io::ErrorKind::InvalidData, message));
                }
            }
        }
        self.output.read(out)
    }
}
