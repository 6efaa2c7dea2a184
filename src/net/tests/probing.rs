//! Goal: both sides of a client connection keep sending through an outage, although lost packets
//! fill their congestion windows, and all data arrives afterwards.
//! Method: a relay counts and drops the server's packets. QUIC alone doubles the time between
//! its retransmissions, so the connection would time out long before the awaited number.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use tandem_protocol::types::KeySet;
use tandem_protocol::wire;
use tokio::net::UdpSocket;

use super::fixture::*;
use super::traffic::chunk;
use crate::*;

/// The number of intervals between probes in which the server must send something.
const AWAITED_RESPONSES: u32 = 20;

/// Forwards packets between one client and `server`, and counts those of the server that it drops.
async fn relay(
    socket: UdpSocket,
    server: SocketAddr,
    is_cut: Rc<Cell<bool>>,
    dropped: Rc<Cell<u32>>,
) {
    let (mut client, mut packet) = (server, vec![0; 1 << 16]);
    while let Ok((length, from)) = socket.recv_from(&mut packet).await {
        if from != server {
            client = from;
        } else if is_cut.get() {
            dropped.update(|it| it + 1);
            continue;
        }
        let to = if from == server { client } else { server };
        socket.send_to(&packet[..length], to).await.expect("loopback accepts packets");
    }
}

#[test]
fn probes_pass_full_congestion_windows() {
    on_one_thread(async {
        let (mut server, dialler) = server_and_dialler(CLIENT);
        let socket = UdpSocket::bind(loopback()).await.expect("a free port");
        let address = socket.local_addr().expect("a bound socket");
        let (is_cut, dropped) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(0)));
        tokio::task::spawn_local(relay(socket, server.address, is_cut.clone(), dropped.clone()));
        let client = dialler.dial(address, &identity(SERVER_1), client_hello()).await;
        let client = client.expect("accepted");
        let accepted = server.connections.recv().await.expect("a connection");
        let (mut at_client, mut at_server) = (tap(client.clone()), tap(accepted.clone()));
        let send = |connection: &QuicConnection, message| {
            connection
                .send(StreamLane::Control, |out, limits| wire::encode_peer(out, limits, &message))
                .expect("open");
        };

        is_cut.set(true);
        send(&client, chunk());
        send(&accepted, chunk());
        // The server responds only to a probe that arrives, and only if its own window allows it.
        let mut answered = 0;
        let probe = || {
            answered += u32::from(dropped.take() > 0);
            is_cut.set(answered < AWAITED_RESPONSES);
            send(&client, numbered(KeySet(0), 0));
            true
        };
        client.probe_until_acknowledged(probe).await;

        assert!(answered >= AWAITED_RESPONSES, "probing ended during the outage");
        next_frame(&mut at_client).await;
        next_frame(&mut at_server).await;
    });
}
