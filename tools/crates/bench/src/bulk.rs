//! How fast a key set is copied, compared with bare QUIC, and how much reads slow down meanwhile.

use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Args;
use serde_json::json;
use tandem_client::{Client, Session, block_on};
use tandem_local::figures::{median, thousandth};
use tandem_local::stage::{WHOLE, member};
use tandem_local::{Stage, on_this_thread, wait};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::status::{ServerStatus, Status};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use crate::Setup;
use crate::readers::{self, PER_SECOND, Readers, p99_us};
use crate::series::Series;
use crate::systems::echo::Echo;
use crate::told::Told;

/// Default number of rounds.
const ROUNDS: u16 = 3;

/// Writers that store the data before the first round.
const FILLERS: usize = 8;

/// How long reads are measured before the copy begins, with the lost server away.
const BEFORE: Duration = Duration::from_secs(2);

/// How long bare QUIC is measured each round.
const BARE: Duration = Duration::from_secs(2);

/// Measures how fast a lost server's copies are made again, beside bare QUIC.
///
/// Each round a server is killed (kill -9) and, once the others serve its key sets, started
/// again, empty: all that it held is copied to it. The figure is the bytes of those values over
/// the time from its registration until no key set misses a copy. Readers read small values all
/// the while; what 99 % of reads do not exceed is compared with the seconds before. The limit is
/// one stream of Tandem's own QUIC connections that carries 64 KiB pieces to another process.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[command(flatten)]
    series: Series,
    /// MiB of values in all.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(1..))]
    mib: u64,
    /// Bytes of a value.
    #[arg(long, default_value_t = 65_536, value_parser = clap::value_parser!(u32).range(1..))]
    value: u32,
}

impl Options {
    /// A few rounds of the usual size.
    #[must_use]
    pub fn of(rounds: u16, key_sets: u16) -> Options {
        Options { series: Series::of(rounds, key_sets), mib: 512, value: 65_536 }
    }

    /// Time limit of the measurement.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(240) + (WHOLE * 4 + BEFORE + BARE) * u32::from(self.rounds())
    }

    fn rounds(&self) -> u16 {
        self.series.rounds(ROUNDS)
    }

    fn count(&self) -> u64 {
        ((self.mib << 20) / u64::from(self.value)).max(1)
    }
}

/// One round's figures.
struct Round {
    copied_bytes: u64,
    took: Span,
    bare: f64,
    before: Vec<Span>,
    during: Vec<Span>,
}

/// Runs all rounds and prints the row.
///
/// # Errors
/// An operation failed, or the cluster does not get all its copies back.
pub fn run(setup: &Setup, options: &Options) -> Result<()> {
    let mut stage = Stage::start(&setup.place, &options.series.plan(false))?;
    let sink = Echo::start_sink(&setup.children, &stage.cluster.config().clone())?;
    let client = stage.connect()?;
    fill(&client, options)?;
    let mut rounds = Vec::new();
    for round in 0..options.rounds() {
        let status = stage.until_whole()?;
        let lost = status.servers[usize::from(round) % status.servers.len()].clone();
        let bare = on_this_thread(sink.carry(BARE))?;
        rounds.push(copy_once(&mut stage, &client, (&status, &lost), bare, options)?);
    }
    stage.until_whole()?;
    stage.cluster.stop()?;
    setup.children.end()?;
    told(&rounds, options).tell(setup.output);
    Ok(())
}

fn fill(client: &Client, options: &Options) -> Result<()> {
    readers::fill(client)?;
    // Nothing compresses values, so their bytes may be equal.
    let value = vec![b'v'; options.value as usize];
    let put = |session: Session, first: usize| {
        for number in (first as u64..options.count()).step_by(FILLERS) {
            block_on(session.put(bulk_key(number), value.clone()))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let sessions: Vec<Session> = (0..FILLERS).map(|_| client.session()).collect();
        let fillers: Vec<_> = sessions
            .into_iter()
            .enumerate()
            .map(|(first, session)| scope.spawn(move || put(session, first)))
            .collect();
        fillers.into_iter().try_for_each(|it| it.join().map_err(|_| anyhow!("a panic"))?)
    })
}

fn bulk_key(number: u64) -> String {
    format!("bulk-{number}")
}

/// Kills a server, starts it again, and measures how it is copied.
fn copy_once(
    stage: &mut Stage,
    client: &Client,
    (status, lost): (&Status, &ServerStatus),
    bare: f64,
    options: &Options,
) -> Result<Round> {
    let copied_bytes = bytes_of(status, lost, options);
    stage.kill(lost)?;
    wait::until("the other servers' serving", WHOLE, || {
        let status = stage.status()?;
        let held = held_by(&status, lost).len();
        let open = status.sets.iter().all(|it| it.open);
        if held == 0 && open { Ok(()) } else { Err(format!("{held} key sets name it")) }
    })?;
    let state = readers::State::default();
    std::thread::scope(|scope| {
        let readers = Readers::start(scope, client, &state);
        let copied = copy(stage, lost, &readers);
        let waits = readers.end()?;
        let (quiet, copying) = copied?;
        let took = copying.1.since(copying.0);
        Ok(Round {
            copied_bytes,
            took,
            bare,
            before: waits.within(quiet),
            during: waits.within(copying),
        })
    })
}

/// Begin and end.
type Between = (Time, Time);

/// Returns two intervals: a quiet one with all readers at work, and the one from the lost server's
/// registration until its copies are complete.
fn copy(
    stage: &mut Stage,
    lost: &ServerStatus,
    readers: &Readers<'_>,
) -> Result<(Between, Between)> {
    readers.until_ready()?;
    let quiet = clock::now();
    std::thread::sleep(BEFORE);
    let quiet = (quiet, clock::now());
    stage.cluster.start_server(lost.id)?;
    Ok((quiet, stage.until_back(lost, WHOLE)?))
}

fn held_by(status: &Status, server: &ServerStatus) -> Vec<KeySet> {
    let names = |it: &&tandem_protocol::status::SetStatus| {
        it.configuration.as_ref().is_some_and(|it| it.contains(member(server)))
    };
    status.sets.iter().filter(names).map(|it| it.set).collect()
}

/// Bytes of the values that `server` holds.
fn bytes_of(status: &Status, server: &ServerStatus, options: &Options) -> u64 {
    let held = held_by(status, server);
    let set_of = |number| placement::key_set(bulk_key(number).as_bytes(), options.series.key_sets);
    let count = (0..options.count()).filter(|&it| held.contains(&set_of(it))).count();
    count as u64 * u64::from(options.value)
}

fn told(rounds: &[Round], options: &Options) -> Told {
    let rates = rounds.iter().map(|it| {
        let seconds = Duration::from(it.took).as_secs_f64().max(f64::MIN_POSITIVE);
        it.copied_bytes as f64 / 1e6 / seconds
    });
    let tandem = median(rates.collect());
    let limit = median(rounds.iter().map(|it| it.bare / 1e6).collect());
    let before = p99_us(rounds.iter().flat_map(|it| it.before.iter().copied()));
    let during = p99_us(rounds.iter().flat_map(|it| it.during.iter().copied()));
    let copied = rounds.iter().map(|it| it.copied_bytes).sum::<u64>() >> 20;
    let times = thousandth(during / before);
    Told {
        op: "bulk",
        load: format!(
            "{} servers copied again, {copied} MiB in values of {}, \
             beside {PER_SECOND} reads a second",
            rounds.len(),
            options.value
        ),
        unit: "MB/s",
        tandem,
        peer: None,
        limit: Some(limit),
        share_of_limit: Some(tandem / limit),
        beside: vec![
            ("p99_get_us", json!(during.round())),
            ("p99_get_us_before", json!(before.round())),
            ("p99_get_times", json!(times)),
        ],
        words: format!(
            "  copied at {tandem:.0} MB/s, {:.0} % of the {limit:.0} MB/s of bare QUIC\n  \
             99 % of reads within {during:.0} us, {times:.2} times the {before:.0} us before",
            tandem / limit * 100.0
        ),
    }
}
