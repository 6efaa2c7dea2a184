//! The sidecar processes, and the stalls that are injected into one sidecar at a time.

use std::net::{Ipv4Addr, TcpStream};
use std::ops::Range;
use std::os::unix::process::CommandExt;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result};
use tandem_local::{CLIENT, wait};
use tandem_protocol::time::Span;
use tandem_sim::rng::Rng;

use super::connection::RedisConnection;
use super::users::{log_in, users_file};
use crate::apps::{AppContext, kill_running};
use crate::nodes::{Edge, Node, SIDECARS};
use crate::relay::Impairment;
use crate::shuffle_bag::ShuffleBag;

/// The sidecars' `--timeout`.
pub const TIMEOUT: Span = Span::from_millis(500);

/// The length of a stall: long enough for a command that is sent after its start to time out.
const STALL: Range<Span> = Span::from_millis(800)..Span::from_millis(1_600);

/// The time between two stalls.
const STALL_INTERVAL: Range<Span> = Span::from_millis(500)..Span::from_millis(2_000);

/// The delay of a slow link. Commands still succeed, but those for other servers can overtake them.
const DELAY: Span = Span::from_millis(150);

/// Each sidecar listens on the loopback device of its own network namespace.
pub const PORT: u16 = 6379;

const STARTUP: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
enum Stall {
    /// Writes are applied, but the replies never reach the sidecar.
    RepliesLost,
    /// Writes arrive when QUIC retransmits them, possibly after their timeout.
    RequestsLost,
    ServerUnreachable,
    ServerSlow,
    /// SIGSTOP.
    Paused,
}

/// `Paused` is the last one.
const STALLS: &[Stall] = &[
    Stall::RepliesLost,
    Stall::RequestsLost,
    Stall::ServerUnreachable,
    Stall::ServerSlow,
    Stall::Paused,
];

/// The running sidecars; sidecar `n` is at index `n - 1`.
pub struct Sidecars(Vec<Child>);

impl Sidecars {
    /// # Errors
    /// A process cannot start.
    pub fn start(context: &AppContext) -> Result<Sidecars> {
        let users = context.directory.join("users.toml");
        std::fs::write(&users, users_file()).context("writing the file of users")?;
        let start = |number| {
            let mut command = context.cluster.client_command();
            command.args(["--timeout", &format!("{}ms", TIMEOUT.as_millis())]);
            command.args(["--resp", &PORT.to_string(), "--resp-threads", "2"]).process_group(0);
            if context.has_users {
                command.arg("--resp-users").arg(&users);
            }
            context.spawn(Node::Sidecar(number), &mut command)
        };
        Ok(Sidecars((1..=SIDECARS).map(start).collect::<Result<_>>()?))
    }

    /// Stalls the sidecars until the cluster is healed; returns the number of stalls.
    ///
    /// # Errors
    /// A process cannot be signalled.
    pub fn inject_stalls(&self, context: &AppContext, may_pause: bool) -> Result<u64> {
        let kinds = if may_pause { STALLS } else { &STALLS[..STALLS.len() - 1] };
        let (mut rng, mut bag, mut stalls) = (context.rng("stalls"), ShuffleBag::new(kinds), 0);
        while context.sleep_unless_healed(rng.span(STALL_INTERVAL.start, STALL_INTERVAL.end)) {
            self.stall(context, bag.draw(&mut rng), &mut rng)?;
            stalls += 1;
        }
        Ok(stalls)
    }

    fn stall(&self, context: &AppContext, stall: Stall, rng: &mut Rng) -> Result<()> {
        let number = rng.between(1, SIDECARS.into()) as u8;
        let (node, length) = (Node::Sidecar(number), rng.span(STALL.start, STALL.end));
        let server = rng.pick(context.cluster.config.servers()).context("a cluster has servers")?;
        let server = Node::server(server.id);
        context.record(node, &format!("{stall:?} for {} ms", length.as_millis()))?;
        let (edges, impairment) = match stall {
            Stall::RepliesLost => (context.edges_to(node), Impairment::CUT),
            Stall::RequestsLost => (context.edges_from(node), Impairment::CUT),
            Stall::ServerUnreachable => (Edge::both(node, server).to_vec(), Impairment::CUT),
            Stall::ServerSlow => {
                (vec![Edge::new(node, server)], Impairment { delay: DELAY, ..Default::default() })
            }
            Stall::Paused => return context.pause(&self.0[usize::from(number) - 1], length),
        };
        let fault = context.network.impose(&edges, impairment);
        context.sleep_unless_healed(length);
        context.network.lift(fault);
        Ok(())
    }

    /// Kills the sidecars, so that they retransmit nothing while the final values are read.
    ///
    /// # Errors
    /// A sidecar has exited by itself, or cannot be killed.
    pub fn stop(self) -> Result<()> {
        for (number, child) in (1..).zip(self.0) {
            kill_running(child, &Node::Sidecar(number).to_string())?;
        }
        Ok(())
    }
}

/// Connects to the sidecar `number` as soon as it listens.
///
/// # Errors
/// It does not listen in time.
pub fn connect(context: &AppContext, number: u8) -> Result<RedisConnection> {
    let node = Node::Sidecar(number);
    let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, PORT)).map_err(|it| it.to_string());
    let what = format!("a connection to {node}");
    let stream = context.cluster.topology.on(node, || wait::until(&what, STARTUP, connect))??;
    let mut connection = RedisConnection::tcp(stream)?;
    if context.has_users {
        log_in(&mut connection, CLIENT)?;
    }
    Ok(connection)
}
