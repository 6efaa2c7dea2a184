//! The same seed gives the same packets.
//!
//! Goal: a run depends on its seed alone, and not on the machine, the real clock or other
//! randomness, so that a failing seed fails again.
//! Method: the same world runs twice, with losses, a killed server and large values, and every
//! packet is compared; then another seed runs. One more test has a task that panics, which must
//! fail the run.

use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_sim::{ClientId, Node};

use super::load::{Load, LoadSettings};
use super::network::{LinkProfile, Sent};
use super::process::Process;
use super::until_healthy;
use super::world::{RunResult, Settings, run};

fn eventful(seed: u64) -> RunResult {
    let settings = Settings {
        link_profile: LinkProfile::LOSSY,
        workers: 2,
        keep_trace: true,
        ..Settings::new(seed)
    };
    run(settings, async |world| {
        let client = world.client(0);
        until_healthy(&client).await;
        let load_settings = LoadSettings { value_bytes_max: 20_000, ..LoadSettings::default() };
        let load = Load::start(&world, &client, load_settings, 2);
        load.until_progress(40).await;
        world.kill_server(ServerId(1));
        load.until_progress(40).await;
        world.start_server(ServerId(1));
        until_healthy(&client).await;
        load.finish(&world, &client).await;
    })
}

fn packets(ran: &RunResult) -> &[Sent] {
    ran.trace.kept.as_deref().expect("the trace is kept")
}

#[test]
#[should_panic(expected = "a task panicked")]
fn a_panic_in_a_task_fails_the_run() {
    run(Settings::new(3), async |world| {
        let body = async { panic!("as planned") };
        let process = Process::start(&world.net, Node::Client(ClientId(7)), body);
        super::wait::until("the exit of a process", Span::from_millis(1_000), async || {
            if process.runs() { Err("it runs".to_owned()) } else { Ok(()) }
        })
        .await;
    });
}

#[test]
fn the_same_seed_gives_the_same_packets() {
    let (first, again) = (eventful(1), eventful(1));
    for (number, (one, other)) in packets(&first).iter().zip(packets(&again)).enumerate() {
        assert_eq!(one, other, "packet {number} differs");
    }
    assert_eq!(packets(&first).len(), packets(&again).len());
    assert_eq!(first.trace.digest(), again.trace.digest());
    let other = eventful(2);
    assert_ne!(first.trace.digest(), other.trace.digest(), "the seed does not matter");
}
