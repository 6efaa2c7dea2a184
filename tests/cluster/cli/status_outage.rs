//! `status` without an active metaserver.
//!
//! Goal: it names the processes that answer and the hosts on which to start the others, says
//! correctly which key sets still answer, and exits with 3 soon after its timeout.
//! Method: three named hosts, each with a metaserver and a server, lose more and more processes.
//! Then the remedy is applied. Other tests cut the links between hosts.

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tandem_local::{ADMIN, ClusterSpec, Hosts, Role, key_in};
use tandem_os::clock;
use tandem_protocol::types::{KeySet, ServerId};

use crate::cluster::harness::network::{Network, Node, isolated, run};
use crate::cluster::harness::{
    BINARY, Finished, RECOVERY_TIMEOUT, TestCluster, meta_role, unspawned, wait,
};

const HOSTS: [u16; 3] = [1, 2, 3];
const WORKSTATION: Node = 4;
const KEY_SETS: u16 = 6;
const SILENT: &str = "no-answer";

/// The timeout of 1 s, the probes' 1.5 s, and time to start a process on a busy machine.
const DURATION_MAX: Duration = Duration::from_secs(5);

struct NamedHosts {
    cluster: TestCluster,
    network: Network,
}

impl NamedHosts {
    fn start() -> NamedHosts {
        let network = Network::new(WORKSTATION);
        let names = [1, 1, 2, 3, 2, 3].map(|host| format!("node-{host}")).to_vec();
        let (hosts, standbys) = (Hosts::Named(names), 2);
        let cluster =
            TestCluster::create(&ClusterSpec { hosts, standbys, ..unspawned(3, KEY_SETS, &[]) });
        let file = cluster.directory().join("hosts");
        let lines = HOSTS.map(|host| format!("10.77.0.{host} node-{host}\n"));
        std::fs::write(&file, lines.concat()).expect("the directory is writable");
        run("mount", &format!("--bind {} /etc/hosts", file.display()));
        let mut hosts = NamedHosts { cluster, network };
        for host in HOSTS {
            hosts.start_server(host);
            hosts.start_metaserver(host);
        }
        hosts.run(&["wait", "--ready", "--timeout", "2m"]).assert_code(0);
        hosts
    }

    fn start_metaserver(&mut self, host: u16) {
        let started = self.network.on(host as Node, || self.cluster.start_metaserver(host, None));
        started.expect("the binary starts");
    }

    fn start_server(&mut self, host: u16) {
        let started = self.network.on(host as Node, || self.cluster.start_server(ServerId(host)));
        started.expect("the binary starts");
    }

    fn kill(&mut self, role: Role) {
        self.cluster.kill(role).expect("the process runs");
    }

    fn run(&self, arguments: &[&str]) -> Finished {
        self.network.on(WORKSTATION, || self.cluster.run(ADMIN, arguments))
    }

    /// A command without `cluster.toml`.
    fn with_endpoint(&self, endpoint: &str) -> Command {
        let config = self.cluster.config();
        let files = config.credential_files(&config.client_or_admin(ADMIN).expect("it is listed"));
        let mut command = Command::new(BINARY);
        command.args(["--endpoints", endpoint, "--cacert"]).arg(config.ca_file());
        command.arg("--cert").arg(files.certificate).arg("--key").arg(files.key);
        command
    }

    /// A command with the certificate of server 1, as on its host.
    fn as_node(&self) -> Command {
        let config = self.cluster.config();
        let files = config.credential_files(&config.server_identity(ServerId(1)));
        let mut command = Command::new(BINARY);
        command.arg("--config").arg(config.path());
        command.arg("--cert").arg(files.certificate).arg("--key").arg(files.key);
        command
    }

    /// Waits until `status` reports these states in time, and returns the outage.
    fn until_outage(&self, mut command: Command, metaservers: &[&str], servers: &[&str]) -> Value {
        command.args(["status", "--timeout", "1s", "-o", "json"]);
        wait::until("the outage", RECOVERY_TIMEOUT, || {
            let started = clock::now();
            let status = self.network.on(WORKSTATION, || Finished::run(&mut command));
            let took = Duration::from(clock::now().since(started));
            let json = status.json();
            let states = |role: &str| {
                let processes = json["outage"][role].as_array().into_iter().flatten();
                Vec::from_iter(processes.filter_map(|process| process["state"].as_str()))
            };
            let is_expected = states("metaservers") == metaservers && states("servers") == servers;
            if !is_expected || took > DURATION_MAX {
                return Err(format!("after {took:?}: {}", status.text()));
            }
            let stderr = status.assert_code(3).stderr;
            let error = json["error"].as_str().expect("a message");
            if metaservers.contains(&"standby") {
                assert_eq!(stderr, "tandem: no active metaserver answers this host\n");
            } else {
                assert!(error.starts_with("the metaserver does not answer: "), "{error}");
            }
            assert!(stderr.starts_with(&format!("tandem: {error}\n")), "{stderr}");
            assert_eq!(json["ready"], false);
            Ok(json["outage"].clone())
        })
    }

    fn admin(&self) -> Command {
        self.cluster.client(ADMIN)
    }

    /// Waits until the outage has these states and `is_expected` accepts its readable key sets.
    fn until_readable(
        &self,
        metaservers: &[&str],
        servers: &[&str],
        is_expected: impl Fn(u64) -> bool,
    ) -> Value {
        wait::until("the readable key sets", RECOVERY_TIMEOUT, || {
            let outage = self.until_outage(self.admin(), metaservers, servers);
            let readable = outage["key_sets"]["readable"].as_u64();
            if readable.is_some_and(&is_expected) { Ok(outage) } else { Err(outage.to_string()) }
        })
    }

    /// The number of key sets on which a write succeeds.
    fn writable(&self) -> u64 {
        let keys = (0..KEY_SETS).map(|set| key_in(KeySet(set), KEY_SETS, "key"));
        let put = |key: &String| self.run(&["put", key, "1", "--timeout", "1s"]).is_success();
        keys.filter(put).count() as u64
    }
}

fn remedy(outage: &Value) -> String {
    outage["remedy"].to_string()
}

#[test]
fn the_status_explains_each_stage_of_an_outage() {
    isolated(|| {
        let mut hosts = NamedHosts::start();

        // Two of three metaservers are down.
        hosts.kill(meta_role(2));
        hosts.kill(meta_role(3));
        let metaservers = ["standby", SILENT, SILENT];
        let outage = hosts.until_readable(&metaservers, &["up"; 3], |it| it == u64::from(KEY_SETS));
        assert_eq!(outage["cause"], "metaservers-down");
        assert_eq!(outage["metaservers"][1]["host"], "node-2");
        assert_eq!(outage["key_sets"], json!({ "total": KEY_SETS, "readable": KEY_SETS }));
        hosts.until_readable(&metaservers, &["up"; 3], |it| it == hosts.writable());
        let text = hosts.run(&["status", "--exit-code"]).assert_code(3).stdout;
        for line in [
            "No active metaserver answers this host: 1 of 3 metaservers answers, and 2 must run.\n",
            "1. Do not stop or restart a running server until a metaserver is active.\n",
            "2. Start metaserver 2: run `systemctl start tandem-meta` on node-2.\n",
            "3. Start metaserver 3: run `systemctl start tandem-meta` on node-3.\n",
            "runbook.md#no-metaserver-is-active\n",
        ] {
            assert!(text.contains(line), "{line}{text}");
        }
        let outage = hosts.until_outage(hosts.as_node(), &metaservers, &["up"; 3]);
        assert!(outage["key_sets"].is_null(), "{outage}");

        let bundle = hosts.cluster.directory().join("bundle");
        let path = bundle.to_str().expect("valid UTF-8");
        hosts.run(&["admin", "debug-bundle", path, "--timeout", "1s"]).assert_code(0);
        let read = |name: &str| std::fs::read_to_string(bundle.join(name)).expect(name);
        assert!(read("outage.txt").contains("Start metaserver 2"), "{}", read("outage.txt"));
        assert!(read("outage.json").contains("\"cause\""), "{}", read("outage.json"));

        // The standby names the other hosts, and is listed once although it has two addresses.
        let outage = hosts.until_outage(hosts.with_endpoint("10.77.0.1:4701"), &metaservers, &[]);
        assert!(remedy(&outage).contains("`systemctl start tandem-meta` on node-3"), "{outage}");
        assert_eq!(outage["metaservers"][0]["host"], "node-1");
        assert!(outage["servers"].is_null(), "{outage}");

        // All metaservers are down, and then a server.
        hosts.kill(meta_role(1));
        hosts.until_outage(hosts.admin(), &[SILENT; 3], &["up"; 3]);
        hosts.kill(Role::Server(ServerId(3)));
        let outage = hosts.until_outage(hosts.admin(), &[SILENT; 3], &["up", "up", SILENT]);
        assert!(remedy(&outage).contains("`systemctl start tandem-server@3` on node-3"));
        let is_partial = |readable| readable < u64::from(KEY_SETS) && readable == hosts.writable();
        hosts.until_readable(&[SILENT; 3], &["up", "up", SILENT], is_partial);
        hosts.start_server(3);
        let is_partial = |readable| readable < u64::from(KEY_SETS) && readable == hosts.writable();
        let waiting = hosts.until_readable(&[SILENT; 3], &["up", "up", "not-ready"], is_partial);
        assert!(!remedy(&waiting).contains("Start server"), "{waiting}");

        // Everything is down.
        hosts.cluster.kill_all().expect("the processes run");
        let outage = hosts.until_outage(hosts.admin(), &[SILENT; 3], &[SILENT; 3]);
        assert_eq!(outage["cause"], "nothing-answers");
        assert!(outage["key_sets"].is_null(), "{outage}");
        let outage = hosts.until_outage(hosts.with_endpoint("node-1:4701"), &[SILENT], &[]);
        assert_eq!(outage["cause"], "nothing-answers");

        for host in HOSTS {
            hosts.start_metaserver(host);
            hosts.start_server(host);
        }
        hosts.run(&["wait", "--ready", "--timeout", "2m"]).assert_code(0);
        let status = hosts.run(&["status", "--timeout", "1m", "-o", "json"]).assert_code(0).json();
        assert!(status["outage"].is_null(), "{status}");
    });
}

#[test]
fn the_status_tells_a_cut_to_this_host_from_a_cut_between_the_servers() {
    isolated(|| {
        let mut hosts = NamedHosts::start();

        // Only the workstation is cut off from the active metaserver.
        let outage = wait::until("the report of the standbys", RECOVERY_TIMEOUT, || {
            let mut outages = HOSTS.into_iter().map(|host| {
                hosts.network.cut(WORKSTATION, host as Node);
                let status = hosts.run(&["status", "--timeout", "1s", "-o", "json"]).json();
                hosts.network.heal();
                (host, status["outage"].clone())
            });
            let found = outages.find(|(_, outage)| outage["cause"] == "active-unreachable");
            found.ok_or_else(|| "no cut has this cause".to_owned())
        });
        let (active, outage) = outage;
        let summary = format!("A standby reports that metaserver {active} is active");
        assert!(outage["summary"].to_string().contains(&summary), "{outage}");
        assert!(remedy(&outage).contains(&format!("reaches node-{active}:")), "{outage}");
        assert!(!remedy(&outage).contains("Start"), "{outage}");

        // Every server answers the workstation, but none reaches another.
        for host in HOSTS {
            hosts.kill(meta_role(host));
        }
        for (a, b) in [(1, 2), (1, 3), (2, 3)] {
            hosts.network.cut(a, b);
        }
        let is_unserved = |readable| readable < u64::from(KEY_SETS) && readable == hosts.writable();
        let outage = hosts.until_readable(&[SILENT; 3], &["up"; 3], is_unserved);
        assert!(remedy(&outage).contains("servers reach each other"), "{outage}");
    });
}
