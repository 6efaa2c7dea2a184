//! Goal: a valid file yields the configuration that it describes, and each mistake yields one exact
//! message.
//! Method: parse the example. Replace one piece of a small valid file at a time and compare the
//! entire message, which checks location, key, problem and remedy.

use tandem_protocol::space::SpaceThresholds;
use tandem_protocol::time::Span;

use super::*;

const VALID: &str = r#"[cluster]
name = "demo"
heartbeat = "50ms"
lease = "150ms"
grace = "200ms"

[meta]
listen = "127.0.0.1:4700"
client_listen = "127.0.0.1:4701"

[[server]]
id = 1
workers = ["127.0.0.1:4711", "127.0.0.1:4712"]
spawn = true

[[server]]
id = 2
workers = ["127.0.0.1:4721"]
spawn = true

[[client]]
name = "app"

[[admin]]
name = "ops"
"#;

fn ms(count: u64) -> Span {
    Span::from_millis(count)
}

fn parse(text: &str) -> Result<ClusterConfig, ConfigError> {
    ClusterConfig::parse(text, "/etc/tandem/cluster.toml")
}

/// Parses a file with one server, the lines `meta` in its `[meta]`, and the sections `rest`.
pub(crate) fn parse_minimal(meta: &str, rest: &str) -> Result<ClusterConfig, String> {
    let text = format!(
        "[cluster]\nname = 'a'\nreplicas = 1\n[meta]\nlisten = '10.0.0.1:4'\n\
         client_listen = '10.0.0.1:5'\n{meta}\n[[server]]\nid = 1\nworkers = ['10.0.0.9:6']\n{rest}"
    );
    parse(&text).map_err(|error| error.to_string())
}

/// The error for `VALID` with the first occurrence of `piece` replaced, without the path.
fn message(piece: &str, replacement: &str) -> String {
    assert!(VALID.contains(piece), "{piece:?} is not in the valid file");
    let error = parse(&VALID.replacen(piece, replacement, 1)).expect_err("a mistake");
    let text = error.to_string();
    text.strip_prefix("/etc/tandem/cluster.toml:").expect("the path comes first").to_owned()
}

#[test]
fn replicas_all_and_zones_are_parsed() {
    for all in ["\"all\"", "\" All \""] {
        let text = VALID.replacen("lease =", &format!("replicas = {all}\nlease ="), 1);
        let config = parse(&text).expect("a valid file");
        assert_eq!((config.is_everywhere(), config.replicas()), (true, 2), "{all}");
        assert_eq!(config.zones(), BTreeMap::new());
    }
    let zoned = |zones: [&str; 2]| {
        let mut zones = zones.into_iter();
        let line = |line: &str| match line.strip_prefix("id = ") {
            Some(id) => format!("id = {id}\nzone = \"{}\"\n", zones.next().unwrap_or_default()),
            None => format!("{line}\n"),
        };
        let text: String = VALID.lines().map(line).collect();
        parse(&text).expect("a valid file").zones().into_values().collect::<Vec<u16>>()
    };
    assert_eq!(zoned(["rack b", "rack a"]), [1, 0]);
    assert_eq!(zoned(["rack a", " rack a "]), [0, 0]);
    assert_eq!(zoned(["", "rack a"]), [0]);
}

#[test]
fn the_slow_request_threshold_is_a_duration_or_off() {
    let with = |line: &str| parse(&VALID.replacen("lease =", &format!("{line}\nlease ="), 1));
    let threshold = |line| with(line).expect("a valid file").slow_request();
    assert_eq!(threshold(""), Some(ms(100)));
    assert_eq!(threshold("slow_request = '2s'"), Some(ms(2_000)));
    assert_eq!(threshold("slow_request = 'Off'"), None);
    for value in ["0", "false", "'0s'", "'never'"] {
        let error = with(&format!("slow_request = {value}")).expect_err("a mistake").to_string();
        assert!(error.contains("to \"1h\", or \"off\""), "{error}");
    }
}

#[test]
fn a_valid_file_is_read_in_full() {
    let config = parse(VALID).expect("a valid file");
    assert_eq!(config.name(), "demo");
    assert_eq!((config.key_sets(), config.replicas(), config.min_write_copies()), (64, 2, 1));
    assert_eq!(config.timing(), Timing::default());
    assert_eq!(config.limits(), Limits { key_bytes_max: 1024, value_bytes_max: 1_048_576 });
    let server = config.server(ServerId(1)).expect("server 1");
    assert_eq!(server.workers, server.advertise);
    assert_eq!(server.workers.len(), 2);
    assert_eq!(server.state, Path::new("/etc/tandem/state/server-1"));
    assert_eq!(config.server(ServerId(3)), None);
    assert_eq!(config.meta().client_advertise, config.meta().client_listen);
    let files = config.credential_files(&config.server_identity(ServerId(2)));
    assert_eq!(files.key, Path::new("/etc/tandem/certs/server-2.key"));
    assert_eq!(config.ca_file(), Path::new("/etc/tandem/certs/ca.pem"));
    let identities: Vec<String> =
        config.identities().iter().map(std::string::ToString::to_string).collect();
    assert_eq!(
        identities,
        [
            "tandem://demo/meta/1",
            "tandem://demo/server/1",
            "tandem://demo/server/2",
            "tandem://demo/client/app",
            "tandem://demo/admin/ops"
        ]
    );
    let ops = config.client_or_admin("ops").expect("an admin");
    assert_eq!(ops.role, IdentityRole::Admin);
    assert_eq!(config.client_or_admin("nobody"), None);
}

#[test]
fn the_shipped_example_is_generated_and_valid() {
    let text = include_str!("../../cluster.toml");
    assert_eq!(text, loopback_example("demo", 3, 4700));
    let config = ClusterConfig::parse(text, "cluster.toml").expect("a valid example");
    assert_eq!(config.servers().len(), 3);
    assert!(config.servers().iter().all(|server| server.spawn));
    assert_eq!(config.timing(), Timing::default());
    assert_eq!(config.meta().state, Path::new("state/meta"));
}

#[test]
fn generated_examples_of_other_sizes_are_valid() {
    for servers in [1, 2, 5] {
        let text = loopback_example("x", servers, 30_000);
        let config = ClusterConfig::parse(&text, "cluster.toml").expect("a valid example");
        assert_eq!(config.servers().len(), usize::from(servers));
    }
}

#[test]
fn servers_are_sorted_by_id() {
    let text = VALID.replacen("id = 1", "id = 9", 1);
    let config = parse(&text).expect("a valid file");
    let ids: Vec<u16> = config.servers().iter().map(|server| server.id.0).collect();
    assert_eq!(ids, [2, 9]);
    assert!(config.server(ServerId(9)).is_some());
}

#[test]
fn sizes_and_durations_may_have_units() {
    let extra = "queue = \"2s\"\nstop_after = \"1m\"\nsuspect = \"1s\"\n\
                 replace_after = \"30days\"\n\n[limits]\n\
                 key_bytes_max = 512\nvalue_bytes_max = \"2MiB\"\n\n[meta]";
    let config = parse(&VALID.replacen("\n[meta]", extra, 1)).expect("a valid file");
    assert_eq!(config.limits(), Limits { key_bytes_max: 512, value_bytes_max: 2 << 20 });
    assert_eq!(config.timing().queue, Span::from_millis(2_000));
    assert_eq!(config.timing().stop, Span::from_millis(60_000));
    assert_eq!(config.timing().suspect, Span::from_millis(1_000));
    assert_eq!(config.replace_after(), Span::from_millis(30 * 86_400_000));
}

#[test]
fn the_log_between_checkpoints_has_bounds() {
    let with =
        |size: &str| VALID.replacen("lease =", &format!("checkpoint_log = {size}\nlease ="), 1);
    assert_eq!(parse(VALID).expect("a valid file").checkpoint_log(), 64 << 20);
    assert_eq!(parse(&with("\"64 KiB\"")).expect("a valid file").checkpoint_log(), 64 << 10);
    let error = parse(&with("\"1KiB\"")).expect_err("far too often").to_string();
    assert!(
        error.ends_with(
            "cluster.checkpoint_log: invalid or out-of-range size; use a number of bytes or a \
             string such as \"64KiB\", from 16KiB to 1024MiB"
        ),
        "{error}"
    );
}

#[test]
fn a_missing_file_is_named_with_the_remedy() {
    let error = ClusterConfig::load("/nowhere/cluster.toml").expect_err("no such file");
    assert_eq!(
        error.to_string(),
        "cannot read the configuration file /nowhere/cluster.toml: No such file or directory (os \
         error 2); pass its path with --config or TANDEM_CONFIG, or create a file with \
         `tandem example-config`"
    );
}

#[test]
fn a_toml_syntax_error_has_a_line_and_column() {
    let text = message("name = \"demo\"", "name = demo");
    assert!(text.starts_with("2:8: "), "{text}");
    assert!(text.ends_with("; fix the TOML syntax"), "{text}");
}

#[test]
fn unknown_keys_are_refused_with_the_nearest_known_one() {
    assert_eq!(
        message("heartbeat =", "hartbeat ="),
        "3:1: cluster.hartbeat: unknown key; did you mean `heartbeat`?"
    );
    assert_eq!(
        message("spawn = true", "autostart = true"),
        "14:1: server.autostart: unknown key; valid keys are id, workers, advertise, spawn, \
         state, disk_capacity, memory_capacity, zone"
    );
    assert_eq!(
        message("[[client]]", "[[clients]]"),
        "21:3: clients: unknown key; did you mean `client`?"
    );
}

#[test]
fn missing_keys_and_sections_are_named() {
    assert_eq!(
        message("[cluster]\nname = \"demo\"", "[cluster]"),
        "1:1: cluster.name: missing; add it to [cluster]"
    );
    assert_eq!(
        message("client_listen = \"127.0.0.1:4701\"", ""),
        "7:1: meta.client_listen: missing; add it to [meta]"
    );
    assert_eq!(message("id = 2\n", ""), "16:1: server.id: missing; add it to [[server]]");
    let error = parse("[meta]\n").expect_err("no cluster").to_string();
    assert!(error.ends_with("1:1: cluster: missing; add a [cluster] section"), "{error}");
    let alone = &VALID[..VALID.find("[[server]]").expect("servers")];
    let error = parse(alone).expect_err("no servers").to_string();
    assert!(error.ends_with("1:1: server: missing; add a [[server]] section"), "{error}");
}

#[test]
fn durations_must_fit_one_another() {
    assert_eq!(
        message("grace = \"200ms\"", "grace = \"151ms\""),
        "5:9: cluster.grace: 151ms is too short for a lease of 150ms; set it to at least \
         \"188ms\", or shorten `lease`"
    );
    assert_eq!(
        message("lease = \"150ms\"", "lease = \"1s\""),
        "5:9: cluster.grace: 200ms is too short for a lease of 1s; set it to at least \"1s \
         248ms\", or shorten `lease`"
    );
    assert_eq!(
        message("lease =", "suspect = \"99ms\"\nlease ="),
        "4:11: cluster.suspect: 99ms is shorter than two heartbeat intervals; set it to at least \
         \"100ms\""
    );
    assert_eq!(
        message("\"50ms\"", "50"),
        "3:13: cluster.heartbeat: invalid duration; use a quoted number with a unit, such as \
         \"50ms\" or \"2s\""
    );
    assert_eq!(
        message("\"50ms\"", "\"0s\""),
        "3:13: cluster.heartbeat: out of range; use a duration from \"1ms\" to \"1h\""
    );
}

#[test]
fn a_grace_barely_above_the_lease_shortens_the_lease() {
    let with = |grace: &str| {
        parse(&VALID.replacen("200ms", grace, 1)).expect("a file that was always accepted")
    };
    let config = with("154ms");
    assert_eq!(config.timing().check(), Ok(()));
    assert_eq!((config.timing().grace, config.timing().lease.as_millis()), (ms(154), 123));
    assert_eq!(
        config.warnings(),
        ["/etc/tandem/cluster.toml:5:9: cluster.grace: 154ms leaves too little margin for clock \
          drift with a lease of 150ms, so the lease is shortened to 124ms; set it to at least \
          \"188ms\", or shorten `lease`"]
    );
    let config = with("188ms");
    assert_eq!((config.timing().lease, config.warnings()), (ms(150), &[][..]));
}

#[test]
fn counts_are_bounded() {
    for wrong in ["0", "4097", "-1"] {
        assert_eq!(
            message("lease =", &format!("key_sets = {wrong}\nlease =")),
            format!("4:12: cluster.key_sets: {wrong} is out of range; use a number from 1 to 4096")
        );
    }
    assert_eq!(
        message("lease =", "replicas = 3\nlease ="),
        "4:12: cluster.replicas: 3 replicas need 3 servers, but the file lists 2; set it to at \
         most 2, or add a [[server]] section"
    );
    assert_eq!(
        message("lease =", "min_write_copies = 3\nlease ="),
        "4:20: cluster.min_write_copies: 3 exceeds the number of replicas (2); use a number from \
         1 to 2, or increase `replicas`"
    );
    assert_eq!(
        message("id = 1", "id = 0"),
        "12:6: server.id: 0 is out of range; use a number from 1 to 65535"
    );
    assert_eq!(
        message("[\"127.0.0.1:4721\"]", "[]"),
        "18:11: server.workers: 0 addresses are listed; list 1 to 64 addresses, one per worker"
    );
    assert_eq!(
        message("\n[meta]", "\n[limits]\nvalue_bytes_max = \"65MiB\"\n[meta]"),
        "8:19: limits.value_bytes_max: invalid or out-of-range size; use a number of bytes or a \
         string such as \"64KiB\", from 1B to 64MiB"
    );
}

#[test]
fn the_key_length_is_limited_by_the_engine() {
    let with = |engine: &str, bytes: &str| {
        let limits =
            format!("engine = \"{engine}\"\n\n[limits]\nkey_bytes_max = {bytes}\n\n[meta]");
        parse(&VALID.replacen("\n[meta]", &limits, 1)).map(|it| it.limits().key_bytes_max)
    };
    assert_eq!(with("durable", "65533").ok(), Some(65_533));
    let path =
        "/etc/tandem/cluster.toml:9:17: limits.key_bytes_max: the durable engine does not support";
    for (bytes, expected) in [("65534", "65534B"), ("\"64KiB\"", "64KiB")] {
        let error = with("durable", bytes).expect_err("too long for the disk").to_string();
        assert_eq!(error, format!("{path} keys of {expected}; set it to at most 65533"));
        assert!(with("memory", bytes).is_ok(), "{bytes}");
    }
}

#[test]
fn types_are_checked() {
    assert_eq!(
        message("spawn = true", "spawn = \"yes\""),
        "14:9: server.spawn: unexpected string; expected true or false, without quotes"
    );
    assert_eq!(
        message("id = 1", "id = \"1\""),
        "12:6: server.id: unexpected string; expected an integer"
    );
    assert_eq!(
        message("[\"127.0.0.1:4721\"]", "\"127.0.0.1:4721\""),
        "18:11: server.workers: unexpected string; expected a list such as [\"127.0.0.1:4711\"]"
    );
    assert_eq!(
        message("[[client]]", "[client]"),
        "21:1: client: expected an array of tables; start each entry with a [[client]] header"
    );
}

#[test]
fn names_must_fit_a_certificate() {
    assert_eq!(
        message("\"demo\"", "\"my demo\""),
        "2:8: cluster.name: invalid name \"my demo\"; use 1 to 48 letters, digits, '-', '_' or \
         '.', starting with a letter or digit"
    );
    assert_eq!(
        message("\"ops\"", "\"app\""),
        "25:8: admin.name: \"app\" is already defined on line 22; give each client and admin a \
         unique name"
    );
}

#[test]
fn duplicate_ids_addresses_and_directories_are_rejected() {
    assert_eq!(
        message("id = 2", "id = 1"),
        "17:6: server.id: server 1 is already defined on line 12; give each server a unique id"
    );
    let taken = |location: &str, line: u32, by: &str| {
        format!(
            "{location}: 127.0.0.1:4711 is already used by {by} on line {line}; give each listener \
             its own address or port"
        )
    };
    assert_eq!(message(":4712", ":4711"), taken("13:30: server.workers", 13, "server 1"));
    assert_eq!(message(":4721", ":4711"), taken("18:12: server.workers", 13, "server 1"));
    assert_eq!(
        message(":4701", ":4700"),
        "9:17: meta.client_listen: 127.0.0.1:4700 is already used by the metaserver on line 8; \
         give each listener its own address or port"
    );
    assert_eq!(
        message(":4721\"]", ":4721\"]\nstate = \"state/server-1\""),
        "19:9: server.state: /etc/tandem/state/server-1 is already the state directory of server \
         1 on line 11; give each process its own directory"
    );
}

#[test]
fn a_wildcard_takes_its_port_on_one_machine_only() {
    let wild = "[\"0.0.0.0:4711\"]\nadvertise = [\"10.0.0.2:4711\"]";
    assert_eq!(
        message("[\"127.0.0.1:4721\"]", wild),
        "18:12: server.workers: 0.0.0.0:4711 is already used by server 1 on line 13; give each \
         listener its own address or port"
    );
    let apart = VALID.replacen("[\"127.0.0.1:4721\"]\nspawn = true", wild, 1);
    let config = parse(&apart).expect("server 2 is on another machine");
    let server = config.server(ServerId(2)).expect("server 2");
    assert_eq!(server.advertise[0].to_string(), "10.0.0.2:4711");
}

#[test]
fn addresses_that_cannot_be_dialled_are_refused() {
    assert_eq!(
        message("127.0.0.1:4700", "0.0.0.0:4700"),
        "8:10: meta.listen: 0.0.0.0:4700 is a wildcard address, which other processes cannot \
         connect to; add `advertise` with the address of this machine"
    );
    assert_eq!(
        message("client_listen", "advertise = \"0.0.0.0:4700\"\nclient_listen"),
        "9:13: meta.advertise: 0.0.0.0:4700 is a wildcard address, which other processes cannot \
         connect to; use the address at which other machines reach this machine"
    );
    assert_eq!(
        message(":4721\"]", ":4721\"]\nadvertise = [\"10.0.0.2:1\", \"10.0.0.2:2\"]"),
        "19:13: server.advertise: 2 addresses are listed, but `workers` has 1; list one address \
         per worker, in the same order"
    );
    assert_eq!(
        message(":4721\"]", ":4721\"]\nadvertise = [\"127.0.0.1:4700\"]"),
        "19:14: server.advertise: 127.0.0.1:4700 is already used by the metaserver on line 8; \
         give each listener its own address or port"
    );
    assert_eq!(
        message("127.0.0.1:4721", "localhost"),
        "18:12: server.workers: invalid address; use a quoted \"host:port\", such as \
         \"127.0.0.1:4711\" or \"meta:4711\""
    );
    assert_eq!(
        message("127.0.0.1:4721", "127.0.0.1:0"),
        "18:12: server.workers: cannot connect to 127.0.0.1:0; use a unicast address and a port \
         from 1 to 65535"
    );
}

#[test]
fn space_thresholds_ascend_and_tiny_capacities_are_refused() {
    let with = |cluster: &str, server: &str| {
        let text = VALID.replacen("\n[meta]", &format!("{cluster}\n[meta]"), 1);
        text.replacen("id = 1\n", &format!("id = 1\n{server}\n"), 1)
    };
    let config = parse(VALID).expect("a valid file");
    assert_eq!(config.thresholds(), SpaceThresholds { soft: 85, high: 90, hard: 95 });
    assert_eq!(config.servers()[0].disk_capacity, None);
    let given = "disk_capacity = \"20GiB\"\nmemory_capacity = 2097152";
    let config = parse(&with("space_soft = 50\nspace_hard = 92\n", given)).expect("a valid file");
    assert_eq!(config.thresholds(), SpaceThresholds { soft: 50, high: 90, hard: 92 });
    assert_eq!(config.servers()[0].disk_capacity, Some(20 << 30));
    assert_eq!(config.servers()[0].memory_capacity, Some(2 << 20));
    let error = parse(&with("space_hard = 80\n", "")).expect_err("out of order").to_string();
    assert!(
        error.contains("cluster.space_hard: 80 is below the preceding threshold (90)"),
        "{error}"
    );
    let error = parse(&with("", "disk_capacity = \"1KiB\"")).expect_err("too small").to_string();
    assert!(error.contains("server.disk_capacity: invalid capacity"), "{error}");
}
