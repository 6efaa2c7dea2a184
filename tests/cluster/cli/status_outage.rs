//! `status` without an active metaserver.
//!
//! Goal: it names the processes that answer and the hosts on which to start the others, says
//! correctly which key sets are still served, and exits with 3 soon after its timeout.
//! Method: three named hosts, each with a metaserver and a server, lose more and more processes.
//! Then the remedy is applied.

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
            assert!(error.starts_with("the metaserver does not answer: "), "{error}");
            assert!(stderr.starts_with(&format!("tandem: {error}\n")), "{stderr}");
            assert_eq!(json["ready"], false);
            Ok(json["outage"].clone())
        })
    }

    fn admin(&self) -> Command {
        self.cluster.client(ADMIN)
    }

    /// Waits until writes succeed on exactly `count` key sets.
    fn until_writable(&self, count: &Value) {
        wait::until("the writable key sets", RECOVERY_TIMEOUT, || {
            let keys = (0..KEY_SETS).map(|set| key_in(KeySet(set), KEY_SETS, "key"));
            let put = |key: &String| self.run(&["put", key, "1", "--timeout", "1s"]).is_success();
            let writable = keys.filter(put).count();
            if *count == writable { Ok(()) } else { Err(format!("{writable}, not {count}")) }
        });
    }
}

fn remedy(outage: &Value) -> String {
    outage["remedy"].to_string()
}

#[test]
fn the_status_explains_each_stage_of_an_outage() {
    const SILENT: &str = "no-answer";
    isolated(|| {
        let mut hosts = NamedHosts::start();

        // Two of three metaservers are down.
        hosts.kill(meta_role(2));
        hosts.kill(meta_role(3));
        let metaservers = ["standby", SILENT, SILENT];
        let outage = hosts.until_outage(hosts.admin(), &metaservers, &["up"; 3]);
        assert_eq!(outage["cause"], "metaservers-down");
        assert_eq!(outage["metaservers"][1]["host"], "node-2");
        assert_eq!(outage["key_sets"], json!({ "total": KEY_SETS, "served": KEY_SETS }));
        hosts.until_writable(&outage["key_sets"]["served"]);
        let text = hosts.run(&["status", "--exit-code"]).assert_code(3).stdout;
        for line in [
            "No metaserver is active, as far as this host can tell: ",
            ": 1 of 3 answers, and 2 must run.\n",
            "1. Do not stop or restart a running server.\n",
            "2. Start metaserver 2: run `systemctl start tandem-meta` on node-2.\n",
            "3. Start metaserver 3: run `systemctl start tandem-meta` on node-3.\n",
            "runbook.md#no-metaserver-is-active\n",
        ] {
            assert!(text.contains(line), "{line}{text}");
        }
        hosts.until_outage(hosts.as_node(), &metaservers, &["up"; 3]);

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
        assert_ne!(outage["key_sets"]["served"], KEY_SETS);
        hosts.until_writable(&outage["key_sets"]["served"]);
        hosts.start_server(3);
        let waiting = hosts.until_outage(hosts.admin(), &[SILENT; 3], &["up", "up", "not-ready"]);
        assert_eq!(waiting["key_sets"], outage["key_sets"]);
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
