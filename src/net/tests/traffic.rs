//! Goal: frames arrive exactly once and in order on their lane; both sides report the same close
//! reason; a peer that does not read causes bounded memory use.
//! Method: pairs of connections whose handlers record every call.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::mpsc;

use bytes::{BufMut, Bytes};
use tandem_protocol::message::PeerMessage;
use tandem_protocol::types::{CopyRunId, Epoch, KeySet, Op, Record, Revision};
use tandem_protocol::wire::{self, Frame, FrameBuf, Kind, WireError};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::fixture::*;
use crate::*;

/// Both ends of a replication link, the dialling one first, with the endpoints that keep it alive.
pub(super) struct ConnectedPair {
    pub(super) dialled: QuicConnection,
    pub(super) accepted: QuicConnection,
    server: TestServer,
    _dialler: QuicEndpoint,
}

pub(super) async fn pair(options: EndpointOptions) -> ConnectedPair {
    let authority = TestCa::new("demo");
    let mut server = listen(authority.credentials(SERVER_1), options.clone());
    let dialler = dialler(authority.credentials(SERVER_2), options);
    let dialled = dialler.dial(server.address, &identity(SERVER_1), hello()).await;
    let accepted = server.connections.recv().await.expect("a connection");
    ConnectedPair { dialled: dialled.expect("accepted"), accepted, server, _dialler: dialler }
}

pub(super) fn run_of(frame: &FrameBuf) -> u64 {
    match wire::decode_peer(frame).expect("a good message") {
        PeerMessage::RunLost { run, .. } => run.0,
        other => panic!("never sent: {other:?}"),
    }
}

/// Receives 0..count on each of `sets`, in order.
async fn expect_all(events: &mut UnboundedReceiver<HandlerEvent>, sets: u16, count: u64) {
    let mut next = vec![0; usize::from(sets)];
    for _ in 0..u64::from(sets) * count {
        let (lane, frame) = next_frame(events).await;
        let StreamLane::Set(set) = lane else { panic!("nothing was sent on {lane:?}") };
        let number = &mut next[usize::from(set.0)];
        assert_eq!(run_of(&frame), *number, "order on {set}");
        *number += 1;
    }
    assert!(next.iter().all(|&number| number == count));
}

/// A message of a mebibyte.
pub(super) fn chunk() -> PeerMessage {
    let value = Bytes::from(vec![9; 1 << 20]);
    let record = Record { key: Bytes::from_static(b"k"), value, revision: Revision::default() };
    PeerMessage::LegacyCopyChunk {
        set: KeySet(1),
        run: CopyRunId(1),
        after: None,
        through: None,
        read_at: Op(1),
        records: vec![record],
    }
}

fn send_mebibytes(connection: &QuicConnection, count: usize) {
    let chunk = chunk();
    for _ in 0..count {
        connection
            .send(StreamLane::Control, |out, limits| wire::encode_peer(out, limits, &chunk))
            .expect("open");
    }
}

#[test]
fn each_lane_keeps_its_order_in_both_directions() {
    on_one_thread(async {
        let pair = pair(EndpointOptions::default()).await;
        let mut at_dialler = tap(pair.dialled.clone());
        let mut at_accepter = tap(pair.accepted.clone());
        // Messages that the accepting side sends on a lane before the other side opened it wait.
        for number in 0..300 {
            for set in 0..20 {
                send_numbered(&pair.accepted, KeySet(set), number).expect("open");
            }
        }
        for number in 0..300 {
            for set in 0..20 {
                send_numbered(&pair.dialled, KeySet(set), number).expect("open");
            }
        }
        expect_all(&mut at_accepter, 20, 300).await;
        expect_all(&mut at_dialler, 20, 300).await;
    });
}

/// Handles one frame at a time, however many arrive at once.
struct SlowHandler {
    waiting: VecDeque<u64>,
    done: UnboundedSender<u64>,
}

impl FrameHandler for SlowHandler {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.waiting.push_back(run_of(&frame.into()));
        Ok(())
    }

    fn on_batch_end(&mut self) {
        if let Some(number) = self.waiting.pop_front() {
            // The receiver exists until all frames have arrived.
            let _ = self.done.send(number);
        }
    }

    fn is_behind(&self) -> bool {
        !self.waiting.is_empty()
    }
}

#[test]
fn a_handler_that_is_behind_finishes_without_new_frames() {
    on_one_thread(async {
        let pair = pair(EndpointOptions::default()).await;
        let (done, mut numbers) = unbounded_channel();
        let slow = SlowHandler { waiting: VecDeque::new(), done };
        tokio::task::spawn_local(pair.accepted.clone().run(slow));
        let _events = tap(pair.dialled.clone());
        for number in 0..9 {
            send_numbered(&pair.dialled, KeySet(1), number).expect("it is open");
        }
        for number in 0..9 {
            assert_eq!(numbers.recv().await, Some(number));
        }
    });
}

#[test]
fn large_frames_and_datagrams_arrive_intact() {
    on_one_thread(async {
        let pair = pair(EndpointOptions::default()).await;
        let mut events = tap(pair.accepted);
        let _alive = tap(pair.dialled.clone());
        let chunk = chunk();
        send_mebibytes(&pair.dialled, 8);
        for _ in 0..8 {
            let (lane, frame) = next_frame(&mut events).await;
            assert_eq!(lane, StreamLane::Control);
            assert_eq!(wire::decode_peer(&frame).as_ref(), Ok(&chunk));
        }
        let beacon = |count| PeerMessage::Grant {
            number: 1,
            sent: Default::default(),
            sets: vec![(KeySet(300), Epoch(300), Op(300)); count],
        };
        let send = |message: PeerMessage| {
            pair.dialled.send_datagram(|out, limits| wire::encode_peer(out, limits, &message))
        };
        send(beacon(100)).expect("fits a packet");
        let received = loop {
            match events.recv().await {
                Some(HandlerEvent::Datagram(frame)) => break wire::decode_peer(&frame),
                Some(HandlerEvent::BatchEnd) => {}
                other => panic!("no datagram but {other:?}"),
            }
        };
        assert_eq!(received, Ok(beacon(100)));
        let refused = send(beacon(2_000)).expect_err("beyond any packet");
        assert!(matches!(refused, SendError::DatagramTooLarge { .. }), "{refused}");
    });
}

#[test]
fn a_frame_with_an_excessive_length_closes_the_connection() {
    on_one_thread(async {
        let pair = pair(EndpointOptions::default()).await;
        let mut at_dialler = tap(pair.dialled.clone());
        let mut at_accepter = tap(pair.accepted);
        let claim = |out: &mut bytes::BytesMut| {
            out.put_u32_le(u32::MAX);
            out.put_u8(Kind::Peer as u8);
            Ok(())
        };
        pair.dialled.send(StreamLane::Set(KeySet(3)), |out, _| claim(out)).expect("open");
        let reason = end(&mut at_accepter).await;
        assert!(
            matches!(reason, CloseReason::Wire(WireError::TooLong { kind: Kind::Peer, .. })),
            "{reason}"
        );
        let CloseReason::ByPeer { code: 3, text } = end(&mut at_dialler).await else {
            panic!("the dialling side did not get the reason");
        };
        assert!(text.contains("Peer frame of 4294967295 bytes"), "{text}");
        let refused = send_numbered(&pair.dialled, KeySet(3), 1).expect_err("closed");
        assert!(matches!(refused, SendError::Closed(CloseReason::ByPeer { .. })), "{refused}");
    });
}

#[test]
fn a_request_that_is_too_long_is_skipped() {
    const BYTES: usize = 5 << 20;
    on_one_thread(async {
        let pair = pair(EndpointOptions::default()).await;
        let _alive = tap(pair.dialled.clone());
        let mut events = tap(pair.accepted);
        let request = |out: &mut bytes::BytesMut| {
            out.put_u32_le(u32::try_from(BYTES + 9).expect("a few MiB"));
            out.put_u8(Kind::Request as u8);
            out.put_u64_le(77);
            out.put_bytes(1, BYTES);
            Ok(())
        };
        pair.dialled.send(StreamLane::Control, |out, _| request(out)).expect("open");
        send_mebibytes(&pair.dialled, 1);
        loop {
            match events.recv().await {
                Some(HandlerEvent::TooLong(77)) => break,
                Some(HandlerEvent::BatchEnd) => {}
                other => panic!("no request that is too long but {other:?}"),
            }
        }
        let (_, frame) = next_frame(&mut events).await;
        assert_eq!(wire::decode_peer(&frame).as_ref(), Ok(&chunk()), "the next frame is intact");
    });
}

#[test]
fn the_first_close_reason_is_kept_and_reaches_the_peer() {
    on_one_thread(async {
        let pair = pair(EndpointOptions::default()).await;
        let (mut at_dialler, mut at_accepter) =
            (tap(pair.dialled.clone()), tap(pair.accepted.clone()));
        pair.accepted.close(CloseReason::ProtocolViolation("it lied"));
        pair.accepted.close(CloseReason::Done);
        assert_eq!(end(&mut at_accepter).await, CloseReason::ProtocolViolation("it lied"));
        let text = "protocol violation: it lied".to_owned();
        assert_eq!(end(&mut at_dialler).await, CloseReason::ByPeer { code: 2, text });
    });
}

#[test]
fn shutdown_notifies_the_peer() {
    on_one_thread(async {
        let pair = pair(EndpointOptions::default()).await;
        let mut at_dialler = tap(pair.dialled);
        let _at_accepter = tap(pair.accepted);
        pair.server.endpoint.shutdown().await;
        let text = "the process is shutting down".to_owned();
        assert_eq!(end(&mut at_dialler).await, CloseReason::ByPeer { code: 1, text });
    });
}

#[test]
fn a_peer_that_does_not_read_is_closed_at_the_limit() {
    on_one_thread(async {
        let queue_bytes_max = 1 << 20;
        let options = EndpointOptions { queue_bytes_max, ..EndpointOptions::default() };
        let pair = pair(options).await;
        // The accepting side never runs its connection, so nothing is read.
        let mut at_dialler = tap(pair.dialled.clone());
        let chunk = vec![0; 64 << 10];
        let mut sent = 0;
        let refused = loop {
            let put = |out: &mut bytes::BytesMut| {
                out.put_slice(&chunk);
                Ok(())
            };
            match pair.dialled.send(StreamLane::Control, |out, _| put(out)) {
                Ok(()) => sent += chunk.len(),
                Err(refused) => break refused,
            }
            assert!(pair.dialled.queued_bytes() <= queue_bytes_max + chunk.len());
            // Let QUIC accept as much as its windows allow.
            let before = pair.dialled.queued_bytes();
            for _ in 0..1_000 {
                tokio::task::yield_now().await;
                if pair.dialled.queued_bytes() < before {
                    break;
                }
            }
        };
        assert!(matches!(refused, SendError::Closed(CloseReason::SlowPeer { .. })), "{refused}");
        assert!(sent > 2 << 20, "the flow control window was filled first: {sent}");
        assert!(matches!(end(&mut at_dialler).await, CloseReason::SlowPeer { .. }));
        assert_eq!(pair.dialled.queued_bytes(), 0, "the queue was dropped");
        drop(pair.accepted);
    });
}

#[test]
fn a_task_that_waits_for_a_drained_queue_is_woken_by_progress_and_by_close() {
    on_one_thread(async {
        for is_read in [true, false] {
            let pair = pair(EndpointOptions::default()).await;
            let _at_dialler = tap(pair.dialled.clone());
            // More than the network buffers for a peer that does not read.
            send_mebibytes(&pair.dialled, 16);
            let waiting = pair.dialled.clone();
            // A separate task, which nothing else wakes.
            let drained =
                tokio::task::spawn_local(async move { waiting.drained_to(1 << 20).await });
            tokio::task::yield_now().await;
            assert!(!drained.is_finished(), "{} wait", pair.dialled.queued_bytes());
            let at_accepter = is_read.then(|| tap(pair.accepted.clone()));
            if !is_read {
                pair.dialled.close(CloseReason::Done);
            }
            let woken = tokio::time::timeout(std::time::Duration::from_secs(20), drained).await;
            woken.expect("it is woken").expect("it does not panic");
            assert!(pair.dialled.queued_bytes() <= 1 << 20);
            let sent = pair.dialled.send(StreamLane::Control, |_, _| Ok(()));
            assert_eq!(sent.is_ok(), is_read, "it drained because it was read: {sent:?}");
            drop(at_accepter);
        }
    });
}

/// Runs server 1 on its own thread and runtime. On request, the server crashes without closing its
/// connections.
fn crashable_server(
    address: SocketAddr,
    credentials: std::sync::Arc<TlsCredentials>,
) -> (SocketAddr, tokio::sync::oneshot::Sender<()>, std::thread::JoinHandle<()>) {
    let (crash, received) = tokio::sync::oneshot::channel();
    let (listening, address_of) = mpsc::channel();
    let thread = std::thread::spawn(move || {
        on_one_thread(async move {
            let options =
                EndpointOptions { reset_seed: Some([5; 32]), ..EndpointOptions::default() };
            let mut server = listen_at(address, credentials, options);
            listening.send(server.address).expect("the test waits");
            tokio::select! {
                _ = received => {}
                _ = async {
                    while let Some(connection) = server.connections.recv().await {
                        drop(tap(connection));
                    }
                } => {}
            }
        });
    });
    (address_of.recv().expect("it listens"), crash, thread)
}

/// Restarts a server that has `count` connections, and checks the close reason of each.
fn assert_restart_is_noticed(count: usize) {
    const AT_A_TIME: usize = 25;
    let authority = TestCa::new("demo");
    let server = authority.credentials(SERVER_1);
    let (address, crash, thread) = crashable_server(loopback(), server.clone());
    on_one_thread(async {
        let dialler = dialler(authority.credentials(SERVER_2), EndpointOptions::default());
        let dialler = std::rc::Rc::new(dialler);
        let mut connections = Vec::new();
        while connections.len() < count {
            let mut dials = tokio::task::JoinSet::new();
            for _ in 0..AT_A_TIME.min(count) {
                let dialler = dialler.clone();
                dials.spawn_local(async move {
                    dialler.dial(address, &identity(SERVER_1), hello()).await.expect("accepted")
                });
            }
            connections.extend(dials.join_all().await.into_iter().map(tap));
        }
        crash.send(()).expect("it runs");
        thread.join().expect("it finishes");
        let (_, crash, thread) = crashable_server(address, server);
        for (number, events) in connections.iter_mut().enumerate() {
            // Without a stateless reset, the reason would be a timeout.
            assert_eq!(end(events).await, CloseReason::Restarted, "connection {number}");
        }
        crash.send(()).expect("it runs");
        thread.join().expect("it finishes");
    });
}

#[test]
fn a_restart_is_noticed_at_once() {
    assert_restart_is_noticed(1);
}

#[test]
fn a_thousand_connections_notice_a_restart_at_once() {
    assert_restart_is_noticed(1_000);
}
