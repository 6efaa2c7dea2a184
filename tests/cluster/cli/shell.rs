//! The interactive shell.
//!
//! Goal: commands, pastes, completion and the history work, even while a server is down.
//! Method: `script` (util-linux) runs the shell on a pseudo-terminal, and the test types into it.

use std::process::Command;
use std::time::Duration;

use tandem_local::{ClusterSpec, Role};

use crate::cluster::harness::background::Background;
use crate::cluster::harness::{BINARY, TestCluster, busiest, client, until_healthy, wait};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn commands_are_typed_and_completed() {
    let mut cluster = TestCluster::start(&ClusterSpec::default());
    let client = client(&cluster);
    let leader = busiest(&until_healthy(&client));
    let config = cluster.config().path().display().to_string();
    let mut command = Command::new("script");
    command.args(["--quiet", "--return", "--command"]);
    command.arg(format!("{BINARY} --config {config}")).arg("/dev/null");
    command.env("XDG_STATE_HOME", cluster.directory()).env("TERM", "xterm");
    let mut terminal = Background::start(&mut command);
    // On a busy machine the cluster can be degraded briefly. Enter refreshes the prompt.
    let mut prompts = 0;
    wait::until("the prompt of a healthy cluster", TIMEOUT, || {
        let shown = terminal.stdout.text();
        if shown.contains("local> ") {
            return Ok(());
        }
        if shown.matches(")> ").count() > prompts {
            prompts += 1;
            terminal.write("\r");
        }
        Err(shown)
    });
    // Types `line`, and waits until `answer` is shown after it.
    let mut type_bytes = |line: &[u8], answer: &str| {
        terminal.write_bytes(line);
        terminal.stdout.until(answer);
    };
    // Neither the part before an invalid byte nor the part after it is run.
    type_bytes(b"put broken \xff", "not valid UTF-8");
    type_bytes(b"", "press Enter");
    type_bytes(b"put broken rest\r", "> ");
    type_bytes(b"get broken\r", "key \"broken\" not found");
    let mut type_in = |line: &str, answer: &str| type_bytes(line.as_bytes(), answer);
    type_in("put greeting 'hello you'\r", "stored, revision");
    type_in("get gree\t", "get greeting ");
    // The value is printed on a separate line.
    type_in("\r", "hello you\r\n(");
    type_in("put draft 1\rput final 2\r put password hunter2\rget password\r", "hunter2\r\n(");
    // A terminal brackets a paste, and the shell receives its lines as one input.
    type_in("\x1b[200~delete draft\rget final\x1b[201~\r", "deleted");
    type_in("", "\n2\r\n(");
    type_in("get draft\r", "key \"draft\" not found");
    type_in("delete draft; get final\r", "one command per line");
    type_in("delete final --config other.toml\r", "one cluster");
    type_in("put poem 'one\r", "unclosed quote");
    type_in("two'\r", "stored, revision");
    type_in("get poem final\r", "poem\t$'one\\ntwo'\r\nfinal\t2\r\n");
    let count = 300;
    let lines = "incr pasted\r".repeat(count);
    type_in(&format!("\x1b[200~{lines}\x1b[201~\r"), &format!("\n{count}\r\n("));
    type_in("get nothing\r", "code 1)");
    type_in("help\r", "Exit the shell");
    type_in("set habit/1 etcd\r", "stored, revision");
    type_in("get habit/ --prefix\r", "habit/1\tetcd");
    type_in("del habit/1\r", "deleted");
    type_in("version\r", tandem::VERSION);
    type_in("nonsense\r", "unrecognized subcommand");
    cluster.kill(Role::Server(leader)).expect("a running server");
    // A line that is typed ahead is not lost.
    type_in("incr visits 7000000\rincr visits 1\r", "7000001");
    type_in("exit\r", "exit");
    assert_eq!(terminal.exit_code(), Some(0));
    let history = cluster.directory().join("tandem/history");
    let history = std::fs::read_to_string(history).expect("a history");
    assert!(history.contains("put greeting 'hello you'"), "{history}");
    assert!(history.contains("\ndelete draft\nget final\n"), "{history}");
    assert!(!history.contains("hunter2"), "{history}");
}
