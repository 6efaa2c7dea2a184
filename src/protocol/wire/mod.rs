//! The wire format: encodes and decodes messages, without IO.
//!
//! Every message has a frame of its own (`frame`), whose length is limited by its kind (`limits`).
//! No received bytes can cause a panic, or an allocation beyond their kind's limit. A frame must
//! decode completely: extra bytes are an error, so that versions cannot diverge unnoticed. The
//! major version is in the ALPN, the minor one in `Hello` (`hello`). `compat` converts messages
//! for peers of older versions.
//!
//! ```text
//!   message --encode_*--> BytesMut ~~~~> BytesMut --Decoder::batch--> Frame --decode_*--> message
//! ```

pub mod compat;
pub mod executor;
mod frame;
mod hello;
mod limits;
mod message;
mod peer;
mod pieces;
mod raw;
mod reply;
mod request;
#[cfg(test)]
mod tests;

pub use frame::{
    Frame, FrameBuf, FrameDecoder, HEAD_BYTES, SharedFrames, WireError, frame_bytes, request_of,
};
pub use hello::{
    AcceptingNode, HelloRefusal, VERSION_MAX, VERSION_MIN, check_identity, check_version,
    client_hello, is_status_link,
};
pub use limits::{DATAGRAM_BYTES_MAX, Kind, Limits};
pub use message::{
    decode_cluster_answer, decode_cluster_request, decode_hello, decode_hello_ack,
    decode_hello_refused, decode_lane, decode_to_meta, decode_to_server, decode_voter_report,
    encode_cluster_answer, encode_cluster_request, encode_hello, encode_hello_ack,
    encode_hello_refused, encode_lane, encode_to_meta, encode_to_server, encode_voter_report,
};
pub use peer::{decode_peer, encode_peer, is_large_peer, peer_pieces};
pub use pieces::{VectoredBuffer, find};
pub use reply::{decode_reply, encode_reply, is_large_reply, reply_pieces};
pub use request::{command_pieces, decode_command, encode_command, is_large_command};
