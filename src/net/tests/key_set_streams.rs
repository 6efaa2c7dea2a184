//! Goal: each key set has its own stream, without head-of-line blocking between streams.
//! Method: a peer that reads one stream but not the other.

use bytes::BytesMut;
use quinn::{RecvStream, SendStream};
use tandem_protocol::types::KeySet;
use tandem_protocol::wire::{self, FrameBuf, FrameDecoder, Kind, Limits};

use super::fixture::*;
use super::traffic::{chunk, pair, run_of};
use crate::connection::lanes::{FirstFrameError, read_first_frame};
use crate::*;

/// More than the flow control window of a stream.
const MEBIBYTES: usize = 6;

/// A stream that the peer has opened. The send half is kept, because dropping it would close the
/// connection.
struct AcceptedStream {
    recv: RecvStream,
    received: BytesMut,
    send: SendStream,
}

async fn next(stream: &mut AcceptedStream, kind: Kind) -> FrameBuf {
    let decoder = FrameDecoder::new(Limits::default());
    match read_first_frame(&mut stream.recv, &mut stream.received, &decoder, &[kind]).await {
        Ok(frame) => frame,
        Err(FirstFrameError::Read(error)) => panic!("the stream ended: {error}"),
        Err(FirstFrameError::Wire(error)) => panic!("no {kind:?}: {error}"),
    }
}

/// Accepts the next stream, which must be the one for `set`.
async fn stream(accepted: &QuicConnection, set: KeySet) -> AcceptedStream {
    let (send, recv) = accepted.quic().accept_bi().await.expect("a stream");
    let mut stream = AcceptedStream { recv, received: BytesMut::new(), send };
    let name = next(&mut stream, Kind::Lane).await;
    assert_eq!(wire::decode_lane(&name), Ok(set));
    stream
}

#[test]
fn a_full_stream_does_not_block_others() {
    on_one_thread(async {
        let pair = pair(EndpointOptions::default()).await;
        let _events = tap(pair.dialled.clone());
        for _ in 0..MEBIBYTES {
            pair.dialled
                .send(StreamLane::Set(KeySet(1)), |out, limits| {
                    wire::encode_peer(out, limits, &chunk())
                })
                .expect("open");
        }
        let mut full = stream(&pair.accepted, KeySet(1)).await;
        for number in 0..100 {
            send_numbered(&pair.dialled, KeySet(2), number).expect("open");
        }
        let mut other = stream(&pair.accepted, KeySet(2)).await;
        for number in 0..100 {
            assert_eq!(run_of(&next(&mut other, Kind::Peer).await), number);
        }
        assert!(pair.dialled.queued_bytes() > 1 << 20, "the first stream is full");
        send_numbered(&pair.dialled, KeySet(1), 7).expect("open");
        for _ in 0..MEBIBYTES {
            assert_eq!(wire::decode_peer(&next(&mut full, Kind::Peer).await), Ok(chunk()));
        }
        assert_eq!(
            run_of(&next(&mut full, Kind::Peer).await),
            7,
            "the message that arrived while it was full"
        );
        assert_eq!(pair.dialled.queued_bytes(), 0);
    });
}

#[test]
fn the_accepting_side_knows_which_key_sets_have_a_stream() {
    on_one_thread(async {
        let pair = pair(EndpointOptions::default()).await;
        let (_events, mut at_accepter) = (tap(pair.dialled.clone()), tap(pair.accepted.clone()));
        assert!(!pair.accepted.has_lane(KeySet(5)));
        send_numbered(&pair.dialled, KeySet(5), 1).expect("open");
        next_frame(&mut at_accepter).await;
        assert!(pair.accepted.has_lane(KeySet(5)) && !pair.accepted.has_lane(KeySet(6)));
    });
}

#[test]
fn frames_before_the_end_of_a_stream_are_delivered() {
    on_one_thread(async {
        let pair = pair(EndpointOptions::default()).await;
        let mut events = tap(pair.dialled.clone());
        send_numbered(&pair.dialled, KeySet(1), 1).expect("open");
        let mut stream = stream(&pair.accepted, KeySet(1)).await;
        // The last message and the end of the stream arrive in one packet.
        let mut bytes = BytesMut::new();
        wire::encode_peer(&mut bytes, &Limits::default(), &numbered(KeySet(1), 2)).expect("short");
        stream.send.write_chunk(bytes.freeze()).await.expect("open");
        stream.send.finish().expect("open");
        assert_eq!(run_of(&next_frame(&mut events).await.1), 2);
        assert_eq!(events.recv().await, Some(HandlerEvent::BatchEnd), "all of it is acted on");
        assert_eq!(end(&mut events).await, CloseReason::StreamEnded);
    });
}
