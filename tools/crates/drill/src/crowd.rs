//! A crowd of clients, each with connections of its own, while all servers restart or a cut heals.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_client::{CONNECTIONS_MAX, Client, ClientOptions, Session, block_on};
use tandem_local::figures::{median, ms, tenth};
use tandem_local::{CLIENT, Place, Plan, Role, Stage, wait};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_server::process::open_files;
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::{JoinSet, spawn_local};

use crate::cut::Network;
use crate::report::Report;

/// Deadline for all clients to have a connection, at first and after the restarts.
const ALL_BACK: Duration = Duration::from_secs(120);

/// Longer than a client waits for an answer on one connection.
const CUT: Duration = Duration::from_secs(12);

/// Operations that end this soon after the interruption do not count. Their answers may have waited
/// in a client's socket since before it.
const UNREAD: Span = Span::from_millis(1_000);

/// No operation of a settled crowd takes this long.
const SETTLED: Span = Span::from_millis(2_000);

#[derive(Args, Debug)]
pub struct Options {
    /// Sessions, each with a connection to each server.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Sessions of one client, which share its socket and its view; 1 as in programs of their own.
    #[arg(long, default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=i64::from(CONNECTIONS_MAX)))]
    sessions: u16,
    /// Threads that the clients share.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..))]
    threads: u16,
    /// Between two operations of a client.
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    pause: Duration,
    /// What an operation may take.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    patience: Duration,
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
    /// Restart nothing: cut all clients off for 12 s.
    #[arg(long)]
    cut: bool,
    /// Interrupt once all operations take less than 2 s. Without it the interruption comes while
    /// clients still wait for their first connections to some servers.
    #[arg(long)]
    settled: bool,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        ALL_BACK * 4
    }
}

/// The shared state of all clients.
#[derive(Default)]
struct Crowd {
    is_over: AtomicBool,
    /// Only operations that end after this time count.
    since: AtomicU64,
    /// When each client's first such operation ended; 0 = none.
    back: Vec<AtomicU64>,
    /// When an operation last ended that had taken longer than `SETTLED`.
    last_slow: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl Crowd {
    fn on_done(&self, number: usize) {
        let (now, since) = (clock::now().0, self.since.load(Ordering::Acquire));
        if now >= since && self.back[number].load(Ordering::Relaxed) < since.max(1) {
            self.back[number].store(now, Ordering::Relaxed);
        }
    }

    /// When the last client had its first operation done again.
    fn all_back(&self) -> Result<Time> {
        let since = self.since.load(Ordering::Acquire).max(1);
        wait::until("work of every client", ALL_BACK, || {
            let back = self.back.iter().map(|it| it.load(Ordering::Relaxed));
            let away = back.clone().filter(|at| *at < since).count();
            if away > 0 {
                return Err(format!("{away} clients have had no operation done"));
            }
            Ok(Time(back.max().unwrap_or_default()))
        })
    }

    /// Waits until no slow operation has ended for a while.
    fn settle(&self) -> Result<()> {
        wait::until("a settled crowd", ALL_BACK, || {
            let calm = clock::now().since(Time(self.last_slow.load(Ordering::Relaxed)));
            if calm > SETTLED { Ok(()) } else { Err("operations still wait".to_owned()) }
        })
    }

    fn on_failed(&self, error: &impl ToString) {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).push(error.to_string());
    }

    fn failures(&self) -> Vec<String> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Runs the drill.
///
/// # Errors
/// The cluster does not come up, or a client does not return.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let network = options.cut.then(Network::enter).transpose()?;
    open_files::raise();
    let plan = Plan { key_sets: options.key_sets, spawn: false, durable: true, ..Plan::default() };
    let mut stage = Stage::start(place, &plan)?;
    let settings = ClientOptions::from_config(stage.cluster.config(), CLIENT)?;
    let settings = ClientOptions { timeout: options.patience, ..settings };
    let back = (0..options.clients).map(|_| AtomicU64::default()).collect();
    let crowd = Arc::new(Crowd { back, ..Crowd::default() });
    let mut report = Report::default();
    std::thread::scope(|scope| {
        for thread in 0..options.threads {
            let (crowd, settings) = (&crowd, &settings);
            scope.spawn(move || clients(crowd, settings, options, thread));
        }
        let outcome =
            interrupt(&mut stage, network.as_ref(), &settings, options, &crowd, &mut report);
        crowd.is_over.store(true, Ordering::Relaxed);
        outcome
    })?;
    let failures = crowd.failures();
    report.figure("clients", options.clients);
    report.figure("operations_failed", failures.len());
    let first = failures.first().cloned().unwrap_or_default();
    report.demand(failures.is_empty(), format!("{} operations failed: {first}", failures.len()));
    Ok(report)
}

/// Interrupts all connections, and measures the crowd's return.
fn interrupt(
    stage: &mut Stage,
    network: Option<&Network>,
    settings: &ClientOptions,
    options: &Options,
    crowd: &Crowd,
    report: &mut Report,
) -> Result<()> {
    let begun = clock::now();
    let gathered = crowd.all_back()?;
    report.figure("gathered_after_ms", ms(gathered.since(begun)));
    if options.settled {
        crowd.settle()?;
    }
    let before = stage.until_whole()?;
    let config = stage.cluster.config().clone();
    // Processes after this one have not failed.
    let mut newest = None;
    if let Some(network) = network {
        let servers = config.servers().iter().flat_map(|it| &it.workers).map(SocketAddr::port);
        let ports: Vec<u16> = servers.chain([config.meta().listen.port()]).collect();
        network.cut(&ports, || std::thread::sleep(CUT))?;
    } else {
        newest = before.servers.iter().map(|it| it.incarnation).max();
        stage.cluster.kill_those(|it| matches!(it, Role::Server(_)))?;
    }
    let restarted = clock::now();
    crowd.since.store((restarted + UNREAD).0, Ordering::Release);
    for server in config.servers().iter().filter(|_| network.is_none()) {
        stage.cluster.start_server(server.id)?;
    }
    let is_over = AtomicBool::new(false);
    let (back, waits) = std::thread::scope(|scope| {
        let newcomers = scope.spawn(|| newcomers(settings, &is_over));
        let back = crowd.all_back();
        is_over.store(true, Ordering::Relaxed);
        let waits = newcomers.join().expect("it does not panic");
        anyhow::Ok((back?, waits?))
    })?;
    report.figure("all_back_after_ms", ms(back.since(restarted)));
    report.figure("slowest_new_client_ms", waits.iter().copied().fold(0.0, f64::max));
    report.figure("median_new_client_ms", tenth(median(waits)));
    // Leaves time for a late error to show.
    std::thread::sleep(options.pause * 3);
    let status = stage.until_whole()?;
    let mistaken = status.recoveries.iter().filter(|it| Some(it.failed.incarnation) > newest);
    let mistaken = mistaken.count();
    report.figure("false_failovers", mistaken);
    report.demand(mistaken == 0, format!("{mistaken} servers were taken for dead"));
    Ok(())
}

/// Starts one new client after the other, each for one read; returns their times in milliseconds.
fn newcomers(settings: &ClientOptions, is_over: &AtomicBool) -> Result<Vec<f64>> {
    let mut waits = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        let begun = clock::now();
        let client = Client::connect(settings.clone())?;
        block_on(client.session().get("newcomer")).context("a new client's read")?;
        waits.push(ms(clock::now().since(begun)));
        block_on(client.close());
    }
    Ok(waits)
}

/// Runs the clients of one thread until the drill is over.
fn clients(crowd: &Arc<Crowd>, settings: &ClientOptions, options: &Options, thread: u16) {
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default());
    runtime.expect("this machine gives a runtime").block_on(async {
        let mut all = JoinSet::new();
        let settings = ClientOptions { connections: options.sessions, ..settings.clone() };
        let numbers = usize::from(thread)..usize::from(options.clients);
        let numbers: Vec<usize> = numbers.step_by(options.threads.into()).collect();
        for numbers in numbers.chunks(options.sessions.into()) {
            match Client::connect_local(settings.clone()) {
                Ok((client, body)) => {
                    spawn_local(body);
                    for &number in numbers {
                        let session = client.session();
                        all.spawn_local(work(crowd.clone(), session, number, options.pause));
                    }
                }
                Err(error) => crowd.on_failed(&error),
            }
        }
        while let Some(ended) = all.join_next().await {
            ended.expect("a client does not panic");
        }
    });
}

/// Writes and reads alternately.
async fn work(crowd: Arc<Crowd>, session: Session, number: usize, pause: Duration) {
    // Spreads the clients' starts over the pause.
    tokio::time::sleep(pause.mul_f64((number % 101) as f64 / 101.0)).await;
    let mut round = 0_u64;
    while !crowd.is_over.load(Ordering::Relaxed) {
        // Keys of many key sets, and so of all servers.
        let key = format!("client-{number}-{}", round / 2 % 16);
        let begun = clock::now();
        let done = match round % 2 {
            0 => session.put(key, round.to_string()).await.map(drop),
            _ => session.get(key).await.map(drop),
        };
        if clock::now().since(begun) > SETTLED {
            crowd.last_slow.store(clock::now().0, Ordering::Relaxed);
        }
        match done {
            Ok(()) => crowd.on_done(number),
            Err(error) => crowd.on_failed(&error),
        }
        round += 1;
        tokio::time::sleep(pause).await;
    }
}
