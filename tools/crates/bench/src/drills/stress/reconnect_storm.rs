//! A reconnect storm: many clients with separate connections, after all servers restart or a
//! partition heals.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_client::{CONNECTIONS_MAX, Client, ClientOptions, Session, block_on};
use tandem_local::stats::{median, ms, tenth};
use tandem_local::{CLIENT, ClusterSpec, Role, Testbed, on_this_thread, wait};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_server::process::open_files;
use tokio::task::{JoinSet, spawn_local};

use crate::drills::stress::partition::IsolatedNetwork;
use crate::harness::background::{StopSignal, alongside, alongside_each};
use crate::harness::{BenchContext, Report};

/// The timeout for all clients to connect, initially and after the interruption.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(120);

/// The length of the partition: longer than a client waits for a response on one connection.
const CUT: Duration = Duration::from_secs(12);

/// Operations that complete this soon after the interruption do not count, because their responses
/// may have been buffered in a client's socket since before it.
const UNREAD: Span = Span::from_millis(1_000);

/// The highest latency of a settled system.
const SETTLED: Span = Span::from_millis(2_000);

/// Restart all servers under many clients with separate connections: all reconnect promptly, no
/// request fails, and no server is suspected.
#[derive(Args, Debug)]
#[command(alias = "crowd")]
pub struct Options {
    /// Sessions, each with a connection to each server.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Sessions per client, which share its socket and cluster view; 1 models separate
    /// applications.
    #[arg(long, default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=i64::from(CONNECTIONS_MAX)))]
    sessions: u16,
    /// Threads that the clients share.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..))]
    threads: u16,
    /// Delay between a client's operations.
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    pause: Duration,
    /// Timeout of an operation.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    patience: Duration,
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
    /// Partition all clients for 12 s instead of restarting the servers.
    #[arg(long)]
    cut: bool,
    /// Interrupt only after all operations take less than 2 s. By default, some clients are still
    /// opening their first connections.
    #[arg(long)]
    settled: bool,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        RECONNECT_TIMEOUT * 9 / 2
    }
}

/// The shared state of all clients.
#[derive(Default)]
struct ClientPopulation {
    is_over: AtomicBool,
    /// Only operations that complete after this time count.
    since: AtomicU64,
    /// When each client's first such operation completed; 0 if none has.
    back: Vec<AtomicU64>,
    /// When the last operation slower than `SETTLED` completed.
    last_slow: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl ClientPopulation {
    fn on_done(&self, number: usize) {
        let (now, since) = (clock::now().0, self.since.load(Ordering::Acquire));
        if now >= since && self.back[number].load(Ordering::Relaxed) < since.max(1) {
            self.back[number].store(now, Ordering::Relaxed);
        }
    }

    /// Waits until every client has completed an operation; returns when the last client did.
    fn all_back(&self) -> Result<Time> {
        let since = self.since.load(Ordering::Acquire).max(1);
        wait::until("progress of every client", RECONNECT_TIMEOUT, || {
            let back = self.back.iter().map(|it| it.load(Ordering::Relaxed));
            let away = back.clone().filter(|at| *at < since).count();
            if away > 0 {
                return Err(format!("{away} clients have completed no operation"));
            }
            Ok(Time(back.max().unwrap_or_default()))
        })
    }

    /// Waits until no slow operation has completed for `SETTLED`.
    fn settle(&self) -> Result<()> {
        wait::until("low latency for all clients", RECONNECT_TIMEOUT, || {
            let calm = clock::now().since(Time(self.last_slow.load(Ordering::Relaxed)));
            if calm > SETTLED { Ok(()) } else { Err("operations are still pending".to_owned()) }
        })
    }

    fn on_failed(&self, error: &impl ToString) {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).push(error.to_string());
    }

    fn failures(&self) -> Vec<String> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// # Errors
/// The cluster does not start, or a client does not reconnect.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let network = options.cut.then(IsolatedNetwork::enter).transpose()?;
    open_files::raise();
    let plan = ClusterSpec { key_sets: options.key_sets, spawn: false, ..ClusterSpec::default() };
    let mut testbed = bench.start(&plan)?;
    let settings = ClientOptions::from_config(testbed.cluster.config(), CLIENT)?;
    let settings = ClientOptions { timeout: options.patience, ..settings };
    let back = (0..options.clients).map(|_| AtomicU64::default()).collect();
    let population = Arc::new(ClientPopulation { back, ..ClientPopulation::default() });
    let mut report = Report::default();
    let run_clients =
        |thread: u16, _: &StopSignal| clients(&population, &settings, options, thread);
    alongside_each(0..options.threads, run_clients, || {
        let outcome =
            interrupt(&mut testbed, network.as_ref(), &settings, options, &population, &mut report);
        // The clients are tasks that share their threads, so they need a flag of their own.
        population.is_over.store(true, Ordering::Relaxed);
        outcome
    })?;
    let failures = population.failures();
    report.metric("clients", options.clients);
    report.metric("operations_failed", failures.len());
    let first = failures.first().cloned().unwrap_or_default();
    report.check(failures.is_empty(), format!("{} operations failed: {first}", failures.len()));
    Ok(report)
}

/// Interrupts all connections, and measures the time until all clients have recovered.
fn interrupt(
    testbed: &mut Testbed,
    network: Option<&IsolatedNetwork>,
    settings: &ClientOptions,
    options: &Options,
    population: &ClientPopulation,
    report: &mut Report,
) -> Result<()> {
    let begun = clock::now();
    let gathered = population.all_back()?;
    report.metric("gathered_after_ms", ms(gathered.since(begun)));
    if options.settled {
        population.settle()?;
    }
    let before = testbed.until_healthy()?;
    let config = testbed.cluster.config().clone();
    // Incarnations above this one have not failed, so their failovers are false positives.
    let mut newest = None;
    if let Some(network) = network {
        let servers = config.servers().iter().flat_map(|it| &it.workers).map(SocketAddr::port);
        let ports: Vec<u16> = servers.chain([config.meta().listen.port()]).collect();
        network.cut(&ports, || std::thread::sleep(CUT))?;
    } else {
        newest = before.servers.iter().map(|it| it.incarnation).max();
        testbed.cluster.kill_matching(|it| matches!(it, Role::Server(_)))?;
    }
    let restarted = clock::now();
    population.since.store((restarted + UNREAD).0, Ordering::Release);
    for server in config.servers().iter().filter(|_| network.is_none()) {
        testbed.cluster.start_server(server.id)?;
    }
    let (latencies, back) = alongside(|stop| newcomers(settings, stop), || population.all_back())?;
    report.metric("all_back_after_ms", ms(back.since(restarted)));
    report.metric("slowest_new_client_ms", latencies.iter().copied().fold(0.0, f64::max));
    report.metric("median_new_client_ms", tenth(median(latencies)));
    // Leaves time for a late error to show.
    std::thread::sleep(options.pause * 3);
    let status = testbed.until_healthy()?;
    let false_failovers =
        status.recoveries.iter().filter(|it| Some(it.failed.incarnation) > newest);
    let false_failovers = false_failovers.count();
    report.metric("false_failovers", false_failovers);
    report.check(
        false_failovers == 0,
        format!("{false_failovers} servers were falsely declared dead"),
    );
    Ok(())
}

/// Starts new clients one at a time, each for one read; returns their latencies in milliseconds.
fn newcomers(settings: &ClientOptions, stop: &StopSignal) -> Result<Vec<f64>> {
    let mut latencies = Vec::new();
    while !stop.is_set() {
        let begun = clock::now();
        let client = Client::connect(settings.clone())?;
        block_on(client.session().get("newcomer")).context("a new client's read")?;
        latencies.push(ms(clock::now().since(begun)));
        block_on(client.close());
    }
    Ok(latencies)
}

/// Runs the clients of one thread until the drill is over.
fn clients(
    population: &Arc<ClientPopulation>,
    settings: &ClientOptions,
    options: &Options,
    thread: u16,
) -> Result<()> {
    on_this_thread(async {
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
                        all.spawn_local(work(population.clone(), session, number, options.pause));
                    }
                }
                Err(error) => population.on_failed(&error),
            }
        }
        while let Some(ended) = all.join_next().await {
            ended.context("a client panicked")?;
        }
        Ok(())
    })
}

/// Writes and reads alternately.
async fn work(population: Arc<ClientPopulation>, session: Session, number: usize, pause: Duration) {
    // Staggers the clients' starts over one interval.
    tokio::time::sleep(pause.mul_f64((number % 101) as f64 / 101.0)).await;
    let mut round = 0_u64;
    while !population.is_over.load(Ordering::Relaxed) {
        // Keys of many key sets, and so of all servers.
        let key = format!("client-{number}-{}", round / 2 % 16);
        let begun = clock::now();
        let done = match round % 2 {
            0 => session.put(key, round.to_string()).await.map(drop),
            _ => session.get(key).await.map(drop),
        };
        if clock::now().since(begun) > SETTLED {
            population.last_slow.store(clock::now().0, Ordering::Relaxed);
        }
        match done {
            Ok(()) => population.on_done(number),
            Err(error) => population.on_failed(&error),
        }
        round += 1;
        tokio::time::sleep(pause).await;
    }
}
