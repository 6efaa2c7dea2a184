//! Faults outside the state machines: broken connections, address changes and cancelled calls.
//!
//! Goal: no connection fault loses an acknowledged write, fails a request before its timeout, or
//! leaves a call without an outcome.
//! Method: each test injects one fault under a load whose ledger checks every read.

use tandem::client::{WatchEvent, WatchFrom};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_sim::{ClientId, Node};
use tokio::time::timeout;

use super::load::{Load, LoadSettings};
use super::network::LinkProfile;
use super::world::{SERVERS, Settings, run};
use super::{busiest, until_ended, until_healthy, wait};

const CLIENT: Node = Node::Client(ClientId(0));

/// Longer than the idle timeout of a connection.
const LONG: Span = Span::from_millis(8_000);

#[test]
fn a_killed_server_loses_no_write() {
    let settings = Settings { link_profile: LinkProfile::LOSSY, workers: 2, ..Settings::new(2) };
    run(settings, async |world| {
        let (client, other) = (world.client(0), world.client(1));
        let victim = busiest(&until_healthy(&client).await);
        let mut load = Load::start(&world, &client, LoadSettings::default(), 2);
        load.join(&world, &other, "b", 2);
        load.until_progress(100).await;
        world.kill_server(victim);
        load.until_progress(100).await;
        world.start_server(victim);
        wait::until("the recovery of the killed server", super::RECOVERY_TIMEOUT, async || {
            let status = until_healthy(&client).await;
            let begun = status.recoveries.iter().any(|it| it.failed.server == victim);
            if begun { Ok(()) } else { Err(format!("{:?}", status.recoveries)) }
        })
        .await;
        load.finish_without_failures(&world, &client).await;
    });
}

#[test]
fn a_planned_stop_fails_no_request() {
    run(Settings::new(3), async |world| {
        let client = world.client(0);
        let leaving = busiest(&until_healthy(&client).await);
        let load_settings = LoadSettings { value_bytes_max: 100_000, ..LoadSettings::default() };
        let load = Load::start(&world, &client, load_settings, 3);
        load.until_progress(50).await;
        world.stop_server(leaving);
        until_ended(&world, leaving).await.expect("the process stops gracefully");
        load.until_progress(50).await;
        load.finish_without_failures(&world, &client).await;
    });
}

#[test]
fn a_link_that_is_cut_one_way_times_out_and_reconnects() {
    run(Settings::new(4), async |world| {
        let client = world.client(0);
        until_healthy(&client).await;
        let load = Load::start(&world, &client, LoadSettings::default(), 2);
        load.until_progress(50).await;
        for from in 1..=SERVERS {
            let to = from % SERVERS + 1;
            let (from, to) = (Node::Server(ServerId(from)), Node::Server(ServerId(to)));
            world.net.cut(from, to);
            wait::pause(LONG).await;
            world.net.heal(from, to);
            until_healthy(&client).await;
        }
        load.finish_without_failures(&world, &client).await;
    });
}

#[test]
fn a_partitioned_client_reconnects() {
    run(Settings::new(5), async |world| {
        let (client, watch) = (world.client(0), world.client(1));
        until_healthy(&client).await;
        let load = Load::start(&world, &client, LoadSettings::default(), 2);
        load.until_progress(50).await;
        let servers = || (1..=SERVERS).map(|id| Node::Server(ServerId(id)));
        // First drop the responses to the client, then its requests.
        servers().for_each(|server| world.net.cut(server, CLIENT));
        wait::pause(Span::from_millis(5_000)).await;
        world.net.heal_all();
        load.until_progress(50).await;
        servers().for_each(|server| world.net.cut(CLIENT, server));
        wait::pause(Span::from_millis(5_000)).await;
        world.net.heal_all();
        load.until_progress(50).await;
        until_healthy(&watch).await;
        load.finish_without_failures(&world, &client).await;
    });
}

#[test]
fn a_client_that_changes_address_under_load_fails_no_request() {
    let settings = Settings { link_profile: LinkProfile::LOSSY, ..Settings::new(6) };
    run(settings, async |world| {
        let client = world.client(0);
        until_healthy(&client).await;
        let load_settings = LoadSettings { value_bytes_max: 50_000, ..LoadSettings::default() };
        let load = Load::start(&world, &client, load_settings, 4);
        load.until_progress(20).await;
        for turn in 0..10 {
            world.net.migrate(CLIENT, turn % 2 == 0);
            load.until_progress(20).await;
        }
        load.finish_without_failures(&world, &client).await;
    });
}

#[test]
fn dropped_calls_leave_the_library_working() {
    let settings = Settings { link_profile: LinkProfile::LOSSY, ..Settings::new(7) };
    run(settings, async |world| {
        let client = world.client(0);
        until_healthy(&client).await;
        let load_settings = LoadSettings { drop_ppm: 500_000, ..LoadSettings::default() };
        let load = Load::start(&world, &client, load_settings, 6);
        load.until_progress(200).await;
        load.configure(LoadSettings::default());
        load.until_progress(200).await;
        let tally = load.finish_without_failures(&world, &client).await;
        assert!(tally.dropped > 50, "too few calls were dropped in mid-flight: {tally:?}");
    });
}

#[test]
fn an_idle_watch_detects_a_failover() {
    run(Settings::new(19), async |world| {
        let (watcher, writer) = (world.client(0), world.client(1));
        until_healthy(&writer).await;
        let mut watch = watcher.session().watch("key", WatchFrom::Now);
        timeout(LONG.into(), watch.next()).await.expect_err("nothing has changed");
        let view = writer.view(LONG.into()).await.expect("a view");
        let configuration = view.configuration(view.spread().key_set(b"key"));
        world.kill_server(configuration.expect("it is served").primary.server);
        writer.session().put("key", "value").await.expect("the next primary takes it");
        // This is virtual time. Without a notification, the watch would wait for 7 s.
        let reported = timeout(Span::from_millis(100).into(), watch.next()).await;
        assert!(matches!(reported, Ok(Ok(WatchEvent::Changed { .. }))), "{reported:?}");
    });
}

#[test]
fn an_idle_watch_follows_failovers_in_quick_succession() {
    run(Settings::new(20), async |world| {
        let (watcher, writer) = (world.client(0), world.client(1));
        until_healthy(&writer).await;
        let mut watch = watcher.session().watch("", WatchFrom::Now);
        timeout(LONG.into(), watch.next()).await.expect_err("nothing has changed");
        for victim in [1, 2, 3, 1, 2, 3].map(tandem_protocol::types::ServerId) {
            let key = wait::until(
                "a key set that the victim leads",
                super::RECOVERY_TIMEOUT,
                async || {
                    let status = until_healthy(&writer).await;
                    let server =
                        status.servers.iter().find(|it| it.id == victim).expect("it is known");
                    let keys = tandem_local::keys_led_by(server, &status, "key", 1).expect("keys");
                    keys.into_iter().next().ok_or_else(|| "it leads none".to_owned())
                },
            )
            .await;
            // The watch sends its next request only while it is polled.
            timeout(Span::from_millis(200).into(), watch.next()).await.expect_err("no change");
            world.kill_server(victim);
            writer.session().put(key, "value").await.expect("the next primary takes it");
            let event = timeout(Span::from_millis(100).into(), watch.next()).await;
            assert!(matches!(event, Ok(Ok(WatchEvent::Changed { .. }))), "{victim}: {event:?}");
            world.start_server(victim);
        }
    });
}
