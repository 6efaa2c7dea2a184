//! Random worlds with a seeded sequence of faults.
//!
//! Goal: under any faults of connections, processes and addresses, no acknowledged write is lost,
//! no read is stale, and every call has an outcome. Afterwards all replicas are restored.
//! Method: inject faults while a ledger checks the clients' reads, then heal all faults and read
//! back every key. A server is killed only if every key set keeps another live member, because the
//! protocol guarantees no more than that.

use std::rc::Rc;

use tandem_local::RequestTally;
use tandem_os::clock;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_sim::rng::Rng;
use tandem_sim::{ClientId, Node};

use super::load::{Load, LoadSettings};
use super::network::LinkProfile;
use super::world::{RunResult, SERVERS, Settings, World, run};
use super::{healthy, until_healthy, wait};

/// Number of seeds in an ordinary test run.
const SEEDS: u64 = 20;

const CLIENTS: u16 = 2;

const FAULTS: u64 = 12;

/// A light load, because calls cost more CPU time than faults.
const LIGHT_LOAD: LoadSettings =
    LoadSettings { think_time_max: Span::from_millis(150), drop_ppm: 0, value_bytes_max: 64 };

/// The faults of a world.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
enum Fault {
    Kill,
    Stop,
    KillMeta,
    CutOneWay,
    CutBothWays,
    Isolate,
    Move,
    Storm,
    Drops,
    LargeValues,
}

const FAULT_KINDS: [Fault; 10] = [
    Fault::Kill,
    Fault::Stop,
    Fault::KillMeta,
    Fault::CutOneWay,
    Fault::CutBothWays,
    Fault::Isolate,
    Fault::Move,
    Fault::Storm,
    Fault::Drops,
    Fault::LargeValues,
];

fn nodes() -> Vec<Node> {
    let servers = (1..=SERVERS).map(|id| Node::Server(ServerId(id)));
    let clients = (0..CLIENTS).map(|id| Node::Client(ClientId(id)));
    std::iter::once(Node::Meta).chain(servers).chain(clients).collect()
}

/// Restarts every server that is down, as a supervisor would.
fn restart_the_dead(world: &World) {
    for id in (1..=SERVERS).map(ServerId) {
        if !world.server_runs(id) {
            world.start_server(id);
        }
    }
}

/// Injects one fault; returns false if the fault is currently impossible.
fn inject(world: &World, load: &Load, fault: Fault) -> bool {
    let victim = ServerId(world.draw(|rng| rng.between(1, u64::from(SERVERS))) as u16);
    let client = Node::Client(ClientId(world.draw(|rng| rng.below(u64::from(CLIENTS))) as u16));
    let two = {
        let mut nodes = nodes();
        let first = nodes.remove(world.draw(|rng| rng.below(nodes.len() as u64)) as usize);
        (first, nodes.remove(world.draw(|rng| rng.below(nodes.len() as u64)) as usize))
    };
    match fault {
        Fault::Kill if world.may_lose(victim) => world.kill_server(victim),
        Fault::Stop if world.may_lose(victim) => world.stop_server(victim),
        Fault::Kill | Fault::Stop => return false,
        Fault::KillMeta => world.kill_meta(),
        Fault::CutOneWay => world.net.cut(two.0, two.1),
        Fault::CutBothWays => {
            world.net.cut(two.0, two.1);
            world.net.cut(two.1, two.0);
        }
        Fault::Isolate => nodes().into_iter().filter(|&node| node != two.0).for_each(|node| {
            world.net.cut(two.0, node);
            world.net.cut(node, two.0);
        }),
        Fault::Move => world.net.migrate(client, world.draw(|rng| rng.chance(500_000))),
        Fault::Storm => world.net.set_link_profile(LinkProfile {
            loss_ppm: world.draw(|rng| rng.below(200_000)),
            late_ppm: 100_000,
            late_max: Span::from_millis(50),
            ..LinkProfile::LOSSY
        }),
        Fault::Drops => load.configure(LoadSettings { drop_ppm: 500_000, ..LIGHT_LOAD }),
        Fault::LargeValues => {
            load.configure(LoadSettings { value_bytes_max: 200_000, ..LIGHT_LOAD });
        }
    }
    true
}

/// Heals `fault`.
fn heal(world: &World, load: &Load, fault: Fault) {
    match fault {
        Fault::Kill | Fault::Stop | Fault::Move => {}
        Fault::KillMeta => world.start_meta(),
        Fault::CutOneWay | Fault::CutBothWays | Fault::Isolate => world.net.heal_all(),
        Fault::Storm => world.net.set_link_profile(LinkProfile::LOSSY),
        Fault::Drops | Fault::LargeValues => load.configure(LIGHT_LOAD),
    }
    restart_the_dead(world);
}

/// Injects a sequence of faults, some of which overlap.
async fn inject_faults(world: &Rc<World>, load: &Load) -> Vec<Fault> {
    let mut struck = Vec::new();
    let mut lasting: Option<Fault> = None;
    while (struck.len() as u64) < FAULTS {
        let kind = world.draw(|rng| rng.pick(&FAULT_KINDS).copied()).expect("there are kinds");
        if inject(world, load, kind) {
            tracing::info!(fault = ?kind, at = ?clock::now(), "struck");
            struck.push(kind);
            let last = lasting.replace(kind);
            wait::pause(world.draw(draw_length)).await;
            last.into_iter().for_each(|last| heal(world, load, last));
            if world.draw(|rng| rng.chance(600_000)) {
                lasting.take().into_iter().for_each(|last| heal(world, load, last));
            }
        }
        wait::pause(world.draw(draw_length)).await;
    }
    lasting.into_iter().for_each(|last| heal(world, load, last));
    world.net.set_link_profile(LinkProfile::LOSSY);
    world.net.heal_all();
    struck
}

/// Usually close to the lease and suspicion timeouts, and sometimes beyond the idle timeout.
fn draw_length(rng: &mut Rng) -> Span {
    let longest = if rng.chance(200_000) { 6_000 } else { 700 };
    rng.span(Span::from_millis(1), Span::from_millis(longest))
}

/// Runs one world; returns its run, its faults and the results of its load.
fn random_world(seed: u64) -> (RunResult, Vec<Fault>, RequestTally) {
    let workers = 1 + (seed % 2) as u16;
    let settings = Settings { link_profile: LinkProfile::LOSSY, workers, ..Settings::new(seed) };
    let mut outcome = None;
    let ran = run(settings, async |world| {
        let clients: Vec<_> = (0..CLIENTS).map(|number| world.client(number)).collect();
        until_healthy(&clients[0]).await;
        let mut load = Load::new(LIGHT_LOAD);
        for (number, client) in clients.iter().enumerate() {
            load.join(&world, client, &format!("c{number}"), 2);
        }
        let struck = inject_faults(&world, &load).await;
        wait::until("a healthy cluster after all faults", super::RECOVERY_TIMEOUT, async || {
            restart_the_dead(&world);
            healthy(&clients[0]).await
        })
        .await;
        load.until_progress(20).await;
        let tally = load.finish(&world, &clients[0]).await;
        outcome = Some((struck, tally));
    });
    let (struck, tally) = outcome.expect("the simulation completed");
    (ran, struck, tally)
}

/// The seeds to run: those that the environment names, or the first `SEEDS`.
fn seeds() -> Vec<u64> {
    let number = |name: &str| {
        let text = std::env::var(name).ok()?;
        Some(text.parse::<u64>().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
    };
    match number("TANDEM_VIRTUAL_SEED") {
        Some(seed) => vec![seed],
        None => (1..=number("TANDEM_VIRTUAL_SEEDS").unwrap_or(SEEDS)).collect(),
    }
}

#[test]
fn random_worlds_keep_all_guarantees() {
    let begun = clock::now();
    let mut lasted = Span::ZERO;
    let (mut packets, mut faults, mut sum) = (0, 0, RequestTally::default());
    let seeds = seeds();
    for &seed in &seeds {
        let (ran, struck, tally) = random_world(seed);
        lasted = lasted + ran.lasted;
        packets += ran.trace.packets;
        faults += struck.len();
        sum = RequestTally {
            reads: sum.reads + tally.reads,
            writes: sum.writes + tally.writes,
            not_done: sum.not_done + tally.not_done,
            unknown: sum.unknown + tally.unknown,
            dropped: sum.dropped + tally.dropped,
        };
        println!("seed {seed}: {:016x} {struck:?} {tally:?}", ran.trace.digest());
    }
    let seconds = |span: Span| span.0 as f64 / 1e9;
    let real = seconds(clock::now().since(begun)).max(f64::EPSILON);
    println!(
        "{} seeds in {real:.1} s ({:.0} a minute), {faults} faults, {packets} packets, {:.0} s of \
         virtual time ({:.0} to one); {sum:?}",
        seeds.len(),
        seeds.len() as f64 * 60.0 / real,
        seconds(lasted),
        seconds(lasted) / real
    );
}
