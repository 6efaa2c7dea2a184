//! The frames between a server and a script executor: a length of four bytes, and a message.
//!
//! Both processes run the same binary, so the encoding has no version.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::encoding::encode_after;

/// The argument that makes the binary run as an executor.
pub const EXECUTOR_ARGUMENT: &str = "--script-executor";

/// The longest message from an executor.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

pub const LENGTH_BYTES: usize = size_of::<u32>();

/// An executor's first message: the ID of the thread that runs scripts, or why it cannot enter its
/// sandbox.
pub type Started = Result<i32, String>;

/// Returns the frame of a message.
///
/// # Panics
/// If the message has 4 GiB.
#[must_use]
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(256);
    frame.resize(LENGTH_BYTES, 0);
    let mut frame = encode_after(frame, message);
    let length = u32::try_from(frame.len() - LENGTH_BYTES).expect("all messages are bounded");
    frame[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    frame
}

/// The length of the message that follows.
#[must_use]
pub fn length(prefix: [u8; LENGTH_BYTES]) -> usize {
    u32::from_le_bytes(prefix) as usize
}

/// Returns `None` unless the bytes are exactly one message.
#[must_use]
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    postcard::take_from_bytes(body).ok().filter(|(_, rest)| rest.is_empty()).map(|(it, _)| it)
}
